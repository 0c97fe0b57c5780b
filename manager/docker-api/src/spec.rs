//! Converts service specs between Shoal's types and Docker's JSON.
//!
//! `model` declares the JSON objects, `write` fills them from a spec, and `read` does the reverse. Docker's form
//! lacks Shoal's own settings, so an update goes through `merge`, which changes only what the client changed.

mod merge;
pub(crate) mod model;
mod names;
mod read;
mod security;
pub(crate) mod write;

use shoal_proto::object::service::ServiceSpec;

use crate::json;
use crate::response::ApiResult;

/// A spec from a client.
#[derive(Debug)]
pub struct RequestedSpec {
    /// The spec. It has not been validated yet.
    pub spec: ServiceSpec,
    /// One message for each field that Shoal does not support.
    pub warnings: Vec<String>,
    /// The name and the id of each secret in the request. `spec` has only the names.
    pub(crate) secret_ids: Vec<(String, String)>,
    /// The same for configs.
    pub(crate) config_ids: Vec<(String, String)>,
}

/// Returns a spec in Docker's JSON.
#[must_use]
pub fn to_json(spec: &ServiceSpec) -> Vec<u8> {
    let json = write::service_spec(&spec.name, &spec.settings, &spec.template);
    serde_json::to_vec(&json).expect("the model has only string keys")
}

/// Parses a spec in Docker's JSON. For an update, `stored` supplies the settings that Docker's form cannot express.
///
/// # Errors
/// Fails if the JSON is malformed, or a field has a value that Shoal does not support.
pub fn from_json(body: &[u8], stored: Option<&ServiceSpec>) -> ApiResult<RequestedSpec> {
    let (json, mut ignored) = json::parse::<model::ServiceSpec>(body)?;
    ignored.extend(read::unsupported_fields(&json));
    let model::ContainerSpec { secrets, configs, .. } = &json.task.container;
    let secret_ids = secrets
        .iter()
        .map(|used| (used.name.clone(), used.id.clone()))
        .collect();
    let config_ids = configs
        .iter()
        .map(|used| (used.name.clone(), used.id.clone()))
        .collect();
    let mut spec = read::service_spec(json)?;
    if let Some(stored) = stored {
        if spec.name.is_empty() {
            spec.name.clone_from(&stored.name);
        }
        // `shown` is the part of the stored spec that survives a round trip through Docker's form.
        let shown = read::service_spec(write::service_spec(
            &stored.name,
            &stored.settings,
            &stored.template,
        ))?;
        // Another spelling of the same image is not a change.
        let image = &mut spec.template.container.image;
        if to_familiar(image) == to_familiar(&shown.template.container.image) {
            image.clone_from(&shown.template.container.image);
        }
        spec = merge::apply_changes(stored, &shown, &spec)?;
    }
    let to_warning = |field| format!("Shoal does not support {field}, so it has no effect");
    let warnings = ignored.into_iter().map(to_warning).collect();
    Ok(RequestedSpec {
        spec,
        warnings,
        secret_ids,
        config_ids,
    })
}

/// Normalizes an image reference as Docker's Go client does in every update: `docker.io/library/nginx` becomes
/// `nginx:latest`.
fn to_familiar(image: &str) -> String {
    let name = image.strip_prefix("docker.io/").unwrap_or(image);
    let name = name
        .strip_prefix("library/")
        .filter(|rest| !rest.contains('/'))
        .unwrap_or(name);
    match read::has_tag(name) {
        true => name.to_owned(),
        false => format!("{name}:latest"),
    }
}
