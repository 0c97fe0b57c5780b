//! Service handlers. They validate requests and build responses; `shoal_core::ops::service` plans the
//! changes.
//!
//! A service's spec has two parts. The settings, such as the replica count, are stored in the service. Each
//! version of the task template is stored as a revision, to which the service can roll back.
//!
//! `Api::write` runs a closure that plans one transaction from the current state, and commits it through
//! Raft. The `writer` is the operator's name, which is recorded with the settings that it changes.

pub(super) mod port_conflicts;

use std::sync::Arc;

use shoal_core::ops::PlanContext;
use shoal_core::ops::backup::request::reduction_warnings;
use shoal_core::ops::service::hostname::hostname_warning;
use shoal_core::ops::service::revise::{self, ReviseError, RollbackScope};
use shoal_core::ops::service::rollout_action;
use shoal_core::ops::service::{ServicePlan, admission_warnings, docker_write, kept_settings_warnings};
use shoal_core::ops::stack::membership;
use shoal_core::ports::rollback_warnings;
use shoal_core::simulate::validate_capacity;
use shoal_core::state::{ObjectKey, State, Transaction};
use shoal_proto::id::ServiceId;
use shoal_proto::level;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::object::update::RolloutAction;
use shoal_proto::spec::docker_api::DockerWrite;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::volume::discovery::DiscoveredVolumes;
use super::volume::guard::DataGuard;
use super::volume::search;
use super::{docker, member, registry};
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::redact::Redactor;
use crate::api::write::{check_version, client_level, keep_newer_fields, split_request};
use crate::api::{Api, refs};
use crate::commit::{WriteContext, WriteOutcome};
use crate::raft::LeaderCheck;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, required};

/// Maximum number of services in one scale request.
const SCALES_MAX: usize = 200;
/// An expected version that matches every version of a service.
const ANY_VERSION: u64 = 0;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListServicesResponse> {
    let redactor = Redactor::for_request(&request)?;
    let (view, services) = select(api, request.into_inner(), LeaderCheck::Quorum).await?;
    Ok(view.respond(wire::ListServicesResponse {
        services: services
            .iter()
            .map(|service| row(&view, service, redactor.service(&view.state, service)))
            .collect(),
        index: view.index(),
    }))
}

/// Returns the view that was read and the services in it that match the request's filters.
pub(super) async fn select(
    api: &Api,
    request: wire::ListRequest,
    check: LeaderCheck,
) -> Result<(ReadView, Vec<Arc<Service>>), Status> {
    let filters = Filters::parse(&request.filters, &["id", "name", "label", "mode", "stack"])?;
    filters.validate_values("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let view = api.view_with(request.stale, check).await?;
    let is_match = |service: &&Arc<Service>| {
        service.removed_at.is_none()
            && filters.matches_id(&service.id.text())
            && filters.matches_name("name", &service.name)
            && filters.matches_labels("label", &service.settings.labels)
            && filters.matches("mode", |mode| mode == mode_name(&service.settings.mode))
            && filters.matches("stack", |stack| {
                stack == refs::stack_name(&view.state, service.stack)
            })
    };
    let services = view.state.services().filter(is_match).cloned().collect();
    Ok((view, services))
}

const fn mode_name(mode: &SchedulingMode) -> &'static str {
    match mode {
        SchedulingMode::Replicated { .. } => "replicated",
        SchedulingMode::Global => "global",
        SchedulingMode::ReplicatedJob { .. } => "replicated-job",
        SchedulingMode::GlobalJob => "global-job",
    }
}

