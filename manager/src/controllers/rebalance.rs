//! The controller that spreads crowded replicas over the nodes that have returned or joined.

use std::time::Duration;

use shoal_core::controllers::rebalance::automatic::AutoRebalancer;
use shoal_core::controllers::rebalance::request_moves;

use super::{ControllerContext, commit};

/// A check reads every task. This interval is also the least time between two moves.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(ControllerContext { store, .. }: ControllerContext) {
    let mut rebalancer = AutoRebalancer::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (state, now) = (store.state(), store.leader.now());
        let check = tokio::task::spawn_blocking(move || (rebalancer.next_move(&state, now), rebalancer));
        let task_move;
        (task_move, rebalancer) = check.await.unwrap_or_default();
        if let Some(task_move) = task_move {
            commit(&store, "spread crowded replicas", |state| {
                request_moves(state, &[task_move])
            })
            .await;
        }
    }
}
