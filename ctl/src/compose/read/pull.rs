//! Reads `pull_policy:`, which controls when a node pulls an image from the registry.

use shoal_proto::container::PullPolicy;

use super::{Reader, Section};
use crate::compose::build::Images;

pub(super) fn read(reader: &mut Reader<'_>, s: &Section<'_, '_>) -> PullPolicy {
    let written = reader.text_at(s, "pull_policy");
    if let Some(written) = written
        .as_ref()
        .filter(|written| written.value == "build" && reader.images != Images::Built)
    {
        reader.warning(
            written.place,
            s.path.key("pull_policy"),
            "counts as missing, since images are built only with --build",
        );
    }
    if let Some(written) = written.filter(|written| is_by_age(&written.value)) {
        let message = "counts as always, since nobody looks at how old the image of a node is";
        reader.warning(written.place, s.path.key("pull_policy"), message);
        return PullPolicy::Always;
    }
    reader
        .parsed(s, "pull_policy", pull_policy)
        .map_or(PullPolicy::Missing, |at| at.value)
}

/// Returns true for policies that depend on the image's age: `daily`, `weekly`, `every_12h`, and `refresh`,
/// which takes the age from a separate key.
fn is_by_age(policy: &str) -> bool {
    let every = policy.strip_prefix("every_");
    let age = every.is_some_and(|age| age.starts_with(|c: char| c.is_ascii_digit()));
    age || matches!(policy, "daily" | "weekly" | "refresh")
}

fn pull_policy(text: &str) -> Result<PullPolicy, String> {
    match text {
        "always" => Ok(PullPolicy::Always),
        "missing" | "if_not_present" | "build" => Ok(PullPolicy::Missing),
        "never" => Ok(PullPolicy::Never),
        _ => Err(format!(
            "{text:?} is not a pull policy; expected always, missing or never"
        )),
    }
}
