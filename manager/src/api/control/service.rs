//! Service handlers. They validate requests and build responses; `shoal_core::service` plans the changes.

use std::sync::Arc;

use shoal_core::plan::Plan;
use shoal_core::service::revise::{self, ReviseError, RollbackScope};
use shoal_core::service::steer;
use shoal_core::service::{Planned, doubts};
use shoal_core::state::{Group, ObjectKey, State};
use shoal_proto::id::ServiceId;
use shoal_proto::level;
use shoal_proto::object::Kind;
use shoal_proto::service::{Mode, Revision, Service, ServiceSpec};
use shoal_proto::update::Steering;
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Response, Status};

use super::volume_found::{self, Found};
use super::{Answer, registry, taken_ports};
use crate::api::fault::refused;
use crate::api::filters::Filters;
use crate::api::read::{Freshness, View};
use crate::api::write::{Intent, Outcome, check_version, client_level, keep_newer_fields, open};
use crate::api::{Api, refs};

/// Maximum number of services in one scale request.
const SCALES_MAX: usize = 200;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> Answer<wire::ListServicesResponse> {
    let asked = request.into_inner();
    let filters = Filters::parse(&asked.filters, &["id", "name", "label", "mode", "stack"])?;
    filters.only("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let view = api.view(Freshness::of(asked.stale)).await?;
    let fits = |service: &&Arc<Service>| {
        service.removed_at.is_none()
            && filters.holds_id(&service.id.text())
            && filters.holds_name("name", &service.name)
            && filters.holds_labels("label", &service.settings.labels)
            && filters.holds("mode", |mode| mode == mode_name(&service.settings.mode))
            && filters.holds("stack", |stack| {
                stack == refs::stack_name(&view.state, service.stack)
            })
    };
    let services = view
        .state
        .services()
        .filter(fits)
        .map(|service| row(&view, service))
        .collect();
    Ok(view.answer(wire::ListServicesResponse {
        services,
        index: view.index(),
    }))
}

const fn mode_name(mode: &Mode) -> &'static str {
    match mode {
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}

fn row(view: &View, service: &Arc<Service>) -> wire::ServiceRow {
    let (state, status) = (&view.state, view.status().service(service));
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
        service: Some(service.as_ref().into()),
        running_tasks: status.running,
        desired_tasks: status.desired,
        completed_tasks: status.completed,
        status: Some(status.health.into()),
        image: container
            .map(|container| container.image.clone())
            .unwrap_or_default(),
        image_digest: digest.unwrap_or_default(),
        platforms: platforms.unwrap_or_default(),
        stack_name: refs::stack_name(state, service.stack),
    }
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> Answer<wire::ServiceDetail> {
    let asked = request.into_inner();
    let view = api.view(Freshness::of(asked.stale)).await?;
    let service = refs::service_or_removed(&view.state, &asked.r#ref)?;
    let revision = |id| {
        view.state
            .revision(id)
            .map(|revision: &Arc<Revision>| revision.as_ref().into())
    };
    let detail = wire::ServiceDetail {
        row: Some(row(&view, &service)),
        revision: revision(service.revision),
        previous_revision: service.previous_revision.and_then(revision),
        index: view.index(),
    };
    Ok(view.answer(detail))
}

pub(super) async fn revisions(
    api: &Api,
    request: Request<wire::GetRequest>,
) -> Answer<wire::ListRevisionsResponse> {
    let asked = request.into_inner();
    let view = api.view(Freshness::of(asked.stale)).await?;
    let service = refs::service_or_removed(&view.state, &asked.r#ref)?;
    let revisions = view
        .state
        .revisions_of(service.id)
        .map(|revision| revision.as_ref().into())
        .collect();
    Ok(view.answer(wire::ListRevisionsResponse { revisions }))
}

fn read_spec(spec: Option<wire::ServiceSpec>) -> Result<ServiceSpec, Invalid> {
    let spec = spec.ok_or_else(|| Invalid::new("spec", "is missing"))?;
    ServiceSpec::try_from(spec).map_err(|error| error.within("spec"))
}

pub(super) async fn create(
    api: &Api,
    request: Request<wire::CreateServiceRequest>,
) -> Answer<wire::ServiceWritten> {
    let (caller, asked) = open(request)?;
    let spec = read_spec(asked.spec)?;
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("service create {}", spec.name),
    )?
    .only_planned_if(asked.dry_run);
    let writer = intent.writer();
    let volumes = volume_found::look(api, std::slice::from_ref(&spec), &[]).await?;
    let taken = match asked.dry_run {
        true => Vec::new(),
        false => taken(api, &spec).await,
    };
    let outcome = api
        .write(&intent, |plan| {
            let planned = revise::create(&mut plan.by(&writer), spec.clone(), None).map_err(refused)?;
            let mut group = planned.group;
            volumes.adopt(plan, &mut group);
            registry::keep(&mut group, plan.state, asked.credential.as_ref())?;
            Ok(group)
        })
        .await?;
    if asked.dry_run {
        return Ok(Response::new(wire::ServiceWritten::default()));
    }
    warned(written(&outcome, None), taken)
}

/// Returns warnings for newly published ports that are already in use on a node.
async fn taken(api: &Api, spec: &ServiceSpec) -> Vec<String> {
    let state = api.inner.machine.state();
    taken_ports::warnings(api, &state, std::slice::from_ref(spec)).await
}

fn warned(answer: Answer<wire::ServiceWritten>, warnings: Vec<String>) -> Answer<wire::ServiceWritten> {
    let mut answer = answer?;
    answer.get_mut().warnings.extend(warnings);
    Ok(answer)
}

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
) -> Answer<wire::ServiceWritten> {
    let level = client_level(&request);
    let (caller, mut asked) = open(request)?;
    if level < level::CURRENT
        && let Some(stored) = stored_spec(&api.inner.machine.state(), &asked.r#ref)
    {
        asked.spec = asked
            .spec
            .map(|spec| keep_newer_fields(&stored, spec, level))
            .transpose()?;
    }
    let spec = read_spec(asked.spec)?;
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("service update {}", spec.name),
    )?
    .only_planned_if(asked.dry_run);
    let taken = taken(api, &spec).await;
    let found = Findings {
        credential: asked.credential.as_ref(),
        volumes: volume_found::look(api, std::slice::from_ref(&spec), &[]).await?,
    };
    let changed = change(
        api,
        &intent,
        (&asked.r#ref, asked.version),
        &found,
        |asking, id| revise::update(asking, id, spec.clone()),
    );
    warned(changed.await, taken)
}

pub(super) async fn rollback(
    api: &Api,
    request: Request<wire::RollbackServiceRequest>,
) -> Answer<wire::ServiceWritten> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("service rollback {}", asked.r#ref),
    )?;
    let to = (asked.to_revision != 0).then_some(asked.to_revision);
    let scope = scope(asked.settings);
    change(
        api,
        &intent,
        (&asked.r#ref, asked.version),
        &Findings::default(),
        |asking, id| revise::rollback(asking, id, to, scope),
    )
    .await
}

/// Converts a request's `settings` flag to a rollback scope.
pub(super) const fn scope(settings: bool) -> RollbackScope {
    if settings {
        RollbackScope::ContentAndSettings
    } else {
        RollbackScope::Content
    }
}

pub(super) async fn steer(
    api: &Api,
    request: Request<wire::SteerServiceRequest>,
) -> Answer<wire::ServiceWritten> {
    let (caller, asked) = open(request)?;
    let known = wire::Steering::try_from(asked.steering);
    let word = known.map(Steering::from).map_err(|_unknown| {
        let why = format!("{} is no word that this version knows", asked.steering);
        Invalid::new("steering", why)
    })?;
    let action = format!("service update --{word} {}", asked.r#ref);
    let intent = Intent::new(&caller, &asked.request_id, action)?;
    change(
        api,
        &intent,
        (&asked.r#ref, 0),
        &Findings::default(),
        |asking, id| steer::steer(asking, id, word),
    )
    .await
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, format!("service rm {}", asked.r#ref))?;
    let writer = intent.writer();
    let outcome = api
        .write(&intent, |plan| {
            let service = refs::service(plan.state, &asked.r#ref)?;
            revise::remove(&mut plan.by(&writer), service.id)
                .map(|planned| planned.group)
                .map_err(refused)
        })
        .await?;
    Ok(Response::new(outcome.done()))
}

pub(super) async fn scale(api: &Api, request: Request<wire::ScaleServicesRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    if asked.scales.is_empty() || asked.scales.len() > SCALES_MAX {
        let why = format!("{} services: 1 to {SCALES_MAX} at once", asked.scales.len());
        return Err(Invalid::new("scales", why).into());
    }
    let named: Vec<String> = asked
        .scales
        .iter()
        .map(|one| format!("{}={}", one.r#ref, one.replicas))
        .collect();
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("service scale {}", named.join(" ")),
    )?;
    let writer = intent.writer();
    let outcome = api
        .write(&intent, |plan| scaled(plan, &asked.scales, &writer))
        .await?;
    Ok(Response::new(outcome.done()))
}

fn scaled(plan: &mut Plan<'_>, scales: &[wire::Scale], writer: &str) -> Result<Group, Status> {
    let mut all = Group::new();
    let mut seen = Vec::new();
    for one in scales {
        let service = refs::service(plan.state, &one.r#ref)?;
        if seen.contains(&service.id) {
            return Err(Invalid::new("scales", format!("service {} is named twice", service.name)).into());
        }
        seen.push(service.id);
        let planned = revise::scale(&mut plan.by(writer), service.id, one.replicas).map_err(refused)?;
        all.guards.extend(planned.group.guards);
        all.changes.extend(planned.group.changes);
    }
    Ok(all)
}

/// Records that are written in the same transaction as a service change.
#[derive(Default)]
struct Findings<'a> {
    credential: Option<&'a wire::RegistryCredential>,
    volumes: Found,
}

/// Applies `revise` to one service. Fails unless the service is at `version`; 0 matches any version.
async fn change(
    api: &Api,
    intent: &Intent,
    (wanted, version): (&str, u64),
    found: &Findings<'_>,
    mut revise: impl FnMut(&mut revise::Request<'_>, ServiceId) -> Result<Planned, ReviseError> + Send,
) -> Answer<wire::ServiceWritten> {
    let writer = intent.writer();
    let mut meant = None;
    let outcome = api
        .write(intent, |plan| {
            let service = refs::service(plan.state, wanted)?;
            check_version(
                &format!("service {}", service.name),
                version,
                service.meta.version,
            )?;
            meant = Some(service.id);
            let planned = revise(&mut plan.by(&writer), service.id).map_err(refused)?;
            let mut group = planned.group;
            found.volumes.adopt(plan, &mut group);
            registry::keep(&mut group, plan.state, found.credential)?;
            Ok(group)
        })
        .await?;
    written(&outcome, meant)
}

fn written(outcome: &Outcome, meant: Option<ServiceId>) -> Answer<wire::ServiceWritten> {
    let wrote = outcome
        .first(Kind::Service)
        .and_then(|written| match written.key {
            ObjectKey::Service(id) => Some((id, written.version)),
            _ => None,
        });
    let (id, version) = match (wrote, meant) {
        (Some((id, version)), _) => (id, Some(version)),
        (None, Some(id)) => (id, None),
        (None, None) => return Err(Status::internal("the write of a service wrote none")),
    };
    let service = outcome.state.service(id);
    let revision = service.and_then(|service| outcome.state.revision(service.revision));
    let warnings = service
        .zip(revision)
        .map(|(service, revision)| doubts(&outcome.state, &service.settings, &revision.template));
    Ok(Response::new(wire::ServiceWritten {
        id: id.to_string(),
        version: version
            .or_else(|| service.map(|service| service.meta.version))
            .unwrap_or_default(),
        revision: revision.map(|revision| revision.number).unwrap_or_default(),
        index: outcome.index,
        warnings: warnings.unwrap_or_default(),
    }))
}

#[cfg(test)]
#[path = "service_test.rs"]
mod tests;
