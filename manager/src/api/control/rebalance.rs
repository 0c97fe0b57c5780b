//! Handles `Rebalance`: finds the tasks that the scheduler would place on other nodes given the current
//! state, and marks them to be moved.

use shoal_core::controllers::rebalance::{self, TaskMove};
use shoal_core::explain::ExplainContext;
use shoal_core::simulate::{SlotResult, TaskOutcome};
use shoal_core::state::State;
use shoal_proto::wire;
use tonic::{Request, Response};

use super::simulate;
use crate::api::Api;
use crate::api::write::split_request;
use crate::commit::WriteContext;
use crate::rpc::RpcResult;

/// Plans the moves by simulating the scheduler. A dry run returns them. Otherwise commits them, and returns
/// all moves that are in progress.
pub(super) async fn rebalance(
    api: &Api,
    request: Request<wire::RebalanceRequest>,
) -> RpcResult<wire::Rebalanced> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, "rebalance".to_owned())?;
    let view = api.linearizable_view().await?;
    let now = api.store.leader.now();
    let planned =
        simulate::run_blocking(api, &view.state, move |state| rebalance::rebalance(state, now)).await?;
    if request.dry_run {
        let response = to_response(&view.state, &planned.moves, planned.truncated, view.index());
        return Ok(view.respond(response));
    }
    let outcome = api
        .write(&context, |plan| {
            Ok(rebalance::request_moves(plan.state, &planned.moves))
        })
        .await?;
    let in_progress = rebalance::moves_in_progress(&outcome.state);
    let response = to_response(&outcome.state, &in_progress, planned.truncated, outcome.index);
    Ok(Response::new(response))
}

/// Builds the response. `truncated` is true if more tasks could move than `moves` lists.
fn to_response(state: &State, moves: &[TaskMove], truncated: bool, index: u64) -> wire::Rebalanced {
    let context = ExplainContext::new(state, state.newest_time());
    let tasks = moves
        .iter()
        .filter_map(|task_move| Some((state.task(task_move.task)?, task_move)));
    let mut tasks: Vec<TaskOutcome> = tasks
        .map(|(task, task_move)| TaskOutcome {
            name: context.task_name(task),
            task: task_move.task,
            from: Some(task_move.from),
            result: SlotResult::Moved(task_move.to),
        })
        .collect();
    tasks.sort_by(|a, b| (&a.name, a.task).cmp(&(&b.name, b.task)));
    wire::Rebalanced {
        tasks: tasks
            .into_iter()
            .map(|outcome| simulate::outcome_to_wire(state, outcome))
            .collect(),
        index,
        more: truncated,
    }
}
