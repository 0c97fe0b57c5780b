//! Handles `ReadAccessLog` (`shoal ingress logs`): has the agent of each ingress node search its proxy's access log, and
//! merges the newest requests.
//!
//! A request may be read by the operators who may read the logs of its service. Only an admin reads the requests that
//! matched no route, or whose service no longer exists.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use shoal_core::state::predicates::has_older_agent;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::level;
use shoal_proto::object::node::Node;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::redact::Redactor;
use crate::api::write::split_request;
use crate::dispatcher::{AgentError, AgentRequest, AgentResponse};
use crate::names::{node_name, task_name};
use crate::rpc::RpcResult;

const ACTION: &str = "ingress logs";
const ENTRIES_MAX: u32 = 1_000;
/// Maximum number of hosts and statuses in one request.
const FILTERS_MAX: usize = 100;
/// Bounds the memory of the responses that wait to be merged.
const CONCURRENT_NODES_MAX: usize = 32;
/// Longer than an agent searches.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
const LOG_IS_OFF: &str =
    "the access log is off: an admin can turn it on with `shoal ingress update --access-log on`";

pub(super) async fn read(
    api: &Api,
    request: Request<wire::ReadAccessLogRequest>,
) -> RpcResult<wire::AccessLog> {
    let _permit = api.limits.log_readers.try_acquire()?;
    let redactor = Redactor::for_request(&request)?;
    let (caller, query) = split_request(request)?;
    validate(&query)?;
    let state = api.linearizable_view().await?.state;
    // Deny another stack's host, so that the empty result is not taken for a lack of traffic.
    api.authorize(&state, &caller, ACTION, |permissions| {
        query.hosts.iter().try_for_each(|host| {
            let services = state.services_of_host(host);
            let checks = services.map(|service| permissions.check_managed(&ObjectKey::Service(service.id)));
            checks.reduce(Result::or).unwrap_or(Ok(()))
        })
    })?;
    let object = match query.hosts.is_empty() {
        true => "access log".to_owned(),
        false => format!("access log of {}", query.hosts.join(", ")),
    };
    api.auditor.record_access(&caller, ACTION, &object).await;
    let readable = caller.restricted().map(|_| readable_services(&state, &redactor));
    let mut log = search_nodes(api, &state, query, readable).await?;
    if !state.ingress_settings().proxy.access_log {
        if log.entries.is_empty() {
            return Err(Status::failed_precondition(LOG_IS_OFF));
        }
        log.warnings.push(LOG_IS_OFF.to_owned());
    }
    for entry in &mut log.entries {
        let task = entry.task_id.parse::<TaskId>().ok().and_then(|id| state.task(id));
        entry.task_name = task.map(|task| task_name(&state, task)).unwrap_or_default();
    }
    Ok(Response::new(log))
}

