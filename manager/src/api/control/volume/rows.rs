//! Merges the volumes that nodes report with the cluster's volume records, into one row per volume and node.
//! Performs no I/O.
//!
//! In a row, `known` is the cluster's record and `seen` is the node's report. Either may be absent.
//! `answered` is true if the node responded, and `hostname` is empty if the node was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use shoal_core::ops::volume_move;
use shoal_core::scheduler::data::TaskData;
use shoal_core::state::predicates::{host_path_owner, origin_names};
use shoal_core::state::{State, fold_name};
use shoal_proto::id::{NodeId, is_partial_id};
use shoal_proto::object::data::DataMount;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{FoundCopy, Volume, host_path_in, host_path_name};
use shoal_proto::spec::container::Mount;
use shoal_proto::suggest::suggest_names;
use shoal_proto::wire;
use tonic::Status;

use crate::api::filters::Filters;
use crate::dispatcher::volumes::{NodeVolumes, VolumeListing};
use crate::names::task_name;

/// Returns the volumes that a node reported, which are none if it did not respond.
pub(crate) fn reported(result: &VolumeListing) -> &[wire::VolumeSeen] {
    result
        .as_ref()
        .map(|report| report.volumes.as_slice())
        .unwrap_or_default()
}

/// Returns why a node's list of volumes is missing or incomplete.
pub(crate) fn gap(result: &VolumeListing) -> Option<String> {
    match result {
        Ok(report) if report.silent_plugins.is_empty() => None,
        Ok(report) => Some(format!(
            "volume plugin {} does not respond",
            report.silent_plugins.join(", ")
        )),
        Err(error) => Some(error.to_string()),
    }
}

/// Returns all volumes, sorted by name and then by hostname.
pub(crate) fn rows(state: &State, node_volumes: NodeVolumes) -> Vec<wire::VolumeRow> {
    let mut rows = BTreeMap::<(String, NodeId), wire::VolumeRow>::new();
    for volume in state.volumes() {
        let row = wire::VolumeRow {
            answered: node_volumes.get(&volume.node).is_some_and(Result::is_ok),
            known: Some(volume.as_ref().into()),
            service_name: service_names(state, volume).join(","),
            ..empty_row(state, &volume.name, volume.node)
        };
        rows.insert((volume.name.clone(), volume.node), row);
    }
    for (node, reported) in node_volumes {
        for reported in reported.unwrap_or_default().volumes {
            let key = (reported.name.clone(), node);
            let entry = rows
                .entry(key)
                .or_insert_with(|| empty_row(state, &reported.name, node));
            entry.answered = true;
            if let Some(stack) = reported.labels.get(NAMESPACE_LABEL) {
                entry.stack_name.clone_from(stack);
            }
            if entry.known.is_none() {
                let service = service_with_anonymous(state, &reported.name, node);
                service.unwrap_or_default().clone_into(&mut entry.service_name);
            }
            entry.is_stale = entry.known.is_none() && is_left_behind(state, &reported, node);
            entry.seen = Some(reported);
        }
    }
    let mut rows: Vec<wire::VolumeRow> = rows.into_values().collect();
    rows.sort_by(|a, b| (&a.name, &a.hostname).cmp(&(&b.name, &b.hostname)));
    rows
}

/// Returns the service whose task mounts a volume without a record as an anonymous one.
fn service_with_anonymous<'s>(state: &'s State, name: &str, node: NodeId) -> Option<&'s str> {
    let is_it = |mount: &DataMount| mount.source == name && mount.storage.is_anonymous_volume();
    let mut tasks = state
        .tasks_on_node(node)
        .filter(|task| !task.status.state.is_terminal());
    let task = tasks.find(|task| task.status.mounts.iter().any(is_it))?;
    Some(&state.service(task.plan.service)?.name)
}

/// Returns the owning service of a volume, or all services that a host path ties to its node. A volume that is older
/// than its services, because it was filled or restored for them, has no owner and lists them all too.
fn service_names<'s>(state: &'s State, volume: &'s Volume) -> Vec<&'s str> {
    // The record of an anonymous volume or a host path passes to the next service of the same name and stack.
    let owner = match &volume.origin {
        Some(origin) => state
            .service_named(&origin.service)
            .filter(|service| origin_names(state, service).0 == origin.stack),
        None => state.service(volume.service),
    };
    let owner = owner
        .map(AsRef::as_ref)
        .filter(|it: &&Service| it.removed_at.is_none());
    let mut services: Vec<&Service> = Vec::new();
    if volume.host_path().is_some() || (owner.is_none() && !volume.is_spare()) {
        services.extend(volume_move::services(state, volume).map(|(service, _)| service));
    }
    if services.is_empty() {
        services.extend(owner);
    }
    let mut names: Vec<_> = services
        .into_iter()
        .map(|service| service.name.as_str())
        .collect();
    names.sort_unstable();
    names
}

/// Returns the stack of an anonymous volume or a host path, which may have no label.
fn stack_of<'s>(state: &'s State, name: &str) -> Option<&'s str> {
    let mut records = state.volumes_named(name);
    records.find_map(|volume| Some(volume.origin.as_ref()?.stack.as_str()))
}

/// Returns whether a move or a choice has replaced a copy that has no record.
fn is_left_behind(state: &State, reported: &wire::VolumeSeen, node: NodeId) -> bool {
    let mark = FoundCopy::from_text(reported.mark.as_deref()).mark();
    mark.is_some_and(|mark| {
        let is_later = |volume: &Arc<Volume>| {
            let identity = volume.identity();
            volume.node != node
                && identity.lineage == mark.identity.lineage
                && identity.since > mark.identity.since
        };
        mark.is_superseded || state.volumes_named(&reported.name).any(is_later)
    })
}

