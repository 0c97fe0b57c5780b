//! The task listing commands: `service ps`, `node ps` and `stack ps`.
//!
//! Tasks are grouped by slot. A slot is one replica of a service, which successive tasks fill.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use clap::Args;
use serde_json::{Value, json};
use shoal_client::api::{ClusterClient, TaskRow};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::task::error_text;
use shoal_client::view::{ListItem, ports, time_ago};
use shoal_proto::id::ServiceId;
use shoal_proto::object::convergence::ObservedTask as _;
use shoal_proto::object::reason::short_id;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::ListArgs;
use shoal_text::words::{count_of, natural_cmp, short_digests, truncate};

/// Help text that lists the `--filter` keys for tasks.
pub(crate) const FILTERS_HELP: &str =
    "Filters: id, name, service, node, stack, desired-state, label, up-to-date=true|false";
const HEADERS: [&str; 8] = [
    "ID",
    "NAME",
    "IMAGE",
    "NODE",
    "DESIRED STATE",
    "CURRENT STATE",
    "ERROR",
    "PORTS",
];
const OPTIONAL: [&str; 4] = ["ID", "PORTS", "DESIRED STATE", "IMAGE"];
const NAME_COLUMN: usize = 1;
const ERROR_COLUMN: usize = 6;
/// Length at which the `ERROR` column is truncated.
const ERROR_CHARACTERS_MAX: usize = 60;
/// The same limit on a terminal, where the column wraps.
const WRAPPED_ERROR_CHARACTERS_MAX: usize = 240;

/// Length at which a progress message in the `CURRENT STATE` column is truncated.
const PROGRESS_CHARACTERS_MAX: usize = 40;

