//! Handlers that promote or abort a release, for one service or for all services of a stack. A release is a
//! canary or blue-green update, in which the new tasks run next to the old ones until it is promoted.
//! `shoal_core::ops::service::release` plans the changes.

use std::sync::Arc;

use shoal_core::ops::service::release;
use shoal_core::ports::rollback_warnings;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::object::release::ReleaseAction;
use shoal_proto::object::service::Service;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::standby;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

pub(super) async fn control_service(
    api: &Api,
    request: Request<wire::ControlReleaseRequest>,
) -> RpcResult<wire::ControlReleaseResponse> {
    let (context, reference, action) = parse("service", request)?;
    api.authorize_service(&context, &reference)?;
    if action == ReleaseAction::Abort {
        standby::confirm_service(api, &reference).await?;
    }
    control(api, &context, action, |state| {
        let service = refs::service(state, &reference)?;
        Ok((format!("service {}", service.name), vec![service]))
    })
    .await
}

pub(super) async fn control_stack(
    api: &Api,
    request: Request<wire::ControlReleaseRequest>,
) -> RpcResult<wire::ControlReleaseResponse> {
    let (context, reference, action) = parse("stack", request)?;
    api.authorize_stack(&context, &reference)?;
    if action == ReleaseAction::Abort {
        standby::confirm_stack(api, &reference).await?;
    }
    control(api, &context, action, |state| {
        let stack = refs::stack(state, &reference)?;
        Ok((format!("stack {}", stack.name), state.live_services(stack.id)))
    })
    .await
}

/// Returns the context of the write, the name or id of the object, and the action.
fn parse(
    kind: &str,
    request: Request<wire::ControlReleaseRequest>,
) -> Result<(WriteContext, String, ReleaseAction), Status> {
    let (caller, request) = split_request(request)?;
    let action = wire::ReleaseAction::try_from(request.action).map_err(|_unknown| {
        let reason = format!("value {} is not supported by this version", request.action);
        InvalidField::new("action", reason)
    })?;
    let verb = match action {
        wire::ReleaseAction::Promote => "promote",
        wire::ReleaseAction::PromoteFull => "promote --full",
        wire::ReleaseAction::Abort => "abort",
    };
    let context = WriteContext::new(
        &caller,
        &request.request_id,
        format!("{kind} {verb} {}", request.r#ref),
    )?;
    Ok((context, request.r#ref, action.into()))
}

/// Applies the action to the services that `select` returns, and responds with the ids of those that changed.
/// `select` also returns the target's name for messages, such as `stack shop`.
async fn control(
    api: &Api,
    context: &WriteContext,
    action: ReleaseAction,
    select: impl Fn(&State) -> Result<(String, Vec<Arc<Service>>), Status> + Send + Sync,
) -> RpcResult<wire::ControlReleaseResponse> {
    let writer = context.writer();
    let mut warnings = Vec::new();
    let outcome = api
        .write(context, |plan| {
            let (subject, services) = select(plan.state)?;
            release::control(&mut plan.revise_as(&writer), &services, &subject, action)
                .inspect(|transaction| warnings = rollback_warnings(plan.state, transaction))
                .map_err(from_rejection)
        })
        .await?;
    let services = outcome.written.iter().filter_map(|written| match written.key {
        ObjectKey::Service(id) => Some(id.to_string()),
        _ => None,
    });
    Ok(Response::new(wire::ControlReleaseResponse {
        services: services.collect(),
        warnings,
    }))
}
