//! Parses `--format` for list and inspect commands: `table`, `json` or a Go template.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command};
use serde_json::Value;
use shoal_client::view::ListItem;
use shoal_proto::suggest::did_you_mean;
use shoal_proto::value::InvalidValue;
use shoal_text::words::split_words;

use super::table;
use super::template::FormatTemplate;

/// Output format of a list command.
#[derive(Debug, Clone)]
pub enum ListFormat {
    /// The command's default table.
    Table,
    /// One JSON object per line.
    Json,
    /// One line per row, rendered by the template.
    Rows(FormatTemplate),
    /// A table with columns defined by the template and headers derived from its field names.
    Columns(FormatTemplate),
}

/// Output format of an inspect command.
#[derive(Debug, Clone)]
pub enum InspectFormat {
    /// One line of JSON.
    Json,
    /// One line rendered by the template.
    Template(FormatTemplate),
}

/// clap value parser for [`ListFormat`]. Also provides the keywords for shell completion.
#[derive(Debug, Clone, Copy)]
pub struct ListFormatParser;

impl TypedValueParser for ListFormatParser {
    type Value = ListFormat;

    fn parse_ref(
        &self,
        command: &Command,
        _: Option<&Arg>,
        value: &OsStr,
    ) -> Result<ListFormat, clap::Error> {
        let text = value.to_string_lossy();
        parse_list_format(&text).map_err(|message| {
            let message = format!("--format {text:?}: {message}\n");
            clap::Error::raw(ErrorKind::InvalidValue, message).with_cmd(command)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(["json", "table"].into_iter().map(PossibleValue::new)))
    }
}

fn parse_list_format(text: &str) -> Result<ListFormat, InvalidValue> {
    match text {
        "table" => Ok(ListFormat::Table),
        "json" => Ok(ListFormat::Json),
        _ => match text.strip_prefix("table ") {
            Some(columns) => parse_template(columns).map(ListFormat::Columns),
            None => parse_template(text).map(ListFormat::Rows),
        },
    }
}

pub fn parse_inspect_format(text: &str) -> Result<InspectFormat, InvalidValue> {
    match text {
        "json" => Ok(InspectFormat::Json),
        _ => parse_template(text).map(InspectFormat::Template),
    }
}

/// Parses a Go template. Text without `{{` is rejected as a probable misspelling of a format name.
fn parse_template(text: &str) -> Result<FormatTemplate, InvalidValue> {
    if !text.contains("{{") {
        let suggestion = did_you_mean(text, ["json", "table"].into_iter());
        return Err(InvalidValue(format!(
            "expected table, json, or a template such as '{{{{.Name}}}}'{suggestion}"
        )));
    }
    FormatTemplate::parse(text)
}

impl InspectFormat {
    /// Formats one object, with a trailing newline.
    ///
    /// Fails if the template refers to a field that the object lacks.
    pub fn line(&self, data: &Value) -> anyhow::Result<String> {
        let text = match self {
            Self::Json => data.to_string(),
            Self::Template(template) => template.render(data)?,
        };
        Ok(format!("{text}\n"))
    }
}

/// Renders a table from a template with tab-separated columns.
pub(super) fn columns(template: &FormatTemplate, items: &[ListItem]) -> anyhow::Result<String> {
    let Some(first) = items.first() else {
        return Ok(String::new());
    };
    // Render the header from the field names. If that fails, as for a nested field, use the first row.
    let header = template
        .render(&header_values(&first.data))
        .or_else(|_| template.render(&first.data))?;
    let header: Vec<&str> = header.split('\t').collect();
    let mut rows = Vec::new();
    for item in items {
        let line = template.render(&item.data)?;
        let mut cells: Vec<String> = line.split('\t').map(str::to_owned).collect();
        cells.resize(header.len(), String::new());
        rows.push(cells);
    }
    Ok(table::render_full(&header, rows))
}

/// Replaces each field's value with its column header, such as `CURRENT STATE` for `CurrentState`.
fn header_values(data: &Value) -> Value {
    let Value::Object(fields) = data else {
        return data.clone();
    };
    let headers = fields
        .keys()
        .map(|name| (name.clone(), Value::from(heading(name))));
    Value::Object(headers.collect())
}

fn heading(name: &str) -> String {
    split_words(name).to_uppercase()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_client::view::ListItem;

    use super::{ListFormat, columns, heading, parse_inspect_format, parse_list_format};

    fn items() -> Vec<ListItem> {
        let item = |id: &str, state: &str| ListItem {
            id: id.to_owned(),
            cells: Vec::new(),
            data: json!({"ID": id, "CurrentState": state}),
        };
        vec![item("a", "running"), item("bcd", "failed")]
    }

    #[test]
    fn table_template_derives_headers_from_fields() {
        let Ok(ListFormat::Columns(template)) = parse_list_format("table {{.ID}}\\t{{upper .CurrentState}}")
        else {
            panic!("expected a table format");
        };
        assert_eq!(
            columns(&template, &items()).unwrap(),
            "ID    CURRENT STATE\na     RUNNING\nbcd   FAILED\n"
        );
        assert_eq!(columns(&template, &[]).unwrap(), "");
        assert_eq!(heading("ID"), "ID");
    }

    #[test]
    fn unknown_format_suggests_a_correction() {
        let error = parse_list_format("jsno").unwrap_err().0;
        assert!(error.contains("did you mean json?"), "{error}");
        assert!(parse_inspect_format("{{.ID").unwrap_err().0.starts_with("line 1"));
        assert_eq!(
            parse_inspect_format("json")
                .unwrap()
                .line(&json!({"ID": 1}))
                .unwrap(),
            "{\"ID\":1}\n"
        );
    }
}