fn validate(query: &wire::ReadAccessLogRequest) -> Result<(), Status> {
    let filters = query.hosts.len() + query.statuses.len();
    let problem = if !(1..=ENTRIES_MAX).contains(&query.limit) {
        format!("--tail must be from 1 to {ENTRIES_MAX}: read older requests with --until")
    } else if filters > FILTERS_MAX {
        format!("too many hostnames and statuses ({filters}): the limit is {FILTERS_MAX}")
    } else if query.until_ns.is_some_and(|until_ns| until_ns < query.since_ns) {
        "--until is earlier than --since: swap them".to_owned()
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

/// Returns the ids of the services whose logs the caller may read.
fn readable_services(state: &State, redactor: &Redactor) -> BTreeSet<String> {
    let ids = state.services().map(|service| service.id);
    let readable = ids.filter(|id| !redactor.hides(state, &ObjectKey::Service(*id)));
    readable.map(|id| id.to_string()).collect()
}

/// Merges the results of all ingress nodes. Fails only if none of them responds.
async fn search_nodes(
    api: &Api,
    state: &State,
    query: wire::ReadAccessLogRequest,
    readable: Option<BTreeSet<String>>,
) -> Result<wire::AccessLog, Status> {
    let limit = query.limit as usize;
    let search = wire::SearchAccessLog {
        query: Some(query),
        is_restricted: readable.is_some(),
        service_ids: readable.iter().flatten().cloned().collect(),
    };
    let searches: Vec<_> = state
        .ingress_nodes()
        .filter(|node| node.plan.keys.agent.is_some())
        .map(|node| search_node(api, node, &search))
        .collect();
    let node_count = searches.len();
    let mut responses = futures::stream::iter(searches).buffer_unordered(CONCURRENT_NODES_MAX);
    let mut log = wire::AccessLog::default();
    while let Some((node, response)) = responses.next().await {
        let name = node_name(state, node);
        match response {
            Ok(mut found) => {
                // The agent applies this filter too, but only so that other requests do not use up the limit.
                found.entries.retain(|entry| {
                    readable
                        .as_ref()
                        .is_none_or(|ids| ids.contains(&entry.service_id))
                });
                merge(&mut log, found, &name, limit);
            }
            Err(error) => log
                .warnings
                .push(format!("cannot read the access log of node {name}: {error}")),
        }
    }
    log.warnings.sort();
    if log.warnings.len() == node_count {
        let no_nodes = "no node runs the ingress proxy: see `shoal ingress status`";
        return Err(Status::failed_precondition(
            log.warnings.first().map_or(no_nodes, String::as_str),
        ));
    }
    Ok(finish(log, limit))
}

async fn search_node(
    api: &Api,
    node: &Node,
    search: &wire::SearchAccessLog,
) -> (NodeId, Result<wire::AccessLogFound, AgentError>) {
    // An older agent would not respond at all.
    if has_older_agent(node) {
        let problem = format!("its agent is too old: upgrade it to {}", level::VERSION);
        return (node.id, Err(AgentError::Failed(problem)));
    }
    let request = AgentRequest::SearchAccessLog(search.clone());
    let found = match api
        .dispatcher
        .request_with_timeout(node.id, request, NODE_TIMEOUT)
        .await
    {
        Ok(Some(AgentResponse::AccessLog(found))) => Ok(found),
        Ok(_) => Err(AgentError::UnexpectedResponse),
        Err(error) => Err(error),
    };
    (node.id, found)
}

/// Adds a node's entries, and keeps the newest `limit`, newest first.
fn merge(log: &mut wire::AccessLog, found: wire::AccessLogFound, node: &str, limit: usize) {
    log.stopped_at_ns = log.stopped_at_ns.max(found.stopped_at_ns);
    log.entries
        .extend(found.entries.into_iter().map(|entry| wire::AccessLogEntry {
            node_name: node.to_owned(),
            ..entry
        }));
    log.entries.sort_by_key(|entry| Reverse(entry.at_ns));
    log.entries.truncate(limit);
}

/// Keeps the period that all nodes have searched, so that the result has no gap, and puts the oldest entry first.
fn finish(mut log: wire::AccessLog, limit: usize) -> wire::AccessLog {
    let stopped_at_ns = log.stopped_at_ns;
    log.entries.retain(|entry| entry.at_ns >= stopped_at_ns);
    if log.entries.len() == limit {
        log.stopped_at_ns = 0;
    }
    log.entries.reverse();
    log
}

#[cfg(test)]
mod tests {
    use shoal_proto::wire;

    use super::{finish, merge};

    /// Merges two nodes, of which h2 has stopped its search at time 4.
    fn merged(limit: usize) -> (Vec<String>, u64) {
        let entry = |at_ns| wire::AccessLogEntry {
            at_ns,
            ..Default::default()
        };
        let mut log = wire::AccessLog::default();
        for (node, times, stopped_at_ns) in [("h1", [6, 1], 0), ("h2", [7, 5], 4)] {
            let found = wire::AccessLogFound {
                request: 0,
                entries: times.map(entry).into(),
                stopped_at_ns,
            };
            merge(&mut log, found, node, limit);
        }
        let log = finish(log, limit);
        let entries = log
            .entries
            .iter()
            .map(|entry| format!("{} {}", entry.at_ns, entry.node_name));
        (entries.collect(), log.stopped_at_ns)
    }

    #[test]
    fn result_has_no_gap_and_reports_an_early_stop_only_if_it_is_short() {
        let (entries, stopped_at_ns) = merged(10);
        assert_eq!(
            (entries.join(", ").as_str(), stopped_at_ns),
            ("5 h2, 6 h1, 7 h2", 4)
        );
        let (entries, stopped_at_ns) = merged(2);
        assert_eq!((entries.join(", ").as_str(), stopped_at_ns), ("6 h1, 7 h2", 0));
    }
}
