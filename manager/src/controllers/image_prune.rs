//! The controller that makes the nodes delete the images that no stored revision refers to.

use std::time::Duration;

use shoal_core::controllers::image_prune::PruneSchedule;
use shoal_proto::object::node::NodeState;
use shoal_proto::wire::{self, session_down};

use super::ControllerContext;

/// Interval between checks for changes to the set of images to keep.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(ControllerContext { store, dispatcher }: ControllerContext) {
    let mut schedule = PruneSchedule::default();
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let state = store.state();
        let Some(keep) = schedule.check(&state) else {
            continue;
        };
        let keep = keep.iter().cloned().collect();
        let request = session_down::Message::PruneImages(wire::PruneImages { keep });
        for node in state.nodes() {
            if node.status.state == NodeState::Ready {
                // A disconnected node receives the list in a later round.
                dispatcher.sessions.send_command(node.id, request.clone()).ok();
            }
        }
    }
}
