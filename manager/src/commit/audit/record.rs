//! Builds audit records, and writes them to the journal.

use std::borrow::Cow;

use shoal_core::ops::access::describe;
use shoal_core::state::{Change, Object, Proposal, State, Transaction};
use shoal_identity::{Caller, Role};
use shoal_proto::id::NodeId;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::audit::{AuditRecord, AuditResult};

use crate::clock::system_now;
use crate::names::{actor_name, node_name, with_names};

/// Maximum length of a record's action, object or reason, in bytes.
const TEXT_BYTES_MAX: usize = 512;

/// Returns the record of a successful call that the manager on the node `local` handled.
pub(super) fn new(state: &State, local: NodeId, caller: &Caller, action: &str, object: &str) -> AuditRecord {
    let operator = with_names(state, &actor_name(&caller.actor()));
    AuditRecord {
        at: system_now(),
        operator,
        source: source(state, local, caller),
        action: with_names(state, &truncate(action)),
        object: with_names(state, &truncate(object)),
        result: AuditResult::Ok,
        reason: String::new(),
        count: 1,
    }
}

/// Returns the record of a caller's change, and adds it to the proposal if the cluster's level has an audit log.
pub(crate) fn attach_record(
    state: &State,
    local: NodeId,
    caller: &Caller,
    proposal: &mut Proposal,
) -> AuditRecord {
    let transactions = proposal.transactions.iter();
    let objects = comma_separated(transactions.map(|transaction| objects_of(state, transaction)));
    let record = new(state, local, caller, &proposal.cause.action, &objects);
    proposal.audit = vec![(&record).into()];
    record
}

/// Returns the caller's IP address, `socket:HOST` for the Unix socket of a manager, or `tunnel:HOST` for an operator on
/// its loopback address. That is how SSH connects, and only the host's SSH log knows from where.
pub(super) fn source(state: &State, local: NodeId, caller: &Caller) -> String {
    let host = || node_name(state, caller.forwarded_by.unwrap_or(local));
    match caller.address.map(|address| address.ip().to_canonical()) {
        Some(ip) if ip.is_loopback() && caller.role() == Some(Role::Operator) => format!("tunnel:{}", host()),
        Some(ip) => ip.to_string(),
        None => format!("socket:{}", host()),
    }
}

pub(super) fn rejected(record: AuditRecord, result: AuditResult, reason: &str) -> AuditRecord {
    let reason = truncate(reason).into_owned();
    AuditRecord {
        result,
        reason,
        ..record
    }
}

/// Returns the record that counts a caller's rejections beyond the limit of one interval.
pub(super) fn overflow(record: AuditRecord) -> AuditRecord {
    AuditRecord {
        source: String::new(),
        action: "other calls".to_owned(),
        object: String::new(),
        reason: "too many to list".to_owned(),
        ..record
    }
}

/// Returns whether two records of one caller describe the same call.
pub(super) fn is_repeat(one: &AuditRecord, other: &AuditRecord) -> bool {
    (&one.source, &one.action, one.result, &one.reason)
        == (&other.source, &other.action, other.result, &other.reason)
}

/// Writes a record to the journal. The fields are quoted and escaped, so a name cannot forge a line.
pub(crate) fn journal(record: &AuditRecord) {
    let AuditRecord {
        operator,
        source,
        action,
        object,
        reason,
        count,
        ..
    } = record;
    let (reason, count) = (
        (!reason.is_empty()).then_some(reason),
        (*count > 1).then_some(count),
    );
    tracing::info!(target: "audit", operator, source, action, object, result = record.result.as_str(), reason, count);
}

/// Lists the objects that a transaction writes or deletes, as users know them. A stack comes first.
fn objects_of(state: &State, transaction: &Transaction) -> String {
    let written = transaction.changes.iter().filter_map(|change| match change {
        Change::Put(object) => Some(object.clone()),
        Change::Delete(key) => state.object(key),
        _ => None,
    });
    let is_listed = |object: &Object| match object {
        Object::Revision(_) | Object::Slot(_) | Object::Task(_) => false,
        // These also change as a side effect, for example when a node is removed.
        Object::Cluster(_) | Object::Ingress(_) => transaction.changes.len() == 1,
        _ => true,
    };
    let mut objects: Vec<Object> = written.filter(is_listed).collect();
    let related = objects.iter().flat_map(|object| match object {
        // The leader deletes a removed stack's networks, secrets and configs later, on the caller's behalf.
        Object::Stack(stack) if stack.removed_at.is_some() => {
            state.stack_members(stack.id).cloned().collect()
        }
        // A renamed operator is listed under both names.
        Object::Operator(new) if state.operator(new.id).is_some_and(|old| old.name != new.name) => {
            vec![object.key()]
        }
        _ => Vec::new(),
    });
    let related: Vec<Object> = related
        .filter(|key| key.kind() != ObjectKind::Service)
        .filter_map(|key| state.object(&key))
        .collect();
    objects.extend(related);
    objects.sort_by_key(|object| !matches!(object, Object::Stack(_)));
    comma_separated(objects.iter().map(describe))
}

/// Joins the items. The usual single item is returned without a copy.
fn comma_separated(items: impl Iterator<Item = String>) -> String {
    items.reduce(|list, item| list + ", " + &item).unwrap_or_default()
}

/// Guesses the object of a call that changed nothing: `service update web` is about `service web`.
pub(crate) fn object_of_action(action: &str) -> String {
    let mut words = action.split(' ');
    match (words.next(), words.next(), words.next_back()) {
        (Some("cluster"), ..) => "cluster".to_owned(),
        (Some("exec"), Some(task), _) => format!("task {task}"),
        (Some(kind), Some(_verb), Some(last)) if !last.starts_with('-') => {
            // `service scale` takes NAME=REPLICAS.
            format!("{kind} {}", last.split_once('=').map_or(last, |(name, _)| name))
        }
        _ => String::new(),
    }
}

fn truncate(text: &str) -> Cow<'_, str> {
    match text.len() > TEXT_BYTES_MAX {
        true => format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]).into(),
        false => text.into(),
    }
}
