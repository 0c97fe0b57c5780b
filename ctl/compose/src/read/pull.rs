//! Reads `pull_policy:`, which controls when a node pulls an image from the registry.

use shoal_proto::spec::container::PullPolicy;
use shoal_proto::value::InvalidValue;

use super::{ModelReader, Section};
use crate::build::ImageSource;

pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> PullPolicy {
    let Some(policy) = reader.spanned_text(service, "pull_policy") else {
        return PullPolicy::Missing;
    };
    let path = service.path.key("pull_policy");
    if is_age_based(&policy.value) {
        let message = "treated as always, because the age of a node's image is not checked";
        reader.warning(policy.span, path, message);
        return PullPolicy::Always;
    }
    if policy.value == "build" && reader.images != ImageSource::Built {
        let message = "treated as missing, because images are built only with --build";
        reader.warning(policy.span, path, message);
    }
    reader
        .parse(service, "pull_policy", parse_pull_policy)
        .unwrap_or_default()
}

/// Returns true for policies that depend on the image's age: `daily`, `weekly`, `every_12h`, and `refresh`,
/// which takes the age from a separate key.
fn is_age_based(policy: &str) -> bool {
    let every = policy.strip_prefix("every_");
    let is_interval = every.is_some_and(|age| age.starts_with(|c: char| c.is_ascii_digit()));
    is_interval || matches!(policy, "daily" | "weekly" | "refresh")
}

fn parse_pull_policy(text: &str) -> Result<PullPolicy, InvalidValue> {
    match text {
        "always" => Ok(PullPolicy::Always),
        "missing" | "if_not_present" | "build" => Ok(PullPolicy::Missing),
        "never" => Ok(PullPolicy::Never),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a pull policy; expected always, missing or never"
        ))),
    }
}
