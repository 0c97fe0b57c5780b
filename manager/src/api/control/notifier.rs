//! Handlers for notifiers. No response, error or audit record contains a URL.

use std::sync::Arc;

use shoal_core::controllers::notification::{self, DeliveryResult};
use shoal_core::ops::{PlanContext, notifier};
use shoal_identity::Caller;
use shoal_proto::object::notification::{Notifier, NotifierKind, NotifierSpec};
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::filters::Filters;
use crate::api::write::split_request;
use crate::clock::system_now;
use crate::commit::WriteContext;
use crate::controllers::notifications::{check_url, new_signing_secret, send_test};
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListNotifiersResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["name"])?;
    let view = api.view(request.stale).await?;
    let matching = view
        .state
        .notifiers()
        .filter(|notifier| filters.matches_name("name", &notifier.name));
    let rows = matching.map(|notifier| wire::NotifierRow {
        name: notifier.name.clone(),
        kind: wire::NotifierKind::from(notifier.spec.kind).into(),
        task_output: notifier.spec.task_output,
        queued: notification::queued(&view.state, notifier).len() as u64,
        dropped: notification::dropped(&view.state, notifier),
        last_sent_at_ms: notifier.last_sent_at.map(|at| at.as_ms()),
        failure: notifier.failure.as_ref().map(Into::into),
    });
    Ok(view.respond(wire::ListNotifiersResponse {
        notifiers: rows.collect(),
    }))
}

pub(super) async fn add(
    api: &Api,
    request: Request<wire::AddNotifierRequest>,
) -> RpcResult<wire::NotifierAdded> {
    let (caller, request) = split_request(request)?;
    let name = request.name.clone();
    let verb = if request.task_output {
        "add --task-output"
    } else {
        "add"
    };
    let context = write_context(&caller, &request.request_id, verb, &name)?;
    check_url(&request.url).map_err(Status::invalid_argument)?;
    let spec = NotifierSpec::try_from(request)?;
    let notifier = Notifier {
        name: name.clone(),
        signing_secret: (spec.kind == NotifierKind::Json).then(new_signing_secret),
        last_sent_at: (spec.kind != NotifierKind::Heartbeat).then(system_now),
        spec,
        ..Notifier::default()
    };
    let plan =
        |plan: &mut PlanContext<'_>| notifier::add(plan.state, notifier.clone()).map_err(from_rejection);
    // No message is sent for a request that would be refused, or for the retry of one that succeeded.
    let rehearsal = api.write(&context.clone().with_dry_run(true), plan).await?;
    if rehearsal.written.is_empty() {
        send_test(api.store.cluster, &notifier).await.map_err(|reason| {
            Status::failed_precondition(format!(
                "notifier {name} was not added, because its test failed: {reason}; check the URL and --type"
            ))
        })?;
    }
    let outcome = api.write(&context, plan).await?;
    let stored = notifier::find(&outcome.state, &name).map_err(from_rejection)?;
    let signing_secret = stored.signing_secret.clone().map(|secret| secret.0);
    Ok(Response::new(wire::NotifierAdded { signing_secret }))
}

pub(super) async fn test(api: &Api, request: Request<wire::TestNotifierRequest>) -> RpcResult<wire::Done> {
    let (caller, wire::TestNotifierRequest { name }) = split_request(request)?;
    let view = api.linearizable_view().await?;
    let request_id = api.store.with_ids(|ids| ids.request(view.now));
    let context = write_context(&caller, &request_id.to_string(), "test", &name)?;
    let notifier = notifier::find(&view.state, &name).map_err(from_rejection)?;
    let error = send_test(api.store.cluster, notifier)
        .await
        .err()
        .map(|error| error.to_string());
    let result = DeliveryResult {
        finished: None,
        error,
    };
    let outcome = api
        .write(&context, |plan| {
            let stored = notifier::find(plan.state, &name).map_err(from_rejection)?;
            Ok(notification::record_delivery(stored, &result, system_now()))
        })
        .await?;
    match result.error {
        None => Ok(Response::new(outcome.to_done())),
        Some(reason) => Err(Status::failed_precondition(format!(
            "the test of notifier {name} failed: {reason}; repair the receiver, or replace the notifier"
        ))),
    }
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = write_context(&caller, &request.request_id, "rm", &request.r#ref)?;
    let outcome = api
        .write(&context, |plan| {
            notifier::remove(plan.state, &request.r#ref).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

/// Checks the name first, so that a URL in its place does not reach the audit log.
fn write_context(
    caller: &Arc<Caller>,
    request_id: &str,
    verb: &str,
    name: &str,
) -> Result<WriteContext, Status> {
    notifier::check_name(name).map_err(from_rejection)?;
    WriteContext::new(caller, request_id, format!("notify {verb} {name}"))
}
