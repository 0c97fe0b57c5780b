//! Stack handlers. A stack is a named group of services, networks, secrets and configs that is deployed from
//! one file. Each deploy is one transaction and adds a numbered revision to the stack's history. Deploying an
//! unchanged file is a no-op.
//!
//! `shoal_core::ops::stack` computes a `StackPlan`: the transaction, and the list of changes for the
//! response. The handlers authorize the request, check it against the nodes and commit that plan.

mod host_paths;
mod network_conflicts;
mod placement;
pub(super) mod pull;
mod response;
pub(super) mod revision;

use std::sync::Arc;

use shoal_core::ops::service::admission_warnings;
use shoal_core::ops::service::hostname::hostname_warning;
use shoal_core::ops::service::stop::RunState;
use shoal_core::ops::service::stop::with_saved_count;
use shoal_core::ops::stack::deploy::{DeployRequest, Prune};
use shoal_core::ops::stack::response::{StackChange, StackResponse};
use shoal_core::ops::stack::rollback::{RollbackCause, StackRollbackRequest};
use shoal_core::ops::stack::{self, RequestMode, StackCaller, StackPlan};
use shoal_core::ops::{ChangeKind, PlanContext};
use shoal_core::simulate::validate_capacity;
use shoal_core::state::{ObjectKey, State, WriteResult};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{GitCommit, Stack, StackSpec};
use shoal_proto::{level, wire};
use tonic::{Request, Response, Status};

use super::network::check_mtu;
use super::registry;
use super::service::port_conflicts;
use super::service::rollback_scope;
use super::volume::guard::DataGuard;
use super::volume::search;
use crate::api::filters::Filters;
use crate::api::redact::Redactor;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::{WriteContext, WriteOutcome};
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, required};

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListStacksResponse> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["id", "name"])?;
    let view = api.view(request.stale).await?;
    let is_match = |stack: &&Arc<Stack>| {
        stack.removed_at.is_none()
            && filters.matches_id(&stack.id.text())
            && filters.matches_name("name", &stack.name)
    };
    let stacks = view.state.stacks().filter(is_match);
    let stacks = stacks.map(|stack| wire::StackRow {
        stack: Some(redactor.stack(&view.state, stack)),
        services: view.state.live_services(stack.id).len() as u64,
        health: Some(view.status().stack(stack).into()),
        drifted_services: stack::drifted_services(&view.state, stack),
    });
    let stacks = stacks.collect();
    Ok(view.respond(wire::ListStacksResponse { stacks }))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::Stack> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let stack = refs::stack_or_removed(&view.state, &request.r#ref)?;
    Ok(view.respond(redactor.stack(&view.state, &stack)))
}