fn empty_row(state: &State, name: &str, node: NodeId) -> wire::VolumeRow {
    let hostname = state.node(node).map(|node| node.name().into_owned());
    wire::VolumeRow {
        name: name.to_owned(),
        node_id: node.to_string(),
        hostname: hostname.unwrap_or_default(),
        stack_name: stack_of(state, name).unwrap_or_default().to_owned(),
        ..wire::VolumeRow::default()
    }
}

pub(crate) fn matches_filters(filters: &Filters, row: &wire::VolumeRow) -> bool {
    let reported = row.seen.as_ref();
    let labels = reported
        .map(|reported| reported.labels.clone())
        .unwrap_or_default();
    let default_driver = host_path_in(&row.name).map_or("local", |_| "");
    let driver = reported.map_or(default_driver, |reported| reported.driver.as_str());
    let is_node =
        |node: &str| fold_name(node) == fold_name(&row.hostname) || is_partial_id(&row.node_id, node);
    filters.matches_name("name", &row.name)
        && filters.matches("node", is_node)
        && filters.matches("service", |service| {
            row.service_name.split(',').any(|name| name == service)
        })
        && filters.matches("stack", |stack| stack == row.stack_name)
        && filters.matches("driver", |value| value == driver)
        && filters.matches_labels("label", &labels)
}

/// Selects the single row with the given name. A non-empty `node` chooses among nodes that have a volume of
/// that name.
pub(crate) fn select_one(
    rows: Vec<wire::VolumeRow>,
    unresponsive: &[wire::SilentNode],
    name: &str,
    node: &str,
) -> Result<wire::VolumeRow, Status> {
    let node_filter = (!node.is_empty()).then(|| format!("node={node}"));
    let filters: Vec<String> = node_filter.into_iter().collect();
    let filters = Filters::parse(&filters, &["node"])?;
    let names: BTreeSet<String> = rows.iter().map(|row| row.name.clone()).collect();
    let mut matching: Vec<wire::VolumeRow> = rows
        .into_iter()
        .filter(|row| row.name == name && matches_filters(&filters, row))
        .collect();
    match (matching.pop(), matching.is_empty()) {
        (Some(row), true) => Ok(row),
        (Some(last), false) => {
            let nodes = matching.iter().chain([&last]).map(|row| {
                if row.hostname.is_empty() {
                    format!("{} (removed)", row.node_id)
                } else if row
                    .known
                    .as_ref()
                    .and_then(|known| known.copy.as_ref())
                    .is_some_and(|copy| copy.spare)
                {
                    format!("{} (spare)", row.hostname)
                } else if !row.service_name.is_empty() {
                    format!("{} (used by {})", row.hostname, row.service_name)
                } else {
                    row.hostname.clone()
                }
            });
            let nodes = nodes.collect::<Vec<_>>().join(", ");
            let text = format!(
                "volume {name} exists on several nodes, each with its own data: {nodes}; select one \
                 with --node"
            );
            Err(Status::invalid_argument(text))
        }
        (None, _) => {
            let suggestion = suggest_names(name, &names);
            let mut text =
                format!("volume {name:?} not found: list volumes with `shoal volume ls`{suggestion}");
            for node in unresponsive {
                text.push_str(&format!(
                    "; node {} could not be queried: {}",
                    node.hostname, node.why
                ));
            }
            Err(Status::not_found(text))
        }
    }
}

/// Returns the name of the first task that has not ended, and uses the volume or host path on `node`.
pub(crate) fn mounting_task(state: &State, name: &str, node: NodeId) -> Option<String> {
    let record = state.volumes_named(name).find(|volume| volume.node == node);
    let mounts = |task: &&Arc<Task>| {
        let Some((data, service)) = TaskData::of(state, task).zip(state.service(task.plan.service)) else {
            return false;
        };
        let is_named = |mount: &Mount| match mount.host_path() {
            Some(path) => host_path_name(host_path_owner(state, service), Path::new(path)) == name,
            None => mount.volume() == Some(name),
        };
        !task.status.state.is_terminal()
            && (data.template.container.mounts.iter().any(is_named)
                || task.status.mounts.iter().any(|mount| mount.source == name)
                || record.is_some_and(|record| data.uses(record)))
    };
    let task = state.tasks_on_node(node).find(mounts)?;
    Some(task_name(state, task))
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::VolumeId;
    use shoal_proto::object::volume::{CopyIdentity, CopyMark};
    use shoal_proto::time::Timestamp;

    use super::*;

    #[test]
    fn a_superseded_copy_without_a_record_is_stale() {
        let since = Timestamp::from_ms(1);
        let (id, node) = (VolumeId::new(since, 1), NodeId::new(since, 2));
        for is_superseded in [false, true] {
            let identity = CopyIdentity {
                lineage: id,
                data: id,
                since,
            };
            let volume = wire::VolumeSeen {
                mark: Some(
                    CopyMark {
                        identity,
                        is_superseded,
                    }
                    .to_string(),
                ),
                ..wire::VolumeSeen::default()
            };
            let report = wire::VolumeReport {
                volumes: vec![volume],
                ..wire::VolumeReport::default()
            };
            let rows = rows(&State::default(), [(node, Ok(report))].into());
            assert_eq!(rows[0].is_stale, is_superseded);
        }
    }
}
