//! Go templates for `--format`, compatible with Docker's. An unknown field is an error that suggests the
//! closest name, rather than a gap in the output.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::IsTerminal as _;
use std::sync::Arc;

use anyhow::anyhow;
use gotmpl::{MissingKey, TemplateError, Value};
use serde_json::Value as Json;

use shoal_proto::suggest::did_you_mean;
use shoal_proto::value::InvalidValue;
use shoal_text::escape;

/// Maximum number of field names listed in an error message.
const MAX_LISTED_FIELDS: usize = 20;

/// A parsed `--format` template.
#[derive(Clone)]
pub struct FormatTemplate {
    text: String,
    parsed: Arc<gotmpl::Template>,
}

impl fmt::Debug for FormatTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FormatTemplate").field(&self.text).finish()
    }
}

impl FormatTemplate {
    /// Parses a template. The escapes `\t` and `\n`, which shells pass through literally, become a tab and a
    /// newline.
    ///
    /// Fails if the syntax is invalid. The message includes the line and column.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let text = text.replace("\\t", "\t").replace("\\n", "\n");
        let empty = gotmpl::Template::new("").missing_key(MissingKey::Error);
        let parsed = FUNCTIONS
            .iter()
            .fold(empty, |template, (name, function)| template.func(name, function))
            .parse(&text)
            .map_err(|error| InvalidValue(parse_error_message(&error)))?;
        Ok(Self {
            text,
            parsed: Arc::new(parsed),
        })
    }

    /// Renders the template for one object.
    ///
    /// Fails if a field does not exist or a template function fails.
    pub fn render(&self, data: &Json) -> anyhow::Result<String> {
        let show = match std::io::stdout().is_terminal() {
            true => escape::text,
            false => str::to_owned,
        };
        let with_zero_values = |_| {
            let mut filled = data.clone();
            super::zero_values::fill("", &mut filled);
            self.parsed.execute_to_string(&from_json(&filled, show))
        };
        // Add zero values only on a second attempt, so that `{{json .}}` prints no empty fields.
        self.parsed
            .execute_to_string(&from_json(data, show))
            .or_else(with_zero_values)
            .map_err(|error| match error {
                TemplateError::MissingKey { key } => anyhow!("{}", missing_field_message(&key, data)),
                TemplateError::UndefinedFunction(name) => {
                    let suggestion = did_you_mean(&name, FUNCTIONS.iter().map(|(name, _)| *name));
                    anyhow!("unknown function {name}{suggestion}")
                }
                TemplateError::Exec(message) => {
                    anyhow!("cannot render template {:?}: {message}", self.text)
                }
                error => anyhow!("cannot render template {:?}: {error}", self.text),
            })
    }
}

fn parse_error_message(error: &TemplateError) -> String {
    match error {
        TemplateError::Parse {
            line, col, message, ..
        }
        | TemplateError::Lex {
            line, col, message, ..
        } => {
            format!("line {line}, column {col} of the template: {message}")
        }
        error => error.to_string(),
    }
}

fn missing_field_message(key: &str, data: &Json) -> String {
    let mut names = BTreeSet::new();
    collect_field_names(data, &mut names);
    let suggestion = did_you_mean(key, names.into_iter());
    let top_level = data.as_object().into_iter().flat_map(|fields| fields.keys());
    let top_level: Vec<&str> = top_level.take(MAX_LISTED_FIELDS).map(String::as_str).collect();
    format!(
        "unknown field .{key}{suggestion} (fields are {})",
        top_level.join(", ")
    )
}

/// Collects the field names at every depth.
fn collect_field_names<'a>(data: &'a Json, names: &mut BTreeSet<&'a str>) {
    match data {
        Json::Object(fields) => {
            for (name, value) in fields {
                names.insert(name);
                collect_field_names(value, names);
            }
        }
        Json::Array(values) => values.iter().for_each(|value| collect_field_names(value, names)),
        _ => {}
    }
}

type TemplateFunction = fn(&[Value]) -> Result<Value, TemplateError>;

/// The functions that Docker adds to Go's built-in ones.
const FUNCTIONS: [(&str, TemplateFunction); 8] = [
    ("json", |arguments| match arguments {
        [value] => Ok(string_value(as_json(value).to_string())),
        _ => exec_error("json takes one argument"),
    }),
    ("join", |arguments| match arguments {
        [Value::List(parts), Value::String(separator)] => {
            let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
            Ok(string_value(parts.join(separator)))
        }
        _ => exec_error("join takes a list and a separator: {{join .List \", \"}}"),
    }),
    ("split", |arguments| match arguments {
        [Value::String(whole), Value::String(separator)] => {
            let parts: Vec<Value> = whole.split(&**separator).map(Value::from).collect();
            Ok(Value::from(parts))
        }
        _ => exec_error("split takes a string and a separator: {{split .Image \":\"}}"),
    }),
    ("lower", |arguments| {
        map_string(arguments, "lower", str::to_lowercase)
    }),
    ("upper", |arguments| {
        map_string(arguments, "upper", str::to_uppercase)
    }),
    ("title", |arguments| map_string(arguments, "title", title)),
    ("pad", |arguments| match arguments {
        [Value::String(inner), before, after] => {
            let spaces = |count: &Value| " ".repeat(as_count(count).unwrap_or(0).min(1_000));
            Ok(string_value(format!(
                "{}{inner}{}",
                spaces(before),
                spaces(after)
            )))
        }
        _ => exec_error("pad takes a string and two numbers: {{pad .Name 1 1}}"),
    }),
    ("truncate", |arguments| match arguments {
        [Value::String(whole), max_chars] => {
            let max_chars = as_count(max_chars).unwrap_or(usize::MAX);
            Ok(string_value(whole.chars().take(max_chars).collect()))
        }
        _ => exec_error("truncate takes a string and a number: {{truncate .ID 8}}"),
    }),
];

