//! Validates the names of stacks, services, secrets, configs and images.

use crate::compose::finding::{Finding, Findings};
use crate::compose::model::{ComposeModel, Ownership};
use crate::compose::source::SourceSpan;
use crate::image;

/// Maximum length of a service name including the stack prefix. The name is used as a DNS label.
const SERVICE_NAME_MAX: usize = 63;
/// Maximum length of a secret or config name, as in Swarm.
const CONTENT_NAME_MAX: usize = 64;

/// The error for an invalid stack name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid stack name {0:?}: expected letters, digits, _ and -, beginning and ending with a letter or \
     digit"
)]
pub struct InvalidStackName(String);

/// Validates a stack name.
///
/// # Errors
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
            findings.push(Finding::error(&key, message).at(service.span));
        } else if full_name.len() > SERVICE_NAME_MAX {
            let message = format!(
                "{full_name} has {} characters, the limit is {SERVICE_NAME_MAX}",
                full_name.len()
            );
            findings.push(Finding::error(&key, message).at(service.span));
        }
        check_image(name, service, findings);
    }
    for (kind, contents) in [("secrets", &model.secrets), ("configs", &model.configs)] {
        for (name, content) in contents {
            let full_name = match (&content.name, content.owner) {
                (Some(name), _) => name.clone(),
                (None, Ownership::External) => name.clone(),
                (None, Ownership::Stack) => format!("{stack}_{name}"),
            };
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
        findings.push(Finding::error(key, message).at(span));
    }
}

fn check_image(name: &str, service: &crate::compose::model::Service, findings: &mut Findings) {
    let key = format!("services.{name}.image");
    let Some(image) = &service.image else {
        let finding = match service.build {
            Some(span) => {
                let message = "the cluster does not build images; set image: to an image in a registry, or deploy \
                 with --build --push (or --build --ship if there is no registry)";
                Finding::error(format!("services.{name}.build"), message).at(span)
            }
            None => Finding::error(format!("services.{name}"), "image: is missing").at(service.span),
        };
        findings.push(finding);
        return;
    };
    if let Some(span) = service.build {
        let message = format!("build: is ignored without --build, {} is used", image.value);
        findings.push(Finding::warning(format!("services.{name}.build"), message).at(span));
    }
    if let Err(message) = image::validate(&image.value) {
        findings.push(Finding::error(key, message).at(image.span));
    }
}
