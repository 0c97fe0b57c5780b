//! Parses `--format` for list and inspect commands: `table`, `json` or a Go template.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command};
use serde_json::Value;

use super::output::Item;
use super::table::Table;
use super::template::Template;
use shoal_proto::nearest::hint;

/// Output format of a list command.
#[derive(Debug, Clone)]
pub enum ListFormat {
    /// The command's default table.
    Table,
    /// One JSON object per line.
    Json,
    /// One line per row, rendered by the template.
    Rows(Template),
    /// A table with columns defined by the template and headers derived from its field names.
    Columns(Template),
}

/// Output format of an inspect command.
#[derive(Debug, Clone)]
pub enum OneFormat {
    /// One line of JSON.
    Json,
    /// One line rendered by the template.
    Template(Template),
}

/// clap value parser for [`ListFormat`]. Also provides the keywords for shell completion.
#[derive(Debug, Clone, Copy)]
pub struct ReadsListFormat;

impl TypedValueParser for ReadsListFormat {
    type Value = ListFormat;

    fn parse_ref(
        &self,
        command: &Command,
        _: Option<&Arg>,
        value: &OsStr,
    ) -> Result<ListFormat, clap::Error> {
        let text = value.to_string_lossy();
        list_format(&text).map_err(|words| {
            let words = format!("--format {text:?}: {words}\n");
            clap::Error::raw(ErrorKind::InvalidValue, words).with_cmd(command)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(["json", "table"].into_iter().map(PossibleValue::new)))
    }
}

fn list_format(text: &str) -> Result<ListFormat, String> {
    match text {
        "table" => Ok(ListFormat::Table),
        "json" => Ok(ListFormat::Json),
        _ => match text.strip_prefix("table ") {
            Some(columns) => template(columns).map(ListFormat::Columns),
            None => template(text).map(ListFormat::Rows),
        },
    }
}

/// Parses a [`OneFormat`].
pub fn one_format(text: &str) -> Result<OneFormat, String> {
    match text {
        "json" => Ok(OneFormat::Json),
        _ => template(text).map(OneFormat::Template),
    }
}

fn template(text: &str) -> Result<Template, String> {
    if !text.contains("{{") {
        let near = hint(text, ["json", "table"].into_iter());
        return Err(format!(
            "neither table, nor json, nor a template such as '{{{{.Name}}}}'{near}"
        ));
    }
    Template::parse(text)
}

impl OneFormat {
    /// Formats one object, with a trailing newline.
    ///
    /// # Errors
    /// If the template refers to a field that the object lacks.
    pub fn line(&self, data: &Value) -> anyhow::Result<String> {
        let text = match self {
            Self::Json => data.to_string(),
            Self::Template(template) => template.render(data)?,
        };
        Ok(format!("{text}\n"))
    }
}

/// Renders a table from a template with tab-separated columns.
pub(super) fn columns(template: &Template, items: &[Item]) -> anyhow::Result<String> {
    let Some(first) = items.first() else {
        return Ok(String::new());
    };
    let head = template
        .render(&names(&first.data))
        .or_else(|_| template.render(&first.data))?;
    let head: Vec<&str> = head.split('\t').collect();
    let mut table = Table::new(&head);
    for item in items {
        let line = template.render(&item.data)?;
        let mut cells: Vec<String> = line.split('\t').map(str::to_owned).collect();
        cells.resize(head.len(), String::new());
        table.row(cells);
    }
    Ok(table.render())
}

/// Replaces each field's value with its column header, such as `CURRENT STATE` for `CurrentState`.
fn names(data: &Value) -> Value {
    let Value::Object(fields) = data else {
        return data.clone();
    };
    let told = fields
        .keys()
        .map(|name| (name.clone(), Value::from(heading(name))));
    Value::Object(told.collect())
}

fn heading(name: &str) -> String {
    let mut out = String::new();
    let mut was_small = false;
    for letter in name.chars() {
        if letter.is_uppercase() && was_small {
            out.push(' ');
        }
        was_small = letter.is_lowercase();
        out.extend(letter.to_uppercase());
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{ListFormat, columns, heading, list_format, one_format};
    use crate::render::output::Item;

    fn items() -> Vec<Item> {
        let item = |id: &str, state: &str| Item {
            id: id.to_owned(),
            cells: Vec::new(),
            data: json!({"ID": id, "CurrentState": state}),
        };
        vec![item("a", "running"), item("bcd", "failed")]
    }

    #[test]
    fn a_table_of_a_template_has_a_head_of_its_fields() {
        let Ok(ListFormat::Columns(template)) = list_format("table {{.ID}}\\t{{upper .CurrentState}}") else {
            panic!("it is a table");
        };
        assert_eq!(
            columns(&template, &items()).unwrap(),
            "ID    CURRENT STATE\na     RUNNING\nbcd   FAILED\n"
        );
        assert_eq!(columns(&template, &[]).unwrap(), "");
        assert_eq!(heading("ID"), "ID");
    }

    #[test]
    fn a_word_that_is_no_format_is_answered_with_the_right_one() {
        let told = list_format("jsno").unwrap_err();
        assert!(told.contains("did you mean json?"), "{told}");
        assert!(one_format("{{.ID").unwrap_err().starts_with("line 1"));
        assert_eq!(
            one_format("json").unwrap().line(&json!({"ID": 1})).unwrap(),
            "{\"ID\":1}\n"
        );
    }
}
