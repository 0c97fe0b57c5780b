//! Validates the names of stacks, services, secrets, configs and images.

use crate::compose::finding::{Finding, Findings};
use crate::compose::model::{Model, Owner};
use crate::compose::source::Place;
use crate::image;

/// Maximum length of a service name including the stack prefix. The name is used as a DNS label.
const SERVICE_NAME_MAX: usize = 63;
/// Maximum length of a secret or config name, as in Swarm.
const CONTENT_NAME_MAX: usize = 64;

/// The error for an invalid stack name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} cannot name a stack: expected letters, digits, _ and -, beginning and ending with a letter or digit"
)]
pub struct InvalidName(String);

/// Validates a stack name.
///
/// # Errors
/// Fails if the name is too long or is not a valid DNS name. The message lists the allowed characters.
pub fn check_stack_name(name: &str) -> Result<(), InvalidName> {
    if is_dns_name(name) && name.len() <= SERVICE_NAME_MAX {
        Ok(())
    } else {
        Err(InvalidName(name.to_owned()))
    }
}

/// Returns whether `name` matches `[A-Za-z0-9]([-_]*[A-Za-z0-9])*`.
fn is_dns_name(name: &str) -> bool {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    edge(name.chars().next())
        && edge(name.chars().last())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

pub(super) fn check(model: &Model, stack: &str, findings: &mut Findings) {
    for (name, service) in &model.services {
        let full = format!("{stack}_{name}");
        let key = format!("services.{name}");
        if !is_dns_name(name) {
            let message = format!("{name:?} cannot name a service; expected letters, digits, _ and -");
            findings.push(Finding::error(&key, message).at(service.place));
        } else if full.len() > SERVICE_NAME_MAX {
            let message = format!(
                "{full} has {} characters, the limit is {SERVICE_NAME_MAX}",
                full.len()
            );
            findings.push(Finding::error(&key, message).at(service.place));
        }
        image_of(name, service, findings);
    }
    for (kind, contents) in [("secrets", &model.secrets), ("configs", &model.configs)] {
        for (name, content) in contents {
            let full = match (&content.name, content.owner) {
                (Some(name), _) => name.clone(),
                (None, Owner::External) => name.clone(),
                (None, Owner::Stack) => format!("{stack}_{name}"),
            };
            content_name(&full, &format!("{kind}.{name}"), content.place, findings);
        }
    }
}

fn content_name(full: &str, key: &str, place: Place, findings: &mut Findings) {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if full.len() > CONTENT_NAME_MAX || full.is_empty() || !full.chars().all(allowed) {
        let message = format!(
            "{full:?} cannot be its name; expected up to {CONTENT_NAME_MAX} letters, digits, - _ and ."
        );
        findings.push(Finding::error(key, message).at(place));
    }
}

fn image_of(name: &str, service: &crate::compose::model::Service, findings: &mut Findings) {
    let key = format!("services.{name}.image");
    let Some(image) = &service.image else {
        let finding = match service.build {
            Some(place) => {
                let message = "the cluster builds no images; name one in image: that is in a registry, or deploy with --build --push, or --build --ship where there is no registry";
                Finding::error(format!("services.{name}.build"), message).at(place)
            }
            None => Finding::error(format!("services.{name}"), "image: is missing").at(service.place),
        };
        findings.push(finding);
        return;
    };
    if let Some(place) = service.build {
        let message = format!("build: is ignored without --build, {} is used", image.value);
        findings.push(Finding::warning(format!("services.{name}.build"), message).at(place));
    }
    if let Err(message) = image::check(&image.value) {
        findings.push(Finding::error(key, message).at(image.place));
    }
}
