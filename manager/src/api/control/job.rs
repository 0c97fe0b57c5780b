//! The handler that runs, suspends and resumes a scheduled job.

use shoal_core::ops::service::scheduled;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response};

use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::clock::system_now;
use crate::commit::WriteContext;
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

pub(super) async fn steer(api: &Api, request: Request<wire::SteerJobRequest>) -> RpcResult<wire::JobSteered> {
    let (caller, request) = split_request(request)?;
    let action = wire::JobAction::try_from(request.action).map_err(|_unknown| {
        let reason = format!("value {} is not supported by this version", request.action);
        InvalidField::new("action", reason)
    })?;
    let verb = match action {
        wire::JobAction::Run => "run",
        wire::JobAction::Replace => "run --replace",
        wire::JobAction::Suspend => "suspend",
        wire::JobAction::Resume => "resume",
    };
    let reference = &request.r#ref;
    let context = WriteContext::new(&caller, &request.request_id, format!("job {verb} {reference}"))?;
    api.authorize_service(&context, reference)?;
    let writer = context.writer();
    let outcome = api
        .write(&context, |plan| {
            let id = refs::service(plan.state, reference)?.id;
            let planned = scheduled::steer(&plan.revise_as(&writer), id, action.into(), system_now());
            Ok(planned.map_err(from_rejection)?.transaction)
        })
        .await?;
    // A retried request is not planned again, so the number comes from the state.
    let job = refs::service(&outcome.state, reference)?;
    let manual = job
        .runs
        .iter()
        .flat_map(|runs| &runs.history)
        .rfind(|run| run.instants == 0);
    Ok(Response::new(wire::JobSteered {
        index: outcome.index,
        run: manual.and_then(|run| run.number).unwrap_or_default(),
    }))
}
