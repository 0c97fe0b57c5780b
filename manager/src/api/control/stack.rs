//! Stack handlers. Each deploy is one transaction, and deploying an unchanged file is a no-op.

use std::sync::Arc;

use shoal_core::plan::{Done, Plan};
use shoal_core::service::doubts;
use shoal_core::service::stop::Presence;
use shoal_core::stack::answer::{StackChange, StackDeployed};
use shoal_core::stack::deploy::{Prune, StackOrder};
use shoal_core::stack::rollback::{Motive, RollbackOrder};
use shoal_core::stack::{self, Asker, StackPlan, Telling, live_services};
use shoal_core::state::{ObjectKey, State, Written};
use shoal_proto::stack::{Stack, StackSpec};
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Response, Status};

use super::network::check_mtu;
use super::service::scope;
use super::{Answer, host_paths, registry, stack_answer, stack_places, taken_ports, volume_found};
use crate::api::fault::refused;
use crate::api::filters::Filters;
use crate::api::read::Freshness;
use crate::api::write::{Intent, Outcome, open};
use crate::api::{Api, refs};

pub(super) async fn list(api: &Api, request: Request<wire::ListRequest>) -> Answer<wire::ListStacksResponse> {
    let asked = request.into_inner();
    let filters = Filters::parse(&asked.filters, &["id", "name"])?;
    let view = api.view(Freshness::of(asked.stale)).await?;
    let fits = |stack: &&Arc<Stack>| {
        stack.removed_at.is_none()
            && filters.holds_id(&stack.id.text())
            && filters.holds_name("name", &stack.name)
    };
    let stacks = view.state.stacks().filter(fits);
    let stacks = stacks.map(|stack| wire::StackRow {
        stack: Some(stack.as_ref().into()),
        services: live_services(&view.state, stack.id).len() as u64,
        health: Some(view.status().stack(stack).into()),
    });
    let stacks = stacks.collect();
    Ok(view.answer(wire::ListStacksResponse { stacks }))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> Answer<wire::Stack> {
    let asked = request.into_inner();
    let view = api.view(Freshness::of(asked.stale)).await?;
    let stack = refs::stack_or_removed(&view.state, &asked.r#ref)?;
    Ok(view.answer(stack.as_ref().into()))
}

pub(super) async fn deploy(
    api: &Api,
    request: Request<wire::DeployStackRequest>,
) -> Answer<wire::StackDeployed> {
    let (caller, asked) = open(request)?;
    let spec = asked.spec.ok_or_else(|| Invalid::new("spec", "is missing"))?;
    let spec = StackSpec::try_from(spec).map_err(|error| error.within("spec"))?;
    let intent = Intent::new(&caller, &asked.request_id, format!("stack deploy {}", spec.name))?
        .only_planned_if(asked.dry_run);
    let writer = intent.writer();
    let order = StackOrder {
        spec: &spec,
        prune: if asked.prune {
            Prune::Services
        } else {
            Prune::Nothing
        },
        asker: asker(&intent, &writer, asked.dry_run),
    };
    let state = api.inner.machine.state();
    let made = spec.networks.iter();
    let made: Vec<_> = made
        .filter(|one| state.network_named(&one.name).is_none())
        .collect();
    check_mtu(api, &made).await?;
    let taken = taken_ports::warnings(api, &state, &spec.services).await;
    let volumes = volume_found::look(api, &spec.services, &asked.external_volumes).await?;
    let mut tried = None;
    let mut answer = carry_out(api, &intent, &spec.name, |plan| {
        check_revision(plan.state, &spec.name, asked.if_revision)?;
        let mut planned = stack::deploy::deploy(plan, &order).map_err(refused)?;
        volumes.adopt(plan, &mut planned.group);
        if asked.dry_run {
            tried = Some((plan.state.clone(), planned.group.clone()));
        }
        for credential in &asked.credentials {
            registry::keep(&mut planned.group, plan.state, Some(credential))?;
        }
        Ok(planned)
    })
    .await
    .map_err(|status| overtaken(api, &state, &spec.name, status))?;
    let state = api.inner.machine.state();
    let missing = host_paths::missing(api, &state, &spec.services).await;
    let doubtful = spec.services.iter().flat_map(|service| {
        let doubts = doubts(&state, &service.settings, &service.template);
        doubts
            .into_iter()
            .map(|doubt| format!("service {}: {doubt}", service.name))
    });
    let warnings = doubtful.chain(missing).chain(taken);
    answer.get_mut().warnings.extend(warnings);
    if let Some((state, group)) = tried {
        stack_places::tell(api, (state, group), answer.get_mut()).await?;
    }
    Ok(answer)
}

/// Replaces the name conflict of two concurrent first deploys of a stack with an error that explains the
/// race. Returns other errors unchanged.
fn overtaken(api: &Api, before: &State, stack: &str, status: Status) -> Status {
    let is_new =
        before.stack_named(stack).is_none() && api.inner.machine.state().stack_named(stack).is_some();
    if !is_new || status.code() != tonic::Code::AlreadyExists {
        return status;
    }
    Status::out_of_range(format!(
        "another deploy created stack {stack} at the same time, and this one changed nothing; deploy again to replace it"
    ))
}

/// Implements `--if-revision`: fails if the stack's latest revision is not the one that the plan was made
/// for.
fn check_revision(state: &State, stack: &str, wanted: Option<u64>) -> Result<(), Status> {
    let newest = state.stack_named(stack).and_then(|stack| stack.revisions.last());
    let newest = newest.map_or(0, |revision| revision.number);
    match wanted {
        Some(wanted) if wanted != newest => Err(Status::out_of_range(format!(
            "the plan is stale: it was made of revision {wanted} of stack {stack}, which is at revision {newest} now"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn rollback(
    api: &Api,
    request: Request<wire::RollbackStackRequest>,
) -> Answer<wire::StackDeployed> {
    let (caller, asked) = open(request)?;
    let what = format!("stack rollback {}", asked.r#ref);
    let intent = Intent::new(&caller, &asked.request_id, what)?.only_planned_if(asked.dry_run);
    let writer = intent.writer();
    carry_out(api, &intent, &asked.r#ref, |plan| {
        let stack = refs::stack(plan.state, &asked.r#ref)?;
        let order = RollbackOrder {
            stack: &stack,
            to: asked.to_revision,
            motive: Motive::Asked(scope(asked.settings)),
            asker: asker(&intent, &writer, asked.dry_run),
        };
        stack::rollback::rollback(plan, &order).map_err(refused)
    })
    .await
}

pub(super) async fn restart(
    api: &Api,
    request: Request<wire::RestartStackRequest>,
) -> Answer<wire::StackDeployed> {
    let (caller, asked) = open(request)?;
    let what = format!("stack restart {}", asked.r#ref);
    let intent = Intent::new(&caller, &asked.request_id, what)?;
    let writer = intent.writer();
    let asker = asker(&intent, &writer, false);
    carry_out(api, &intent, &asked.r#ref, |plan| {
        let stack = refs::stack(plan.state, &asked.r#ref)?;
        stack::rollback::restart(plan, (&stack, &asked.services), asker).map_err(refused)
    })
    .await
}

pub(super) async fn stop(api: &Api, request: Request<wire::StopStackRequest>) -> Answer<wire::StackDeployed> {
    let (caller, asked) = open(request)?;
    let (verb, presence) = match asked.start {
        true => ("start", Presence::Started),
        false => ("stop", Presence::Stopped),
    };
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("stack {verb} {}", asked.r#ref),
    )?;
    let writer = intent.writer();
    let asker = asker(&intent, &writer, false);
    carry_out(api, &intent, &asked.r#ref, |plan| {
        let stack = refs::stack(plan.state, &asked.r#ref)?;
        stack::stop::stop(plan, (&stack, &asked.services), presence, asker).map_err(refused)
    })
    .await
}

fn asker<'a>(intent: &'a Intent, writer: &'a str, dry_run: bool) -> Asker<'a> {
    Asker {
        writer,
        cause: &intent.cause,
        telling: if dry_run { Telling::Plan } else { Telling::Outcome },
    }
}

/// Commits the plan that `make` returns, and responds with the change to each object.
async fn carry_out(
    api: &Api,
    intent: &Intent,
    stack: &str,
    mut make: impl FnMut(&mut Plan<'_>) -> Result<StackPlan, Status> + Send,
) -> Answer<wire::StackDeployed> {
    let mut told = None;
    let outcome = api
        .write(intent, |plan| {
            let planned = make(plan)?;
            told = Some(planned.answer);
            Ok(planned.group)
        })
        .await?;
    let answer = match told {
        Some(told) => told,
        // The closure did not run, so this is a retry of a request that was already committed.
        None => again(&outcome, stack)?,
    };
    Ok(Response::new(stack_answer::deployed(answer, outcome.index)))
}

/// Rebuilds the response for a retried request from the objects that the original request wrote.
fn again(outcome: &Outcome, stack: &str) -> Result<StackDeployed, Status> {
    let state = &outcome.state;
    let stack = refs::stack(state, stack)?;
    let change = |written: &Written| {
        let (name, removed) = match &written.key {
            ObjectKey::Service(id) => {
                let service = state.service(*id)?;
                (&service.name, service.removed_at.is_some())
            }
            ObjectKey::Network(id) => (&state.network(*id)?.spec.name, false),
            ObjectKey::Secret(id) => (&state.secret(*id)?.name, false),
            ObjectKey::Config(id) => (&state.config(*id)?.name, false),
            _ => return None,
        };
        let what = match (removed, written.version) {
            (true, _) => Done::Removed,
            (false, 1) => Done::Created,
            (false, _) => Done::Updated,
        };
        Some(StackChange::new(written.key.clone(), name, what))
    };
    Ok(StackDeployed {
        id: stack.id,
        revision: stack.revisions.last().map_or(0, |newest| newest.number),
        changes: outcome.written.iter().filter_map(change).collect(),
        warnings: Vec::new(),
        names: None,
    })
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, format!("stack rm {}", asked.r#ref))?;
    let writer = intent.writer();
    let outcome = api
        .write(&intent, |plan| {
            let stack = refs::stack(plan.state, &asked.r#ref)?;
            stack::remove::remove(plan, &stack, &writer).map_err(refused)
        })
        .await?;
    Ok(Response::new(outcome.done()))
}
