//! Tests for `Seen`, the leader's in-memory record of agent sessions, acknowledged log indexes and task
//! progress.
//!
//! A session is opened with its epoch, which numbers the node's sessions. A heartbeat carries the log index
//! that the agent has applied.

use shoal_proto::object::task::TaskState;

use super::{EngineHealth, Seen, SeenError, SessionState, TaskProgress};
use crate::fixture::Fixture;

#[test]
fn new_session_invalidates_the_old_one() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut seen = Seen::new(fixture.now);
    let (first, second) = (fixture.ids.session(fixture.now), fixture.ids.session(fixture.now));
    // The first session has epoch 1 and acknowledges index 7. The second has epoch 2.
    seen.session_opened(node, first, 1, fixture.now);
    seen.heartbeat(node, first, 7, fixture.now).unwrap();
    seen.session_opened(node, second, 2, fixture.now);
    let stale = Err(SeenError::Stale { node, session: first });
    assert_eq!(seen.heartbeat(node, first, 9, fixture.now), stale);
    assert_eq!(
        seen.set_engine_health(node, first, EngineHealth::Unresponsive, fixture.now),
        stale
    );
    seen.session_closed(node, first);
    let entry = seen.node(node).unwrap();
    assert_eq!(
        (entry.connection, entry.applied_index, entry.epoch),
        (SessionState::Open, 7, 2)
    );
}

#[test]
fn progress_keeps_its_start_time_until_a_replicated_state() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let mut seen = Seen::new(fixture.now);
    let session = fixture.ids.session(fixture.now);
    seen.session_opened(node, session, 1, fixture.now);
    let began = fixture.now;
    let mut report = |state, message: &str, since| {
        seen.set_progress(
            task,
            session,
            TaskProgress {
                node,
                state,
                message: message.to_owned(),
                since,
                changed_at: since,
            },
        )
        .unwrap();
        seen.progress(task).cloned()
    };
    report(TaskState::Preparing, "pulling", began);
    let later = report(TaskState::Preparing, "pulling 50%", began + 10).unwrap();
    assert_eq!((later.since, later.message.as_str()), (began, "pulling 50%"));
    // `Ready` is stored in the replicated state, so it clears the in-memory entry.
    assert_eq!(report(TaskState::Ready, "prepared", began + 20), None);
}

#[test]
fn lagging_includes_unconnected_nodes() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let mut seen = Seen::new(fixture.now);
    // The first node has applied index 5 and the second index 4. The third never connects.
    for (node, applied) in nodes.into_iter().zip([5, 4]) {
        let session = fixture.ids.session(fixture.now);
        seen.session_opened(node, session, 1, fixture.now);
        seen.heartbeat(node, session, applied, fixture.now).unwrap();
    }
    assert_eq!(seen.lagging(nodes, 5).collect::<Vec<_>>(), nodes[1..]);
}

#[test]
fn prunes_the_progress_of_terminal_tasks() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let mut seen = Seen::new(fixture.now);
    let session = fixture.ids.session(fixture.now);
    seen.session_opened(node, session, 1, fixture.now);
    let since = fixture.now;
    let progress = TaskProgress {
        node,
        state: TaskState::Preparing,
        message: String::new(),
        since,
        changed_at: since,
    };
    seen.set_progress(task, session, progress).unwrap();
    fixture.report(task, node, TaskState::Failed, 1);
    seen.prune(&fixture.state);
    assert!(seen.progress(task).is_none() && seen.node(node).is_some());
}
