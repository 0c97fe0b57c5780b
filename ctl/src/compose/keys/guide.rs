//! Generates the Compose key reference of the operator's guide.

use super::{KeySupport, all};

/// Renders the key table as a Markdown page.
#[must_use]
pub fn markdown() -> String {
    let mut out = String::from(
        "# Compose keys\n\n\
         Made from the table in the code, so it is what `shoal stack check` says. Any key that is not here is an error with\n\
         a suggestion, except those that begin with `x-`, which may stand anywhere. `*` stands for a name of yours, `[]` for\n\
         an item of a list. Several files are merged by the Compose Specification's rules, with `!reset` and `!override`;\n\
         variables are put in from the environment and from `.env` beside the first file.\n\n\
         | key | what happens |\n| --- | --- |\n",
    );
    for (pattern, support) in all() {
        let description = match support {
            KeySupport::Supported => "honoured".to_owned(),
            KeySupport::NoEffect(reason) => format!("accepted without effect: {reason}"),
            KeySupport::Warning(reason) => format!("warned about: {reason}"),
            KeySupport::Rejected(reason) => format!("refused: {reason}"),
            KeySupport::DependsOnValue(rule) => format!("by value: {rule}"),
        };
        out.push_str(&format!("| `{pattern}` | {description} |\n"));
    }
    out
}
