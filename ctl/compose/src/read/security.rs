//! Reads `security_opt:`, which uses the syntax of `docker run --security-opt`.
//!
//! Each option is normalised to a form that every Engine version accepts. Seccomp profiles are read from the
//! local disk and inlined, because the nodes do not have the file.

use shoal_proto::limits::TEXT_BYTES_MAX;
use shoal_proto::suggest::did_you_mean;
use shoal_proto::value::InvalidValue;

use super::ModelReader;
use crate::load::file;
use crate::short_syntax;

const OPTION_NAMES: [&str; 6] = [
    "apparmor",
    "label",
    "no-new-privileges",
    "seccomp",
    "systempaths",
    "writable-cgroups",
];
/// The `label=` settings that take a value.
const LABEL_PREFIXES: [&str; 5] = ["user:", "role:", "type:", "level:", "filetype:"];

/// Validates an option and returns its normal form.
pub(super) fn normalize(reader: &ModelReader<'_>, option: &str) -> Result<String, InvalidValue> {
    if let Some(path) = short_syntax::seccomp_profile(option) {
        return profile(reader, path);
    }
    let (name, value) = short_syntax::security(option);
    let (is_valid, expected) = match name {
        "no-new-privileges" if matches!(value, "" | "true") => return Ok(name.to_owned()),
        "no-new-privileges" | "writable-cgroups" => (matches!(value, "true" | "false"), "true or false"),
        "seccomp" => (!value.is_empty(), "unconfined, builtin or the path of a profile"),
        "apparmor" => (!value.is_empty(), "unconfined or the name of a profile"),
        "label" => (is_label(value), "disable, or a label such as type:container_t"),
        "systempaths" => (value == "unconfined", "unconfined"),
        "credentialspec" => {
            return Err(InvalidValue(
                "works on Windows only, and Shoal's nodes run Linux".to_owned(),
            ));
        }
        _ => {
            let suggestion = did_you_mean(name, OPTION_NAMES.into_iter());
            let names = OPTION_NAMES.join(", ");
            return Err(InvalidValue(format!(
                "{name:?} is not a security option{suggestion}; expected one of {names}"
            )));
        }
    };
    if is_valid {
        Ok(format!("{name}={value}"))
    } else {
        Err(InvalidValue(format!(
            "invalid value {value:?} for {name}; expected {expected}"
        )))
    }
}

fn is_label(value: &str) -> bool {
    let has_value = |prefix: &&str| value.len() > prefix.len() && value.starts_with(*prefix);
    matches!(value, "disable" | "nested") || LABEL_PREFIXES.iter().any(has_value)
}

/// Reads a seccomp profile and returns `seccomp=<JSON>`. The Engine accepts only a profile's content, not its
/// path.
fn profile(reader: &ModelReader<'_>, path: &str) -> Result<String, InvalidValue> {
    const OPTION: &str = "seccomp=";
    let text =
        file::read_to_string(&reader.resolve_path(path), TEXT_BYTES_MAX - OPTION.len()).map_err(|error| {
            InvalidValue(format!(
                "{error}; expected unconfined, builtin or the path of a profile"
            ))
        })?;
    match serde_json::from_str::<serde_json::Value>(&text) {
        Ok(profile) if profile.is_object() => Ok(format!("{OPTION}{profile}")),
        Ok(_) => Err(InvalidValue(format!(
            "invalid seccomp profile {path}: expected a JSON object"
        ))),
        Err(error) => Err(InvalidValue(format!("invalid seccomp profile {path}: {error}"))),
    }
}
