//! Converts between Swarm's `Privileges` object and the Engine's security options, such as `label=disable`.

use data_encoding::BASE64;

use super::model::Privileges;
use super::names::unsupported_value;
use crate::response::{ApiError, ApiResult};

/// Converts the Engine's options to `Privileges`. Omits those that Swarm cannot express, such as a named
/// AppArmor profile.
pub(super) fn to_privileges(options: &[String]) -> Privileges {
    let mut privileges = Privileges::default();
    for option in options {
        let (name, value) = option.split_once(['=', ':']).unwrap_or((option, "true"));
        let selinux = &mut privileges.selinux;
        match (name, value.split_once(':')) {
            ("no-new-privileges", _) => privileges.no_new_privileges = value == "true",
            ("label", Some(("user", user))) => selinux.user = user.to_owned(),
            ("label", Some(("role", role))) => selinux.role = role.to_owned(),
            ("label", Some(("type", kind))) => selinux.kind = kind.to_owned(),
            ("label", Some(("level", level))) => selinux.level = level.to_owned(),
            ("label", _) if value == "disable" => selinux.disable = true,
            ("apparmor", _) if value == "unconfined" => privileges.apparmor.mode = "disabled".to_owned(),
            ("seccomp", _) if value == "unconfined" => privileges.seccomp.mode = value.to_owned(),
            ("seccomp", _) if value.starts_with('{') => {
                privileges.seccomp.mode = "custom".to_owned();
                privileges.seccomp.profile = BASE64.encode(value.as_bytes());
            }
            _ => {}
        }
    }
    privileges
}

pub(super) fn to_options(privileges: &Privileges) -> ApiResult<Vec<String>> {
    let mut options = Vec::new();
    let selinux = &privileges.selinux;
    if selinux.disable {
        options.push("label=disable".to_owned());
    }
    let labels = [
        ("user", &selinux.user),
        ("role", &selinux.role),
        ("type", &selinux.kind),
        ("level", &selinux.level),
    ];
    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
    options.extend(labels.map(|(part, value)| format!("label={part}:{value}")));
    match privileges.seccomp.mode.as_str() {
        "" | "default" => {}
        "unconfined" => options.push("seccomp=unconfined".to_owned()),
        "custom" => options.push(format!(
            "seccomp={}",
            decode_profile(&privileges.seccomp.profile)?
        )),
        other => {
            return Err(unsupported_value(
                "Seccomp.Mode",
                other,
                "default, unconfined, custom",
            ));
        }
    }
    match privileges.apparmor.mode.as_str() {
        "" | "default" => {}
        "disabled" => options.push("apparmor=unconfined".to_owned()),
        other => return Err(unsupported_value("AppArmor.Mode", other, "default, disabled")),
    }
    if privileges.no_new_privileges {
        options.push("no-new-privileges".to_owned());
    }
    Ok(options)
}

fn decode_profile(base64: &str) -> ApiResult<String> {
    let bytes = BASE64.decode(base64.as_bytes()).ok();
    let profile = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    profile.ok_or_else(|| ApiError::bad_request("invalid Seccomp.Profile: expected JSON in base64"))
}
