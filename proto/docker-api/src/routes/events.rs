//! The Docker API's `/events` route: changes of services, nodes, secrets, configs and networks, as one JSON
//! object per line.
//!
//! The route opens a gRPC watch, which delivers each changed object before and after. It reduces both to an
//! `ObjectSummary`, and emits an event if the two differ.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, future};
use serde_json::json;
use shoal_proto::object::node::Node;
use shoal_proto::object::service::Service;
use shoal_proto::wire;
use shoal_proto::wire::watch_event::What;
use tonic::Status;

use super::node::state_name;
use super::service::rollout_state_name;
use crate::clock::now;
use crate::cluster::{Cluster, rpc};
use crate::filters::Filters;
use crate::json::StringMap;
use crate::request::ApiRequest;
use crate::response::{self, ApiResult, JSON, Response};
use crate::time::{to_ms, to_nanos};

const KINDS: [&str; 5] = ["service", "node", "secret", "config", "network"];
/// Filters that name one object of the Engine. They match no cluster event.
const ENGINE_FILTERS: [&str; 5] = ["container", "daemon", "image", "plugin", "volume"];
/// How long a stream with `until` in the past stays open to replay the buffered events.
const REPLAY_TIME: Duration = Duration::from_millis(500);

/// The part of an object that events show.
#[derive(Debug, PartialEq)]
struct ObjectSummary {
    kind: &'static str,
    id: String,
    name: String,
    /// Values whose changes appear as `KEY.old` and `KEY.new`.
    tracked: Vec<(&'static str, String)>,
    /// Changes with the spec, but not with reports and allocations.
    spec_version: u64,
}

/// One event in Docker's terms.
struct Event {
    object: ObjectSummary,
    action: &'static str,
    attributes: StringMap,
    time_ns: u64,
}

pub(super) async fn stream(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let keys = [&KINDS[..], &ENGINE_FILTERS, &["type", "event", "scope", "label"]].concat();
    let filters = Filters::parse(&request.query, &keys)?;
    let (since, until) = (request.query.time_ns("since")?, request.query.time_ns("until")?);
    // Request each object's previous state too. With a time range, start at the oldest retained change.
    let watch = wire::WatchRequest {
        kinds: KINDS.map(str::to_owned).into(),
        before: true,
        oldest: since.is_some() || until.is_some(),
        ..wire::WatchRequest::default()
    };
    let changes = rpc!(cluster, watch, watch)?;
    let period = since.unwrap_or_default()..=until.unwrap_or(u64::MAX);
    let lines = changes.filter_map(move |change| {
        let is_wanted = |event: &Event| period.contains(&event.time_ns) && event.matches(&filters);
        // An error of the watch is passed on, and aborts the response.
        let event = change.and_then(reject_gap).map(to_event);
        let line = event.map(|event| event.filter(is_wanted).map(|event| event.to_line()));
        future::ready(line.transpose())
    });
    Ok(response::stream(JSON, lines.take_until(end_of_stream(until))))
}

/// Fails if the manager has discarded changes that the client was too slow to read. Docker has no event for such a
/// gap, and only a broken stream makes a client list the objects again.
fn reject_gap(change: wire::WatchEvent) -> Result<wire::WatchEvent, Status> {
    match change.what {
        Some(What::Resync(_)) => Err(Status::data_loss(
            "the client has fallen too far behind the events",
        )),
        _ => Ok(change),
    }
}

/// Completes when the stream should close: shortly after `until_ns`, or never without it.
async fn end_of_stream(until_ns: Option<u64>) {
    let Some(until_ns) = until_ns else {
        return future::pending().await;
    };
    let remaining = Duration::from_millis(to_ms(until_ns).saturating_sub(now().as_ms()));
    tokio::time::sleep(remaining + REPLAY_TIME).await;
}

/// Converts a change to an event. Returns `None` for a change that Swarm has no event for.
fn to_event(change: wire::WatchEvent) -> Option<Event> {
    let before = change.before.and_then(|before| summarize(before.what?));
    let after = summarize(change.what?);
    let mut attributes = StringMap::new();
    let (action, object) = match (before, after) {
        (None, Some(created)) => ("create", created),
        (Some(removed), None) => ("remove", removed),
        (Some(before), Some(after)) if before != after => {
            let pairs = before.tracked.iter().zip(&after.tracked);
            for ((key, old), (_, new)) in pairs.filter(|(old, new)| old != new) {
                let values = [("old", old), ("new", new)]
                    .into_iter()
                    .filter(|(_, value)| !value.is_empty());
                attributes.extend(values.map(|(side, value)| (format!("{key}.{side}"), value.clone())));
            }
            ("update", after)
        }
        _ => return None,
    };
    attributes.insert("name".to_owned(), object.name.clone());
    Some(Event {
        object,
        action,
        attributes,
        time_ns: to_nanos(change.at_ms),
    })
}

/// Summarizes the object in a watch message. Returns `None` if the message is not an object, or is a service
/// that has been removed.
fn summarize(message: What) -> Option<ObjectSummary> {
    let version = |meta: Option<wire::Meta>| meta.unwrap_or_default().version;
    let (kind, id, name, tracked, spec_version) = match message {
        What::Service(message) => return summarize_service(Service::try_from(message).ok()?),
        What::Node(message) => {
            let node = Node::try_from(message).ok()?;
            let tracked = vec![
                ("availability", node.plan.availability.to_string()),
                ("desiredrole", node.plan.desired_role.to_string()),
                ("role", node.plan.role.to_string()),
                ("state", state_name(node.status.state).to_owned()),
            ];
            (
                "node",
                node.id.to_string(),
                node.name().into_owned(),
                tracked,
                node.meta.version,
            )
        }
        What::Secret(secret) => ("secret", secret.id, secret.name, Vec::new(), version(secret.meta)),
        What::Config(config) => ("config", config.id, config.name, Vec::new(), version(config.meta)),
        // A network's spec never changes.
        What::Network(network) => ("network", network.id, network.spec?.name, Vec::new(), 0),
        _ => return None,
    };
    Some(ObjectSummary {
        kind,
        id,
        name,
        tracked,
        spec_version,
    })
}

fn summarize_service(service: Service) -> Option<ObjectSummary> {
    if service.removed_at.is_some() {
        return None;
    }
    let replicas = service.settings.mode.scale().map(|count| count.to_string());
    let update_state = service.rollout.as_ref().map(rollout_state_name);
    let written_at = service.docker_write.iter().map(|write| &write.at);
    let changed_at = service
        .settings_changed_at
        .values()
        .chain(written_at)
        .max()
        .map_or(0, |at| at.as_ms());
    Some(ObjectSummary {
        kind: "service",
        id: service.id.to_string(),
        tracked: vec![
            ("replicas", replicas.unwrap_or_default()),
            ("updatestate", update_state.unwrap_or_default().to_owned()),
        ],
        // Both numbers only grow, so the sum changes if either does.
        spec_version: service.last_revision_number + changed_at,
        name: service.name,
    })
}

impl Event {
    fn matches(&self, filters: &Filters) -> bool {
        let object = &self.object;
        // As in Docker, a filter such as `service=web` matches a prefix of the id or the name, of any kind of object.
        let is_named = |prefix: &str| object.id.starts_with(prefix) || object.name.starts_with(prefix);
        filters.allows("type", object.kind)
            && filters.allows("event", self.action)
            && filters.allows("scope", "swarm")
            && filters.allows_labels(&self.attributes)
            && KINDS.iter().all(|kind| filters.matches(kind, is_named))
            && ENGINE_FILTERS.iter().all(|key| filters.values(key).is_empty())
    }

    fn to_line(&self) -> Bytes {
        let event = json!({
            "Type": self.object.kind,
            "Action": self.action,
            "Actor": {"ID": self.object.id, "Attributes": self.attributes},
            "scope": "swarm",
            "time": Duration::from_nanos(self.time_ns).as_secs(),
            "timeNano": self.time_ns,
        });
        format!("{event}\n").into()
    }
}

#[cfg(test)]
mod tests {
    use super::{What, reject_gap, wire};

    #[test]
    fn missed_changes_end_the_stream() {
        let message = |what| wire::WatchEvent {
            what: Some(what),
            ..wire::WatchEvent::default()
        };
        assert!(reject_gap(message(What::Resync(true))).is_err());
        assert!(reject_gap(message(What::Service(wire::Service::default()))).is_ok());
    }
}
