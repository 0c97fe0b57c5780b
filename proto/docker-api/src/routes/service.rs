//! The Docker API's `/services` routes, translated to gRPC calls. The `spec` module converts service specs to
//! and from Docker's JSON.

mod stored;

use std::mem::discriminant;

use http::StatusCode;
use serde_json::json;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::wire;

pub(super) use self::stored::rollout_state_name;
pub use self::stored::{ServicePage, ServiceStatus, StoredService};
use super::content::warn_about_ignored_ids;
use super::network::Networks;
use super::{image, stack_of};
use crate::cluster::{Cluster, remove_request, request_id, rpc};
use crate::filters::Filters;
use crate::list::join_pages;
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::spec::{self, RequestedSpec};

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let filters = Filters::parse(&request.query, &["id", "name", "label", "mode", "runtime"])?;
    if !filters.allows("runtime", "container") {
        // Shoal runs only containers, so the list is empty.
        return Ok(response::json(&[(); 0]));
    }
    let query = wire::ListDockerServicesRequest {
        filters: filters.to_grpc(&[
            ("id", "id"),
            ("name", "name"),
            ("label", "label"),
            ("mode", "mode"),
        ]),
        stale: false,
        with_status: request.query.flag("status"),
        insert_defaults: request.query.flag("insertDefaults"),
    };
    Ok(join_pages(rpc!(cluster, list_docker_services, query)?))
}

pub(super) async fn inspect(
    cluster: &Cluster,
    request: &ApiRequest,
    name_or_id: &str,
) -> ApiResult<Response> {
    let stored = StoredService::fetch(cluster, name_or_id).await?;
    let networks = Networks::fetch(cluster).await?;
    Ok(response::json(
        &stored.to_json(&networks, request.query.flag("insertDefaults")),
    ))
}

pub(super) async fn create(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let mut requested = spec::from_json(&request.body, None)?;
    warn_about_ignored_ids(cluster, &mut requested).await;
    if requested.spec.name.is_empty() {
        requested.spec.name = format!("service-{:08x}", rand::random::<u32>());
    }
    let creation = wire::CreateServiceRequest {
        request_id: request_id(),
        credential: credential(request, &mut requested),
        spec: Some((&requested.spec).into()),
        dry_run: false,
        docker_write: docker_write(&requested.form, "", false),
        stack: stack_of(&requested.spec.settings.labels),
        volume_pin: None,
    };
    let created = rpc!(cluster, create_service, creation)?;
    let body = json!({"ID": created.id, "Warnings": to_warnings(requested.warnings, created.warnings)});
    Ok(response::json_with_status(StatusCode::CREATED, &body))
}

pub(super) async fn update(cluster: &Cluster, request: &ApiRequest, name_or_id: &str) -> ApiResult<Response> {
    let stored = StoredService::fetch(cluster, name_or_id).await?;
    let service = &stored.service;
    let object = format!("service {}", service.name);
    request
        .check_object_version(&object, stored.oldest_current_version())
        .or_else(|_| request.check_object_version(&object, service.meta.version))?;
    let warnings = match request.query.get("rollback") {
        None | Some("none") => {
            let mut requested = spec::from_json(&request.body, Some(&stored.spec()))?;
            warn_about_ignored_ids(cluster, &mut requested).await;
            let credential = credential(request, &mut requested);
            if service.job.is_some() {
                // In Swarm every update runs a job again. In Shoal a new template does.
                let counter = &mut requested.spec.template.force_update;
                *counter = stored
                    .revision
                    .template
                    .force_update
                    .wrapping_add(1)
                    .max(*counter);
            }
            let write = docker_write(&requested.form, stored.form(), false);
            let written = replace_spec(cluster, &stored, &requested.spec, credential, write).await?;
            to_warnings(requested.warnings, written.warnings)
        }
        Some("previous") => to_warnings(Vec::new(), roll_back(cluster, &stored).await?.warnings),
        Some(other) => {
            return Err(ApiError::bad_request(format!(
                "invalid rollback option {other:?}: expected previous"
            )));
        }
    };
    Ok(response::json(&json!({"Warnings": warnings})))
}

pub(super) async fn remove(cluster: &Cluster, name_or_id: &str) -> ApiResult<Response> {
    rpc!(cluster, remove_service, remove_request(name_or_id))?;
    Ok(response::empty(StatusCode::OK))
}

fn docker_write(form: &str, previous_form: &str, is_rollback: bool) -> Option<wire::DockerWrite> {
    Some(wire::DockerWrite {
        form: form.to_owned(),
        previous_form: previous_form.to_owned(),
        is_rollback,
        ..wire::DockerWrite::default()
    })
}

/// Updates the service to `spec`, unless it has changed since it was fetched.
async fn replace_spec(
    cluster: &Cluster,
    stored: &StoredService,
    spec: &ServiceSpec,
    credential: Option<wire::RegistryCredential>,
    docker_write: Option<wire::DockerWrite>,
) -> ApiResult<wire::ServiceWritten> {
    let service = &stored.service;
    let update = wire::UpdateServiceRequest {
        request_id: request_id(),
        r#ref: service.id.to_string(),
        version: service.meta.version,
        spec: Some(spec.into()),
        credential,
        docker_write,
        dry_run: false,
    };
    let changes_identity = spec.name != service.name
        || discriminant(&spec.settings.mode) != discriminant(&service.settings.mode);
    rpc!(cluster, update_service, update).map_err(|error| match error.status {
        // Swarm's status code for a new name or mode.
        StatusCode::BAD_REQUEST if changes_identity => {
            ApiError::new(StatusCode::NOT_IMPLEMENTED, error.message)
        }
        _ => error,
    })
}

/// Restores `PreviousSpec`, which undoes the last update. If that update changed the task template, this is a
/// rollback to the previous revision. If it changed only settings, such as the replica count, it is an
/// update.
async fn roll_back(cluster: &Cluster, stored: &StoredService) -> ApiResult<wire::ServiceWritten> {
    let service = &stored.service;
    let undo = stored.undo_last_change().ok_or_else(|| {
        ApiError::bad_request(format!("service {} does not have a previous spec", service.name))
    })?;
    let docker_write = docker_write(undo.form, stored.form(), true);
    let Some(revision) = undo.revision else {
        let spec = ServiceSpec {
            settings: undo.settings.unwrap_or(&service.settings).clone(),
            ..stored.spec()
        };
        return replace_spec(cluster, stored, &spec, None, docker_write).await;
    };
    let rollback = wire::RollbackServiceRequest {
        request_id: request_id(),
        r#ref: service.id.to_string(),
        version: service.meta.version,
        to_revision: revision.number,
        settings: undo.settings.is_some(),
        docker_write,
    };
    rpc!(cluster, rollback_service, rollback)
}

/// Returns the request's registry credentials. As in Swarm, unusable ones cause a warning and do not fail the
/// request.
fn credential(request: &ApiRequest, requested: &mut RequestedSpec) -> Option<wire::RegistryCredential> {
    let credential = image::credential(request, &requested.spec.template.container.image);
    credential
        .map_err(|warning| requested.warnings.push(warning.0))
        .unwrap_or_default()
}

/// Joins the warnings from the spec's translation and from the manager. Swarm sends `null` if there are none.
fn to_warnings(mut of_translation: Vec<String>, of_manager: Vec<String>) -> Option<Vec<String>> {
    of_translation.extend(of_manager);
    (!of_translation.is_empty()).then_some(of_translation)
}