fn as_count(value: &Value) -> Option<usize> {
    usize::try_from(value.as_int()?).ok()
}

fn exec_error(message: &str) -> Result<Value, TemplateError> {
    Err(TemplateError::Exec(message.to_owned()))
}

fn string_value(text: String) -> Value {
    Value::String(text.into())
}

fn map_string(
    arguments: &[Value],
    name: &str,
    change: impl Fn(&str) -> String,
) -> Result<Value, TemplateError> {
    match arguments {
        [value] => Ok(string_value(change(&value.to_string()))),
        _ => exec_error(&format!("{name} takes one string")),
    }
}

/// Converts the first letter of each word to upper case.
fn title(input: &str) -> String {
    let mut out = String::new();
    for letter in input.chars() {
        match out.ends_with(char::is_alphanumeric) {
            true => out.push(letter),
            false => out.extend(letter.to_uppercase()),
        }
    }
    out
}

/// Converts the data, and passes each key and string through `show`.
fn from_json(data: &Json, show: fn(&str) -> String) -> Value {
    match data {
        Json::Null => Value::Nil,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Value::Int(number),
            (None, Some(number)) => Value::Uint(number),
            (None, None) => Value::Float(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Value::from(show(text).as_str()),
        Json::Array(values) => Value::from(
            values
                .iter()
                .map(|value| from_json(value, show))
                .collect::<Vec<_>>(),
        ),
        Json::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, value)| (show(name), from_json(value, show)));
            Value::from(fields.collect::<BTreeMap<String, Value>>())
        }
    }
}

fn as_json(value: &Value) -> Json {
    match value {
        Value::Nil | Value::Function(_) => Json::Null,
        Value::Bool(flag) => Json::from(*flag),
        Value::Int(number) => Json::from(*number),
        Value::Uint(number) => Json::from(*number),
        Value::Float(number) => Json::from(*number),
        Value::String(text) => Json::from(&**text),
        Value::List(values) => values.iter().map(as_json).collect(),
        Value::Map(fields) => fields
            .iter()
            .map(|(name, value)| (name.to_string(), as_json(value)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::FormatTemplate;

    fn render(text: &str) -> anyhow::Result<String> {
        let data = json!({
            "ID": "abcdef", "Name": "web", "Image": "nginx:1.27", "Ports": ["80", "443"], "Replicas": 3,
            "Spec": {"Labels": {"tier": "front"}, "Mode": null},
        });
        FormatTemplate::parse(text)?.render(&data)
    }

    #[test]
    fn functions_match_docker() {
        for (text, expected) in [
            ("{{.Name}}\\t{{.ID}}", "web\tabcdef"),
            (
                "{{json .Spec.Labels}} {{json .Replicas}}",
                "{\"tier\":\"front\"} 3",
            ),
            ("{{join .Ports \", \"}}", "80, 443"),
            ("{{index (split .Image \":\") 1}}", "1.27"),
            (
                "{{upper .Name}} {{lower \"ABC\"}} {{title \"one two\"}}",
                "WEB abc One Two",
            ),
            ("{{truncate .ID 3}}{{pad .Name 1 2}}.", "abc web  ."),
            ("{{range .Ports}}{{println .}}{{end}}", "80\n443\n"),
            ("{{if eq .Name \"web\"}}{{len .Ports}}{{else}}none{{end}}", "2"),
            ("{{with .Spec.Mode}}some{{else}}none{{end}}", "none"),
            ("{{index .Spec.Labels \"tier\"}}", "front"),
        ] {
            assert_eq!(render(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn omitted_docker_fields_have_zero_values() {
        let data = json!({"ContainerSpec": {"Image": "x"}});
        let render = |text| FormatTemplate::parse(text).unwrap().render(&data);
        assert_eq!(
            render("{{range .ContainerSpec.Env}}{{.}}{{end}}{{.ContainerSpec.User}}.").unwrap(),
            "."
        );
        assert_eq!(render("{{json .ContainerSpec}}").unwrap(), "{\"Image\":\"x\"}");
        assert!(render("{{.ContainerSpec.Evn}}").is_err());
    }

    #[test]
    fn errors_suggest_a_correction() {
        let error_for = |text| render(text).unwrap_err().to_string();
        let expected =
            "unknown field .Nmae; did you mean Name? (fields are ID, Image, Name, Ports, Replicas, Spec)";
        assert_eq!(error_for("{{.Nmae}}"), expected);
        assert!(error_for("{{.Spec.Label}}").contains("did you mean Labels?"));
        assert!(
            error_for("{{jsno .}}").contains("did you mean json?"),
            "{}",
            error_for("{{jsno .}}")
        );
        assert!(error_for("{{.Name").starts_with("line 1, column "));
        assert!(error_for("{{split .Ports}}").contains("split takes a string and a separator"));
    }
}