/// Builds the row of a service for a listing, with its image, task counts and health.
fn row(view: &ReadView, service: &Arc<Service>, redacted: wire::Service) -> wire::ServiceRow {
    let state = &view.state;
    let status = view.status().service(service);
    let template = state
        .revision(service.revision)
        .map(|revision| &revision.template);
    let container = template.map(|template| &template.container);
    let digest = container.and_then(|container| container.image_digest.clone());
    let platforms = template.map(|template| template.placement.platforms.iter().map(Into::into).collect());
    let ipv6 = service.addresses.iter().filter_map(|(id, address)| {
        let prefix = state.prefix_of(state.network(*id)?)?;
        Some((id.to_string(), prefix.address(*address).to_string()))
    });
    wire::ServiceRow {
        ipv6_addresses: ipv6.collect(),
        service: Some(redacted),
        running_tasks: status.running,
        desired_tasks: status.desired,
        completed_tasks: status.completed,
        monitor_left_ms: view.status().monitor_left_ms(service, &status),
        lacks_standby: view.status().lacks_standby(service),
        progress: view.status().progress(service, &status).as_ref().map(Into::into),
        status: Some(status.health.into()),
        release_left_ms: view.status().release_left_ms(service),
        image: container
            .map(|container| container.image.clone())
            .unwrap_or_default(),
        image_digest: digest.unwrap_or_default(),
        platforms: platforms.unwrap_or_default(),
        stack_name: refs::stack_name(state, service.stack),
    }
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::ServiceDetail> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let service = refs::service_or_removed(&view.state, &request.r#ref)?;
    Ok(view.respond(detail(&view, &redactor, &service)))
}

fn detail(view: &ReadView, redactor: &Redactor, service: &Arc<Service>) -> wire::ServiceDetail {
    let revision = |id| {
        view.state
            .revision(id)
            .map(|revision| redactor.revision(&view.state, revision))
    };
    wire::ServiceDetail {
        row: Some(row(view, service, redactor.service(&view.state, service))),
        revision: revision(service.revision),
        previous_revision: service.previous_revision.and_then(revision),
        index: view.index(),
    }
}

pub(super) async fn revisions(
    api: &Api,
    request: Request<wire::GetRequest>,
) -> RpcResult<wire::ListRevisionsResponse> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let service = refs::service_or_removed(&view.state, &request.r#ref)?;
    let revisions = view
        .state
        .revisions_of(service.id)
        .map(|revision| redactor.revision(&view.state, revision))
        .collect();
    Ok(view.respond(wire::ListRevisionsResponse { revisions }))
}

/// Creates a service. The same transaction records the existing volumes that it mounts, which a search
/// finds on the nodes, and any registry credential in the request.
pub(super) async fn create(
    api: &Api,
    request: Request<wire::CreateServiceRequest>,
) -> RpcResult<wire::ServiceWritten> {
    let (caller, request) = split_request(request)?;
    let mut spec: ServiceSpec = required("spec", request.spec)?;
    spec.settings.limit_to_level(api.state().level());
    let docker_write = docker::parse_write(request.docker_write)?;
    member::validate_stack_name(&request.stack)?;
    let action = format!("service create {}", spec.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?.with_dry_run(request.dry_run);
    let writer = context.writer();
    let volumes = search::before_write(
        api,
        &context,
        (&request.stack, std::slice::from_ref(&spec)),
        &[],
        request.volume_pin.as_slice(),
    )
    .await?;
    let port_warnings = match request.dry_run {
        true => Vec::new(),
        false => port_warnings(api, &spec).await,
    };
    let outcome = api
        .write(&context, |plan| {
            let mut transaction = Transaction::new();
            let stack = membership::join(plan, &mut transaction, &request.stack);
            let planned =
                revise::create(&mut plan.revise_as(&writer), spec.clone(), stack).map_err(from_rejection)?;
            let planned = docker_write::record(&plan.revise_as(&writer), planned, docker_write.as_ref());
            transaction.guards.extend(planned.transaction.guards);
            transaction.changes.extend(planned.transaction.changes);
            volumes.adopt(plan, &mut transaction);
            let (credentials, specs) = (request.credential.as_slice(), std::slice::from_ref(&spec));
            registry::store_credentials(&mut transaction, plan.state, &context, credentials, specs)?;
            Ok(transaction)
        })
        .await?;
    if request.dry_run {
        return Ok(Response::new(wire::ServiceWritten::default()));
    }
    let mut response = to_response(&outcome, None)?;
    response.get_mut().warnings.extend(port_warnings);
    let closed = super::firewall::warnings(api, &outcome.state, std::slice::from_ref(&spec)).await;
    response.get_mut().warnings.extend(closed);
    response.get_mut().warnings.extend(volumes.warnings);
    Ok(response)
}

/// Returns warnings for newly published ports that are already in use on a node.
async fn port_warnings(api: &Api, spec: &ServiceSpec) -> Vec<String> {
    let state = api.state();
    port_conflicts::warnings(api, &state, std::slice::from_ref(spec)).await
}

/// Returns a service's current spec in its wire form.
fn stored_spec(state: &State, reference: &str) -> Option<wire::ServiceSpec> {
    let service = refs::service_or_removed(state, reference).ok()?;
    Some(wire::ServiceSpec {
        name: service.name.clone(),
        settings: Some((&service.settings).into()),
        template: Some(state.revision(service.revision)?.template.as_ref().into()),
    })
}

pub(super) async fn update(
    api: &Api,
    request: Request<wire::UpdateServiceRequest>,
) -> RpcResult<wire::ServiceWritten> {
    let level = client_level(&request);
    let (caller, mut request) = split_request(request)?;
    // An older client omits the fields that it does not know, so keep their stored values.
    if level < level::CURRENT
        && let Some(stored) = stored_spec(&api.state(), &request.r#ref)
    {
        request.spec = request
            .spec
            .map(|spec| keep_newer_fields(&stored, spec, level))
            .transpose()?;
    }
    let mut spec: ServiceSpec = required("spec", request.spec)?;
    spec.settings.limit_to_level(api.state().level());
    let action = format!("service update {}", spec.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?.with_dry_run(request.dry_run);
    let port_warnings = port_warnings(api, &spec).await;
    let side_writes = SideWrites {
        credentials: request.credential.as_slice(),
        specs: std::slice::from_ref(&spec),
        docker_write: docker::parse_write(request.docker_write)?,
        volumes: search::before_write(api, &context, ("", std::slice::from_ref(&spec)), &[], &[]).await?,
    };
    let changed = revise_service(
        api,
        &context,
        (&request.r#ref, request.version),
        &side_writes,
        |plan, id| revise::redeploy(plan, id, spec.clone()),
    );
    let mut response = changed.await?;
    response.get_mut().warnings.extend(port_warnings);
    let closed = super::firewall::warnings(api, &api.state(), std::slice::from_ref(&spec)).await;
    response.get_mut().warnings.extend(closed);
    response.get_mut().warnings.extend(side_writes.volumes.warnings);
    Ok(response)
}

pub(super) async fn rollback(
    api: &Api,
    request: Request<wire::RollbackServiceRequest>,
) -> RpcResult<wire::ServiceWritten> {
    let (caller, request) = split_request(request)?;
    let action = format!("service rollback {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let to = (request.to_revision != 0).then_some(request.to_revision);
    let scope = rollback_scope(request.settings);
    api.authorize_service(&context, &request.r#ref)?;
    super::standby::confirm_service(api, &request.r#ref).await?;
    revise_service(
        api,
        &context,
        (&request.r#ref, request.version),
        &SideWrites {
            docker_write: docker::parse_write(request.docker_write)?,
            ..SideWrites::default()
        },
        |plan, id| revise::rollback(plan, id, to, scope),
    )
    .await
}

/// Converts a request's `settings` flag to a rollback scope.
pub(super) const fn rollback_scope(settings: bool) -> RollbackScope {
    if settings {
        RollbackScope::TemplateAndSettings
    } else {
        RollbackScope::Template
    }
}

/// Pauses, resumes or aborts a rolling update. The request calls this action `steering`.
pub(super) async fn control_rollout(
    api: &Api,
    request: Request<wire::SteerServiceRequest>,
) -> RpcResult<wire::ServiceWritten> {
    let (caller, request) = split_request(request)?;
    let parsed = wire::Steering::try_from(request.steering);
    let action_kind = parsed.map(RolloutAction::from).map_err(|_unknown| {
        let reason = format!("value {} is not supported by this version", request.steering);
        InvalidField::new("steering", reason)
    })?;
    let action = format!("service update --{action_kind} {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    if action_kind == RolloutAction::Abort {
        api.authorize_service(&context, &request.r#ref)?;
        super::standby::confirm_service(api, &request.r#ref).await?;
    }
    let named = refs::service_or_removed(&api.state(), &request.r#ref).ok();
    if let Some(removed) =
        named.filter(|it| it.removed_at.is_some() && action_kind == RolloutAction::Interrupt)
    {
        return interrupt_removed(api, &context, removed.id).await;
    }
    revise_service(
        api,
        &context,
        (&request.r#ref, ANY_VERSION),
        &SideWrites::default(),
        |plan, id| rollout_action::apply_rollout_action(plan, id, action_kind),
    )
    .await
}

/// Ends the wait for the writer of a removed service.
async fn interrupt_removed(
    api: &Api,
    context: &WriteContext,
    id: ServiceId,
) -> RpcResult<wire::ServiceWritten> {
    let writer = context.writer();
    api.write(context, |plan| {
        let planned =
            rollout_action::apply_rollout_action(&mut plan.revise_as(&writer), id, RolloutAction::Interrupt);
        Ok(planned.map_err(from_rejection)?.transaction)
    })
    .await?;
    Ok(Response::new(wire::ServiceWritten {
        id: id.to_string(),
        ..Default::default()
    }))
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let action = format!("service rm {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let writer = context.writer();
    let outcome = api
        .write(&context, |plan| {
            let service = refs::service(plan.state, &request.r#ref)?;
            revise::remove(&mut plan.revise_as(&writer), service.id)
                .map(|planned| planned.transaction)
                .map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

pub(super) async fn scale(api: &Api, request: Request<wire::ScaleServicesRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    if request.scales.is_empty() || request.scales.len() > SCALES_MAX {
        let reason = format!(
            "expected 1 to {SCALES_MAX} services per request, got {}",
            request.scales.len()
        );
        return Err(InvalidField::new("scales", reason).into());
    }
    let arguments: Vec<String> = request
        .scales
        .iter()
        .map(|entry| format!("{}={}", entry.r#ref, entry.replicas))
        .collect();
    let action = format!("service scale {}", arguments.join(" "));
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    request
        .scales
        .iter()
        .try_for_each(|entry| api.authorize_service(&context, &entry.r#ref))?;
    let writer = context.writer();
    let state = api.state();
    let to_one = request.scales.iter().filter(|entry| entry.replicas == 1);
    let services = to_one.filter_map(|entry| refs::service(&state, &entry.r#ref).ok());
    let starting: Vec<_> = services.map(Arc::unwrap_or_clone).collect();
    let data = search::before_start(api, &context, &starting).await?;
    let to_zero = request.scales.iter().filter(|entry| entry.replicas == 0);
    let stopping = Vec::from_iter(to_zero.filter_map(|entry| refs::service(&state, &entry.r#ref).ok()));
    let guard = DataGuard::new(api, &stopping).await;
    let outcome = api
        .write(&context, |plan| {
            let mut transaction = plan_scaling(plan, &request.scales, &writer)?;
            data.adopt(plan, &mut transaction);
            guard.check(plan.state, &transaction)?;
            Ok(transaction)
        })
        .await?;
    let mut done = outcome.to_done();
    done.warnings.extend(data.warnings);
    Ok(Response::new(done))
}

/// Plans the scaling of all services as one transaction.
fn plan_scaling(
    plan: &mut PlanContext<'_>,
    scales: &[wire::Scale],
    writer: &str,
) -> Result<Transaction, Status> {
    let mut transaction = Transaction::new();
    let mut scaled_ids = Vec::new();
    for entry in scales {
        let service = refs::service(plan.state, &entry.r#ref)?;
        if scaled_ids.contains(&service.id) {
            return Err(InvalidField::new(
                "scales",
                format!("service {} is specified more than once", service.name),
            )
            .into());
        }
        scaled_ids.push(service.id);
        let planned =
            revise::scale(&mut plan.revise_as(writer), service.id, entry.replicas).map_err(from_rejection)?;
        transaction.guards.extend(planned.transaction.guards);
        transaction.changes.extend(planned.transaction.changes);
    }
    Ok(transaction)
}

/// Records that are written in the same transaction as a service change.
#[derive(Default)]
struct SideWrites<'a> {
    credentials: &'a [wire::RegistryCredential],
    /// The spec that the credentials came with.
    specs: &'a [ServiceSpec],
    docker_write: Option<DockerWrite>,
    volumes: DiscoveredVolumes,
}

/// Applies `revise` to one service. Fails unless the service is at `version`, or that is `ANY_VERSION`.
async fn revise_service(
    api: &Api,
    context: &WriteContext,
    (reference, version): (&str, u64),
    side_writes: &SideWrites<'_>,
    mut revise: impl FnMut(&mut revise::ReviseRequest<'_>, ServiceId) -> Result<ServicePlan, ReviseError> + Send,
) -> RpcResult<wire::ServiceWritten> {
    api.authorize_service(context, reference)?;
    let writer = context.writer();
    let stored = refs::service(&api.state(), reference).ok();
    let guard = DataGuard::new(api, stored.as_slice()).await;
    let (mut service_id, mut warnings) = (None, Vec::new());
    let outcome = api
        .write(context, |plan| {
            let service = refs::service(plan.state, reference)?;
            check_version(
                &format!("service {}", service.name),
                version,
                service.meta.version,
            )?;
            service_id = Some(service.id);
            let planned = revise(&mut plan.revise_as(&writer), service.id).map_err(from_rejection)?;
            warnings = kept_settings_warnings(&service, &planned.service);
            warnings.extend(reduction_warnings(plan.state, &planned.transaction));
            warnings.extend(rollback_warnings(plan.state, &planned.transaction));
            let planned = docker_write::record(
                &plan.revise_as(&writer),
                planned,
                side_writes.docker_write.as_ref(),
            );
            let mut transaction = planned.transaction;
            validate_capacity(plan.state, &transaction, plan.now).map_err(from_rejection)?;
            side_writes.volumes.adopt(plan, &mut transaction);
            guard.check(plan.state, &transaction)?;
            registry::store_credentials(
                &mut transaction,
                plan.state,
                context,
                side_writes.credentials,
                side_writes.specs,
            )?;
            Ok(transaction)
        })
        .await?;
    let mut response = to_response(&outcome, service_id)?;
    response.get_mut().warnings.extend(warnings);
    Ok(response)
}

/// Builds the response to a service write. `service_id` identifies the service if the write left it
/// unchanged.
fn to_response(outcome: &WriteOutcome, service_id: Option<ServiceId>) -> RpcResult<wire::ServiceWritten> {
    let written_service = outcome
        .first(ObjectKind::Service)
        .and_then(|object| match object.key {
            ObjectKey::Service(id) => Some((id, object.version)),
            _ => None,
        });
    let (id, version) = match (written_service, service_id) {
        (Some((id, version)), _) => (id, Some(version)),
        (None, Some(id)) => (id, None),
        (None, None) => return Err(Status::internal("the write result contains no service")),
    };
    let service = outcome.state.service(id);
    let revision = service.and_then(|service| outcome.state.revision(service.revision));
    let warnings = service.zip(revision).map(|(service, revision)| {
        let mut warnings = admission_warnings(&outcome.state, &service.settings, &revision.template);
        warnings.extend(hostname_warning(
            &service.name,
            &service.settings,
            &revision.template,
        ));
        warnings
    });
    Ok(Response::new(wire::ServiceWritten {
        id: id.to_string(),
        version: version
            .or_else(|| service.map(|service| service.meta.version))
            .unwrap_or_default(),
        revision: revision.map(|revision| revision.number).unwrap_or_default(),
        index: outcome.index,
        warnings: [warnings.unwrap_or_default(), outcome.warnings.clone()].concat(),
    }))
}

#[cfg(test)]
mod tests;
