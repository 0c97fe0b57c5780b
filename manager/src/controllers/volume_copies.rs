//! The controller that keeps the marks of volumes on the nodes and their records in step.
//! [`shoal_core::controllers::volume_survey`] decides which nodes to query and what to write.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::controllers::volume_survey::{self, SurveyTrigger};
use shoal_proto::id::NodeId;
use shoal_proto::wire;
use tokio::time::{Instant, sleep, timeout_at};

use super::{ControllerContext, MIN_INTERVAL};
use crate::commit::{Store, WriteContext};
use crate::dispatcher::volumes::{LIST_TIMEOUT, sightings};
use crate::dispatcher::{AgentRequest, Dispatcher};

/// The interval of surveys of a node that failed one, or has a copy in doubt.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A survey takes a round to write marks, one to record them, and one to find no change.
const ROUNDS_MAX: usize = 6;

pub(super) async fn run(ControllerContext { store, dispatcher }: ControllerContext) {
    let mut applied = store.machine.applied();
    let (mut surveyed, mut failed) = (SurveyTrigger::default(), BTreeSet::new());
    let mut retry_at = Instant::now();
    loop {
        let state = store.state();
        if retry_at <= Instant::now() {
            surveyed.forget(&std::mem::take(&mut failed));
            surveyed.forget(&SurveyTrigger::nodes_in_doubt(&state));
            retry_at = Instant::now() + RETRY_INTERVAL;
        }
        let current = SurveyTrigger::new(&state);
        drop(state);
        failed.extend(survey(&store, &dispatcher, current.nodes_since(&surveyed)).await);
        surveyed = current;
        sleep(MIN_INTERVAL).await;
        timeout_at(retry_at, applied.changed()).await.ok();
    }
}

/// Surveys `nodes` until their marks and records agree. Returns the nodes whose reports could not be recorded, or
/// whose marks could not be written.
pub(crate) async fn survey(
    store: &Store,
    dispatcher: &Dispatcher,
    mut nodes: BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut failed = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        if nodes.is_empty() {
            break;
        }
        let (before, query) = (store.state(), wire::LookAtVolumes::default());
        let reports = dispatcher
            .list_volumes(&before, |node| nodes.contains(&node.id), query, LIST_TIMEOUT)
            .await;
        let mut seen = sightings(&reports);
        failed.extend(nodes.extract_if(.., |node| !seen.contains_key(node)));
        let mut marks = Vec::new();
        let context = WriteContext::for_leader(store, "volume survey".to_owned());
        let written = store
            .write(&context, None, &mut |plan| {
                // A report is outdated if a record of its node has changed since the query.
                for volume in plan
                    .state
                    .volumes_since(&before)
                    .flat_map(|(old, new)| [old, new])
                    .flatten()
                {
                    seen.remove(&volume.node);
                }
                let survey = volume_survey::survey(plan, &seen);
                marks = survey.marks;
                Ok(survey.transaction)
            })
            .await;
        let log = |status: &tonic::Status| {
            tracing::warn!(error = status.message(), "cannot record the copies of volumes")
        };
        let Ok(outcome) = written.inspect_err(log) else {
            break;
        };
        if outcome.written.is_empty() {
            nodes.retain(|node| !seen.contains_key(node) || marks.iter().any(|(marked, ..)| marked == node));
        }
        let mut requests = Vec::new();
        for (node, name, mark) in marks {
            let request = AgentRequest::MarkVolume(wire::MarkVolumeOnNode {
                name,
                mark: mark.to_string(),
            });
            requests.push(async move {
                (
                    node,
                    dispatcher.request_with_timeout(node, request, LIST_TIMEOUT).await,
                )
            });
        }
        for (node, result) in join_all(requests).await {
            if let Err(error) = result {
                tracing::warn!(%node, error = error.to_string(), "cannot mark a volume; retrying");
                failed.extend(nodes.take(&node));
            }
        }
    }
    &failed | &nodes
}
