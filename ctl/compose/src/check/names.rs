//! Validates the names of stacks, services, secrets, configs and images.

use shoal_proto::limits::SERVICE_NAME_MAX;
use shoal_text::image;

use crate::finding::Findings;
use crate::model::{CONTENT_NAME_MAX, ComposeModel, Service, full_name};
use crate::source::SourceSpan;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid stack name {0:?}: expected letters, digits, _ and -, beginning and ending with a letter or \
     digit"
)]
pub struct InvalidStackName(String);

/// Validates a stack name.
///
/// Fails if the name is too long or is not a valid DNS name. The message lists the allowed characters.
pub fn check_stack_name(name: &str) -> Result<(), InvalidStackName> {
    if is_dns_name(name) && name.len() <= SERVICE_NAME_MAX {
        Ok(())
    } else {
        Err(InvalidStackName(name.to_owned()))
    }
}

/// Returns whether `name` matches `[A-Za-z0-9]([-_]*[A-Za-z0-9])*`.
fn is_dns_name(name: &str) -> bool {
    let is_alphanumeric = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    is_alphanumeric(name.chars().next())
        && is_alphanumeric(name.chars().last())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

pub(super) fn check(model: &ComposeModel, stack: &str, findings: &mut Findings) {
    for (name, service) in &model.services {
        let full_name = format!("{stack}_{name}");
        let key = format!("services.{name}");
        if !is_dns_name(name) {
            let message = format!("invalid service name {name:?}; expected letters, digits, _ and -");
            findings.error(service.span, &key, message);
        } else if full_name.len() > SERVICE_NAME_MAX {
            let message = format!(
                "{full_name} has {} characters, the limit is {SERVICE_NAME_MAX}",
                full_name.len()
            );
            findings.error(service.span, &key, message);
        }
        check_image(name, service, findings);
    }
    for (kind, contents) in [("secrets", &model.secrets), ("configs", &model.configs)] {
        for (name, content) in contents {
            let full_name = full_name(stack, name, content.name.as_deref(), content.owner);
            check_content_name(&full_name, &format!("{kind}.{name}"), content.span, findings);
        }
    }
}

fn check_content_name(full_name: &str, key: &str, span: SourceSpan, findings: &mut Findings) {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if full_name.len() > CONTENT_NAME_MAX || full_name.is_empty() || !full_name.chars().all(allowed) {
        let message = format!(
            "invalid name {full_name:?}; expected up to {CONTENT_NAME_MAX} letters, digits, - _ and ."
        );
        findings.error(span, key, message);
    }
}

fn check_image(name: &str, service: &Service, findings: &mut Findings) {
    match (&service.image, service.build) {
        (None, None) => findings.error(service.span, format!("services.{name}"), "image: is missing"),
        (None, Some(span)) => {
            let message = "the cluster does not build images; set image: to an image in a registry, or deploy \
                 with --build";
            findings.error(span, format!("services.{name}.build"), message);
        }
        (Some(image), build) => {
            if let Some(span) = build {
                let message = format!("build: is ignored without --build, {} is used", image.value);
                findings.warning(span, format!("services.{name}.build"), message);
            }
            if let Err(message) = image::validate(&image.value) {
                findings.error(image.span, format!("services.{name}.image"), message);
            }
        }
    }
}
