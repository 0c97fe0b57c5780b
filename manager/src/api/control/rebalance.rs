//! Handles `Rebalance`: finds the tasks that the scheduler would place on other nodes given the current
//! state, and marks them to be moved.

use shoal_core::scheduler::rebalance::{self, Move};
use shoal_core::simulate::{End, Fate};
use shoal_core::state::State;
use shoal_core::why::Look;
use shoal_proto::wire;
use tonic::{Request, Response};

use super::{Answer, simulate};
use crate::api::Api;
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};

pub(super) async fn rebalance(
    api: &Api,
    request: Request<wire::RebalanceRequest>,
) -> Answer<wire::Rebalanced> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, "rebalance".to_owned())?;
    let view = api.view(Freshness::Linearizable).await?;
    let now = api.inner.leader.now();
    let planned = simulate::played(api, &view.state, move |state| rebalance::rebalance(state, now)).await?;
    if asked.dry_run {
        let moves = (&planned.moves[..], planned.more);
        return Ok(view.answer(answer(&view.state, moves, view.index())));
    }
    let outcome = api
        .write(&intent, |plan| Ok(rebalance::ordered(plan.state, &planned.moves)))
        .await?;
    let under_way = rebalance::under_way(&outcome.state);
    let moves = (&under_way[..], planned.more);
    Ok(Response::new(answer(&outcome.state, moves, outcome.index)))
}

fn answer(state: &State, (moves, more): (&[Move], bool), index: u64) -> wire::Rebalanced {
    let look = Look::at(state, state.newest_time());
    let tasks = moves.iter().filter_map(|one| state.task(one.task).zip(Some(one)));
    let mut tasks: Vec<Fate> = tasks
        .map(|(task, one)| Fate {
            name: look.task_name(task),
            task: one.task,
            from: Some(one.from),
            end: End::Moves(one.to),
        })
        .collect();
    tasks.sort_by(|a, b| (&a.name, a.task).cmp(&(&b.name, b.task)));
    wire::Rebalanced {
        tasks: tasks
            .into_iter()
            .map(|fate| simulate::fate(state, fate))
            .collect(),
        index,
        more,
    }
}
