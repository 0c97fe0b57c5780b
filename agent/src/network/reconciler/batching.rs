//! Decides which changes of the view may wait for a later pass. Each pass recomputes the desired state and starts `nft`,
//! on every node. Without batching, the work for a burst of joins or starts would grow with its square.

use std::time::Duration;

use shoal_proto::id::TaskId;

use crate::network::model::view::{Endpoint, EndpointState, View};

/// The longest delay. It must stay well below `handle::SETUP_TIMEOUT`.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The delay, per peer, of a pass that only adds or updates remote peers.
const DELAY_PER_PEER: Duration = Duration::from_millis(1);
/// The number of a service's tasks that are not ready, from which its starts count as a burst.
const BURST_TASKS: usize = 10;

/// Returns the minimum time between the passes for two views. It is zero unless the only changes are new or updated
/// remote peers, or tasks that become ready in a burst.
pub(super) fn batch_delay(before: &View, after: &View) -> Duration {
    let mut change = before.diff(after);
    let peers = std::mem::take(&mut change.peers.changed);
    let endpoints = std::mem::take(&mut change.endpoints.changed);
    let can_wait = change.is_empty()
        && !peers.contains_key(&after.node)
        && endpoints
            .iter()
            .all(|(task, endpoint)| is_part_of_burst(before, after, *task, endpoint));
    match (can_wait, endpoints.is_empty(), peers.is_empty()) {
        (false, ..) | (_, true, true) => Duration::ZERO,
        (_, true, false) => (DELAY_PER_PEER * after.peers.len() as u32).min(DELAY_MAX),
        (_, false, _) => DELAY_MAX,
    }
}

/// Returns whether a task has only become ready or got its names, in a service that serves already and has many more
/// tasks to start. The first and the last tasks of a service therefore get their connections at once.
fn is_part_of_burst(before: &View, after: &View, task: TaskId, endpoint: &Endpoint) -> bool {
    let has_only_started = before.endpoints.get(&task).is_some_and(|earlier| {
        let started = Endpoint {
            state: endpoint.state,
            names: endpoint.names.clone(),
            ..earlier.clone()
        };
        earlier.state == EndpointState::NotReady && started == *endpoint
    });
    let has_siblings = |view: &View, state, count: usize| {
        let siblings = view.endpoints.values().filter(|other| {
            (other.service, other.is_preview, other.state) == (endpoint.service, endpoint.is_preview, state)
        });
        siblings.take(count).count() == count
    };
    has_only_started
        && has_siblings(before, EndpointState::Ready, 1)
        && has_siblings(after, EndpointState::NotReady, BURST_TASKS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::testing::{put_task, view};

    /// Returns a view with a service of 20 tasks, of which the first `ready` are ready.
    fn starting(ready: u8) -> View {
        let mut cluster = view(2, 1);
        for task in 1..=20 {
            let state = [EndpointState::NotReady, EndpointState::Ready][usize::from(task <= ready)];
            put_task(&mut cluster, (task, 1, 1, 2), state);
        }
        cluster
    }

    #[test]
    fn new_or_updated_remote_peers_wait() {
        let delay = |after| batch_delay(&view(2, 0), &after).as_millis();
        assert_eq!(delay(view(5, 0)), 5);
        assert_eq!(delay(view(1, 0)), 0, "a peer was removed");
        assert_eq!(delay(view(5, 1)), 0, "a network was added");
    }

    #[test]
    fn tasks_wait_only_in_the_middle_of_a_burst() {
        let waits = |before, after| !batch_delay(&starting(before), &starting(after)).is_zero();
        assert!(waits(1, 5));
        assert!(!waits(0, 1), "the service does not serve yet");
        assert!(!waits(5, 11), "few tasks are left");
        assert!(!waits(5, 4), "a task must get no more connections");

        let mut grown = starting(2);
        put_task(&mut grown, (21, 1, 1, 2), EndpointState::NotReady);
        assert!(
            batch_delay(&starting(1), &grown).is_zero(),
            "a new task needs its routes"
        );
    }
}