/// Flags of all task listings.
#[derive(Debug, Args)]
pub struct PsFlags {
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `service ps`.
#[derive(Debug, Args)]
pub struct ServicePsArgs {
    #[command(flatten)]
    flags: PsFlags,
    /// Service names, IDs or unique ID prefixes
    #[arg(required = true)]
    pub(crate) services: Vec<String>,
}

/// Arguments of `node ps`.
#[derive(Debug, Args)]
pub struct NodePsArgs {
    #[command(flatten)]
    flags: PsFlags,
    /// Node names, IDs or unique ID prefixes (default: the node of the connected manager)
    nodes: Vec<String>,
}

/// Arguments of `stack ps`.
#[derive(Debug, Args)]
pub struct StackPsArgs {
    #[command(flatten)]
    flags: PsFlags,
    /// Stack name
    stack: String,
}

/// A row of a task listing with its sort keys.
struct SortableRow {
    service: String,
    /// Identifies and orders the task's slot: by replica number, or by node name in a global service.
    slot: (u64, String, SlotKey),
    item: ListItem,
    /// Whether the task should run and has not ended.
    is_active: bool,
    has_ended: bool,
    /// Whether the task did not complete, and the managers planned no replacement when it ended.
    is_unreplaced: bool,
    /// Whether the task is left over from a canary or blue-green release that aborted or replaced it.
    is_retired: bool,
    /// The task's service, if the task is part of a canary or blue-green release.
    releasing: Option<ServiceId>,
}

pub(crate) async fn service_ps(session: &Session, args: ServicePsArgs) -> anyhow::Result<Exit> {
    print_tasks(session, args.flags, "service", &args.services).await
}

pub(crate) async fn node_ps(session: &Session, mut args: NodePsArgs) -> anyhow::Result<Exit> {
    if args.nodes.is_empty() {
        args.nodes.push("self".to_owned());
    }
    print_tasks(session, args.flags, "node", &args.nodes).await
}

pub(crate) async fn stack_ps(session: &Session, args: StackPsArgs) -> anyhow::Result<Exit> {
    let list = args.flags.list;
    let read = async |cluster: &mut ClusterClient| {
        // Fail if the stack does not exist. Otherwise a typo would print an empty list and look like an outage.
        cluster.stack(&args.stack).await?;
        read_tasks(cluster, &list, &[format!("stack={}", args.stack)], true).await
    };
    list.view.list(session, read).await
}

/// Prints the tasks whose `key`, such as `node`, is one of `names`.
async fn print_tasks(session: &Session, flags: PsFlags, key: &str, names: &[String]) -> anyhow::Result<Exit> {
    let scope: Vec<String> = names.iter().map(|name| format!("{key}={name}")).collect();
    let read = async |cluster: &mut ClusterClient| read_tasks(cluster, &flags.list, &scope, true).await;
    flags.list.view.list(session, read).await
}

/// Lists the tasks that match the user's filters and those in `scope`.
pub(super) async fn read_tasks(
    cluster: &mut ClusterClient,
    list: &ListArgs,
    scope: &[String],
    with_ended: bool,
) -> anyhow::Result<Listing> {
    let (no_trunc, wraps) = (list.view.no_trunc, list.view.is_terminal_table());
    let needs_json = !list.view.print.quiet && !list.view.is_table();
    let to_sortable_row = |row: TaskRow| {
        let item = ListItem {
            id: row.task.id.to_string(),
            cells: cells(&row, no_trunc),
            data: if needs_json { to_json(&row) } else { Value::Null },
        };
        let plan = &row.task.plan;
        let is_unreplaced = row.task.status.state != TaskState::Complete
            && row.role != TaskRole::Retired
            && plan.desired != DesiredState::Remove
            && (plan.desired.wants_to_run() || row.final_stop_reason().is_some());
        // Replicas sort by slot number, and global tasks by node name.
        let (number, node) = match row.task.plan.slot {
            SlotKey::Number(number) => (number, String::new()),
            SlotKey::Node(_) => (0, row.node),
        };
        SortableRow {
            is_active: row.task.plan.desired.wants_to_run() && !row.task.status.state.is_terminal(),
            has_ended: row.task.status.state.is_terminal(),
            is_unreplaced,
            is_retired: row.role == TaskRole::Retired,
            releasing: matches!(row.role, TaskRole::Preview | TaskRole::Standby)
                .then_some(row.task.plan.service),
            service: row.service,
            slot: (number, node, row.task.plan.slot),
            item,
        }
    };
    let filters = [list.filters.as_slice(), scope].concat();
    let mut rows = cluster.map_tasks(filters, to_sortable_row).await?;
    let total = rows.len();
    // A list of ids cannot show that a task has ended, and scripts pass them to other commands.
    rows.retain(|row| with_ended || !list.view.print.quiet || !row.has_ended);
    group_by_slot(&mut rows, with_ended);
    let omitted = (total - rows.len()) as u64;
    let releasing: BTreeSet<ServiceId> = rows.iter().filter_map(|row| row.releasing).collect();
    let mut items: Vec<ListItem> = rows.into_iter().map(|row| row.item).collect();
    // Replace the node ids in errors with names before the errors are truncated.
    for ListItem { cells, data, .. } in &mut items {
        let error = &mut cells[ERROR_COLUMN];
        cluster.name_nodes(error).await;
        if !no_trunc {
            *error = match wraps {
                true => truncate(&short_digests(error), WRAPPED_ERROR_CHARACTERS_MAX),
                false => truncate(error, ERROR_CHARACTERS_MAX),
            };
        }
        cluster.name_nodes_at(data, &["/Error", "/Replaces/Reason"]).await;
    }
    let mut listing = Listing::new(&HEADERS, items).optional(&OPTIONAL);
    if omitted > 0 && list.view.is_terminal_table() {
        listing
            .notes
            .push(format!("(--all adds {})", count_of(omitted, "ended task")));
    }
    // Below the default table, print the state of each canary or blue-green release that has a listed task.
    if list.view.is_table() && !releasing.is_empty() {
        for row in cluster
            .services(releasing.iter().map(|id| format!("id={id}")).collect())
            .await?
        {
            if let Some(release) = row.release_status() {
                listing.notes.push(format!("{}: {release}", row.service.name));
            }
        }
    }
    Ok(listing)
}

/// Without `with_ended`, an ended task stays only if its slot is down, so that a broken service does not vanish.
fn group_by_slot(rows: &mut Vec<SortableRow>, with_ended: bool) {
    // Sort by service and slot, with a slot's active tasks first, and then the newest. Task ids are ordered by creation time.
    rows.sort_unstable_by(|a, b| {
        let by_service = if a.service == b.service {
            Ordering::Equal
        } else {
            natural_cmp(&a.service, &b.service)
        };
        by_service
            .then_with(|| a.slot.cmp(&b.slot))
            .then_with(|| b.is_active.cmp(&a.is_active))
            // The tasks of an aborted release are newer than those that serve.
            .then_with(|| a.is_retired.cmp(&b.is_retired))
            .then_with(|| b.item.id.cmp(&a.item.id))
    });
    if !with_ended {
        rows.dedup_by(|older, first| {
            older.has_ended && older.service == first.service && older.slot == first.slot
        });
        rows.retain(|row| !row.has_ended || row.is_unreplaced);
    }
    // Indent the other tasks of each slot under the first, as `docker service ps` does.
    for slot_rows in rows.chunk_by_mut(|a, b| a.service == b.service && a.slot == b.slot) {
        for older in &mut slot_rows[1..] {
            older.item.cells[NAME_COLUMN].insert_str(0, " \\_ ");
        }
    }
}

fn cells(row: &TaskRow, no_trunc: bool) -> Vec<String> {
    let task = &row.task;

    let state = match row.progress.as_str() {
        "" => task.status.state.to_string(),
        progress if no_trunc => progress.to_owned(),
        progress => truncate(progress, PROGRESS_CHARACTERS_MAX),
    };
    vec![
        if no_trunc {
            task.id.to_string()
        } else {
            short_id(task.id)
        },
        row.name(),
        row.image.clone(),
        row.node.clone(),
        match row.role {
            TaskRole::Preview | TaskRole::Standby if task.plan.desired.wants_to_run() => {
                format!("{} ({})", task.plan.desired, row.role)
            }
            _ => task.plan.desired.to_string(),
        },
        match row.unknown_since {
            Some(since) => format!(
                "unknown, was {}; node marked down {}",
                task.status.state,
                time_ago(since)
            ),
            None => format!("{state} {}", time_ago(task.status.since)),
        },
        error_text(row),
        ports::host(&row.host_ports, &task.status.host_ports),
    ]
}

fn to_json(row: &TaskRow) -> Value {
    let task = &row.task;
    json!({
        "ID": task.id.to_string(),
        "Name": row.name(),
        "Service": row.service,
        "Image": row.image,
        "Node": row.node,
        "DesiredState": task.plan.desired.to_string(),
        "CurrentState": row.unknown_since.map_or_else(|| row.current_state().to_string(), |_| "unknown".to_owned()),
        "Progress": row.progress,
        "Since": inspect::time(task.status.since),
        "UnknownSince": row.unknown_since.map(inspect::time),
        "Error": error_text(row),
        "UnackedNodes": row.unacked_nodes,
        "Replaces": task.plan.replaces().map(|(t, why)| json!({"ID": t.to_string(), "Reason": why.to_string()})),
        "Revision": row.revision,
        "Role": row.role.to_string(),
        "ExitCode": task.status.exit_code,
        "ContainerID": task.status.container,
        "Ports": ports::host(&row.host_ports, &task.status.host_ports),
        "AssignedGenericResources": inspect::generic_resources(&task.plan.generic_resources),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_task_stays_only_while_its_slot_has_no_other() {
        let row = |(id, slot, has_ended): (&str, u64, bool)| SortableRow {
            service: "web".to_owned(),
            slot: (slot, String::new(), SlotKey::Number(slot)),
            item: ListItem {
                id: id.to_owned(),
                cells: vec![String::new(); HEADERS.len()],
                data: Value::Null,
            },
            is_active: !has_ended,
            has_ended,
            is_unreplaced: true,
            is_retired: false,
            releasing: None,
        };
        let mut rows = Vec::from([("a", 1, true), ("b", 1, false), ("c", 2, true), ("d", 2, true)].map(row));
        group_by_slot(&mut rows, false);
        assert_eq!(String::from_iter(rows.into_iter().map(|row| row.item.id)), "bd");
    }
}