pub(super) async fn deploy(
    api: &Api,
    request: Request<wire::DeployStackRequest>,
) -> RpcResult<wire::StackDeployed> {
    let (caller, request) = split_request(request)?;
    let mut spec: StackSpec = required("spec", request.spec)?;
    spec.limit_to_level(api.state().level());
    let action = format!("stack deploy {}", spec.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?.with_dry_run(request.dry_run);
    let state = api.state();
    api.authorize(&state, &caller, &context.cause.action, |permissions| {
        permissions.check_stack(&spec.name)
    })?;
    let writer = context.writer();
    let commit = commit_to_record(&state, request.commit)?;
    let command = DeployRequest {
        spec: &spec,
        prune: prune_scope(request.prune),
        caller: stack_caller(&context, &writer, request.dry_run),
        commit: commit.as_ref(),
    };
    let conflicts = check_against_nodes(api, &state, &spec, request.dry_run).await?;
    let volumes = search::before_write(
        api,
        &context,
        (&spec.name, &spec.services),
        &request.external_volumes,
        &request.volume_pins,
    )
    .await?;
    // Commit the deploy.
    let mut dry_run_plan = None;
    let mut response = commit_plan(api, &context, &spec.name, |plan| {
        check_revision(plan.state, &spec.name, request.if_revision)?;
        let mut planned = stack::deploy::deploy(plan, &command).map_err(from_rejection)?;
        validate_capacity(plan.state, &planned.transaction, plan.now).map_err(from_rejection)?;
        volumes.adopt(plan, &mut planned.transaction);
        if request.dry_run {
            dry_run_plan = Some((plan.state.clone(), planned.transaction.clone()));
        }
        registry::store_credentials(
            &mut planned.transaction,
            plan.state,
            &context,
            &request.credentials,
            &spec.services,
        )?;
        Ok(planned)
    })
    .await
    .map_err(|status| explain_deploy_race(api, &state, &spec.name, status))?;
    // Add warnings and, for a dry run, the predicted placement.
    let state = api.state();
    let (path_warnings, closed) = tokio::join!(
        host_paths::missing_path_warnings(api, &state, &spec, &volumes),
        super::firewall::warnings(api, &state, &spec.services),
    );
    let spec_warnings = spec
        .services
        .iter()
        .flat_map(|service| service_warnings(&state, service));
    let warnings = spec_warnings.chain(path_warnings).chain(conflicts).chain(closed);
    response
        .get_mut()
        .warnings
        .extend(warnings.chain(volumes.warnings));
    if let Some((state, transaction)) = dry_run_plan {
        placement::add_predictions(api, state, transaction, response.get_mut()).await?;
    }
    Ok(response)
}

const fn prune_scope(prune: bool) -> Prune {
    if prune { Prune::Services } else { Prune::Nothing }
}

/// Validates the commit of a deploy. A cluster that cannot store it yet deploys without it.
fn commit_to_record(state: &State, commit: Option<wire::GitCommit>) -> Result<Option<GitCommit>, Status> {
    let commit = commit.map(GitCommit::try_from).transpose();
    let commit = commit.map_err(|error| error.within("commit"))?;
    Ok(commit.filter(|_| state.level() >= level::FIFTH))
}

/// Checks the MTU of new networks, and returns warnings about ports and network names that a node already uses.
async fn check_against_nodes(
    api: &Api,
    state: &State,
    spec: &StackSpec,
    dry_run: bool,
) -> Result<Vec<String>, Status> {
    let new_networks = spec.networks.iter();
    let new_networks: Vec<_> = new_networks
        .filter(|network| state.network_named(&network.name).is_none())
        .collect();
    check_mtu(api, &new_networks).await?;
    let mut conflicts = port_conflicts::warnings(api, state, &spec.services).await;
    // Only a dry run also queries the nodes about the stack's existing networks.
    let networks = if dry_run {
        spec.networks.iter().collect()
    } else {
        new_networks
    };
    conflicts.extend(network_conflicts::warnings(api, state, &spec.services, &networks).await);
    Ok(conflicts)
}

fn service_warnings(state: &State, service: &ServiceSpec) -> Vec<String> {
    let ServiceSpec {
        name,
        settings,
        template,
    } = service;
    let mut messages = admission_warnings(state, settings, template);
    messages.extend(hostname_warning(name, settings, template));
    messages
        .iter()
        .map(|message| format!("service {name}: {message}"))
        .collect()
}

/// Replaces the name conflict of two concurrent first deploys of a stack with an error that explains the
/// race. Returns other errors unchanged.
fn explain_deploy_race(api: &Api, before: &State, stack: &str, status: Status) -> Status {
    let is_new = before.stack_named(stack).is_none() && api.state().stack_named(stack).is_some();
    if !is_new || status.code() != tonic::Code::AlreadyExists {
        return status;
    }
    Status::out_of_range(format!(
        "another deploy created stack {stack} at the same time, and this one changed nothing; deploy again to replace it"
    ))
}

/// Implements `--if-revision`: fails if the stack's latest revision is not the one that the plan was made
/// for.
fn check_revision(state: &State, stack: &str, expected: Option<u64>) -> Result<(), Status> {
    let newest = state.stack_named(stack).and_then(|stack| stack.revisions.last());
    let newest = newest.map_or(0, |revision| revision.number);
    match expected {
        Some(expected) if expected != newest => Err(Status::out_of_range(format!(
            "the plan is stale: it is based on revision {expected} of stack {stack}, but the current \
             revision is {newest}"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn rollback(
    api: &Api,
    request: Request<wire::RollbackStackRequest>,
) -> RpcResult<wire::StackDeployed> {
    let (caller, request) = split_request(request)?;
    let action = format!("stack rollback {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?.with_dry_run(request.dry_run);
    let writer = context.writer();
    api.authorize_stack(&context, &request.r#ref)?;
    super::standby::confirm_stack(api, &request.r#ref).await?;
    commit_plan(api, &context, &request.r#ref, |plan| {
        let stack = refs::stack(plan.state, &request.r#ref)?;
        let command = StackRollbackRequest {
            stack: &stack,
            to: request.to_revision,
            cause: match request.run_jobs {
                true => RollbackCause::RequestedWithJobs(rollback_scope(request.settings)),
                false => RollbackCause::Requested(rollback_scope(request.settings)),
            },
            caller: stack_caller(&context, &writer, request.dry_run),
        };
        stack::rollback::rollback(plan, &command).map_err(from_rejection)
    })
    .await
}

pub(super) async fn restart(
    api: &Api,
    request: Request<wire::RestartStackRequest>,
) -> RpcResult<wire::StackDeployed> {
    let (caller, request) = split_request(request)?;
    let action = format!("stack restart {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let writer = context.writer();
    let stack_caller = stack_caller(&context, &writer, false);
    api.authorize_stack(&context, &request.r#ref)?;
    commit_plan(api, &context, &request.r#ref, |plan| {
        let stack = refs::stack(plan.state, &request.r#ref)?;
        stack::rollback::restart(plan, (&stack, &request.services), stack_caller).map_err(from_rejection)
    })
    .await
}

/// Stops the stack's services or, with `request.start`, starts them again.
pub(super) async fn stop(
    api: &Api,
    request: Request<wire::StopStackRequest>,
) -> RpcResult<wire::StackDeployed> {
    let (caller, request) = split_request(request)?;
    let (verb, run_state) = match request.start {
        true => ("start", RunState::Started),
        false => ("stop", RunState::Stopped),
    };
    let action = format!("stack {verb} {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let writer = context.writer();
    let stack_caller = stack_caller(&context, &writer, false);
    api.authorize_stack(&context, &request.r#ref)?;
    let state = api.state();
    let stack = refs::stack(&state, &request.r#ref).ok().filter(|_| request.start);
    let services = stack.iter().flat_map(|stack| state.live_services(stack.id));
    let stopped = services.filter(|service| service.is_stopped());
    let starting: Vec<_> = stopped.map(|service| with_saved_count(&service)).collect();
    let data = search::before_start(api, &context, &starting).await?;
    let mut response = commit_plan(api, &context, &request.r#ref, |plan| {
        let stack = refs::stack(plan.state, &request.r#ref)?;
        let mut planned =
            stack::stop::set_run_state(plan, (&stack, &request.services), run_state, stack_caller)
                .map_err(from_rejection)?;
        data.adopt(plan, &mut planned.transaction);
        Ok(planned)
    })
    .await?;
    response.get_mut().warnings.extend(data.warnings);
    Ok(response)
}

fn stack_caller<'a>(context: &'a WriteContext, writer: &'a str, dry_run: bool) -> StackCaller<'a> {
    StackCaller {
        writer,
        cause: &context.cause,
        mode: if dry_run {
            RequestMode::DryRun
        } else {
            RequestMode::Apply
        },
    }
}

/// Commits the plan that `make_plan` returns, and responds with the change to each object.
async fn commit_plan(
    api: &Api,
    context: &WriteContext,
    stack: &str,
    mut make_plan: impl FnMut(&mut PlanContext<'_>) -> Result<StackPlan, Status> + Send,
) -> RpcResult<wire::StackDeployed> {
    let state = api.state();
    let services = refs::stack(&state, stack).map(|stack| state.live_services(stack.id));
    let guard = DataGuard::new(api, &services.unwrap_or_default()).await;
    let mut planned_response = None;
    let outcome = api
        .write(context, |plan| {
            let planned = make_plan(plan)?;
            guard.check(plan.state, &planned.transaction)?;
            planned_response = Some(planned.response);
            Ok(planned.transaction)
        })
        .await?;
    let response = match planned_response {
        Some(planned_response) => planned_response,
        // The closure did not run, so this is a retry of a request that was already committed.
        None => rebuild_response(&outcome, stack)?,
    };
    let mut deployed = response::deployed(response, outcome.index);
    deployed.warnings.extend(outcome.warnings);
    Ok(Response::new(deployed))
}

/// Rebuilds the response for a retried request from the objects that the original request wrote.
fn rebuild_response(outcome: &WriteOutcome, stack: &str) -> Result<StackResponse, Status> {
    let state = &outcome.state;
    let stack = refs::stack(state, stack)?;
    let change = |written: &WriteResult| {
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
        let action = match (removed, written.version) {
            (true, _) => ChangeKind::Removed,
            (false, 1) => ChangeKind::Created,
            (false, _) => ChangeKind::Updated,
        };
        Some(StackChange::new(written.key.clone(), name, action))
    };
    Ok(StackResponse {
        id: stack.id,
        revision: stack.revisions.last().map_or(0, |newest| newest.number),
        changes: outcome.written.iter().filter_map(change).collect(),
        warnings: Vec::new(),
        names: None,
    })
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let action = format!("stack rm {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let writer = context.writer();
    let outcome = api
        .write(&context, |plan| {
            let stack = refs::stack(plan.state, &request.r#ref)?;
            stack::remove::remove(plan, &stack, &writer).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}
