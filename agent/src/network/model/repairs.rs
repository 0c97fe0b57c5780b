//! History of drift repairs: managed objects that another program removed and the agent restored. Objects are
//! named as in the output of `ip` and `nft`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::NetworkOp;
use super::naming::{TABLE, WIREGUARD_DEVICE};
use super::nft::NftChange;

/// Age after which a repair is pruned. Pruning happens when the next repair is recorded.
const RETENTION: Duration = Duration::from_secs(3_600);
/// Maximum number of entries in the history.
const HISTORY_MAX: usize = 16;
/// Number of repeats after which a repair is reported as a problem. A history entry must also be as recent as
/// `RECENT`.
const REPEAT_THRESHOLD: u32 = 3;
const RECENT: Duration = Duration::from_secs(60);

/// A set of objects that were restored together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// Description of the objects, such as `route 10.128.8.17/32 and 2 more`.
    pub objects: String,
    /// Number of times they were restored.
    pub count: u32,
    /// Time of the latest repair.
    pub last: Instant,
}

impl Repair {
    /// Returns a message if another program keeps removing these objects.
    pub fn problem(&self) -> Option<String> {
        let is_recurring = self.count >= REPEAT_THRESHOLD && self.last.elapsed() < RECENT;
        is_recurring.then(|| {
            format!(
                "another program on this host keeps removing network state that the agent restores: {}",
                self.objects
            )
        })
    }
}

/// Counts consecutive repairs that the kernel accepted but that did not change the state that the agent reads back.
/// That points to a bug in the agent, such as misparsed `nft` output, and not to another program.
#[derive(Debug, Default)]
pub(crate) struct IneffectiveRepairs {
    count: u32,
    objects: String,
}

impl IneffectiveRepairs {
    /// Records a repair after which the same operations were immediately needed again.
    pub(crate) fn record(&mut self, ops: &[NetworkOp]) {
        self.count = self.count.saturating_add(1);
        self.objects = describe(ops);
        if self.objects.is_empty() {
            "obsolete network state".clone_into(&mut self.objects);
        }
        if self.count == REPEAT_THRESHOLD
            && let Some(problem) = self.problem()
        {
            tracing::error!("{problem}");
        }
    }

    /// Returns the message for the operator once repairs have failed to settle several times in a row.
    pub(crate) fn problem(&self) -> Option<String> {
        (self.count >= REPEAT_THRESHOLD).then(|| {
            format!(
                "the agent's repair of {} never settles. This is a bug in Shoal; report it with the output of \
                 `nft --version` and `uname -r`",
                self.objects
            )
        })
    }
}

/// Adds the objects that these operations restore, if any, to the history.
pub(crate) fn record_ops(history: &mut Vec<Repair>, ops: &[NetworkOp]) {
    record_repair(history, describe(ops));
}

/// Adds a repair of the named objects to the history. Does nothing if `objects` is empty.
pub(crate) fn record_repair(history: &mut Vec<Repair>, objects: String) {
    if objects.is_empty() {
        return;
    }
    tracing::warn!("restored network state that another program removed: {objects}");
    history.retain(|repair| repair.last.elapsed() < RETENTION);
    let existing = history.iter().position(|repair| repair.objects == objects);
    let previous_count = existing.map_or(0, |index| history.remove(index).count);
    if history.len() >= HISTORY_MAX {
        history.remove(0);
    }
    history.push(Repair {
        objects,
        count: previous_count + 1,
        last: Instant::now(),
    });
}

/// Lists the objects that the operations restore, such as `device shlvx, route 10.128.8.17/32 and 2 more`.
fn describe(ops: &[NetworkOp]) -> String {
    // For each kind of object, keep the first name and count the rest.
    let mut kinds = BTreeMap::<&str, (String, usize)>::new();
    for (kind, name) in ops.iter().filter_map(restored_object) {
        let (first, more) = kinds.entry(kind).or_insert_with(|| (name.clone(), 0));
        *more += usize::from(*first != name);
    }
    let kinds = kinds.into_iter().map(|(kind, (first, more))| match more {
        0 => format!("{kind} {first}"),
        more => format!("{kind} {first} and {more} more"),
    });
    kinds.collect::<Vec<_>>().join(", ")
}

/// Returns the kind and name of the object that an operation restores. Returns `None` for other operations,
/// such as the removal of a foreign object.
fn restored_object(op: &NetworkOp) -> Option<(&'static str, String)> {
    Some(match op {
        NetworkOp::CreateDevice(tunnel_kind, _)
        | NetworkOp::SetMtu(tunnel_kind, _)
        | NetworkOp::SetDeviceUp(tunnel_kind) => ("device", tunnel_kind.device().to_owned()),
        NetworkOp::AddAddress(_, interface) => ("address", interface.addr().to_string()),
        NetworkOp::SetNeighbour(_, address, _) => ("neighbour", address.to_string()),
        NetworkOp::AddForwarding(_, _, host) => ("FDB entry for", host.to_string()),
        NetworkOp::AddRoute(route) => ("route", route.destination.to_string()),
        NetworkOp::AddRule(rule) => ("routing rule", rule.preference.to_string()),
        // The agent replaces the userspace WireGuard device itself, and then sets this again.
        NetworkOp::SetSysctl(path, _) if path.contains(WIREGUARD_DEVICE) => return None,
        NetworkOp::SetSysctl(path, _) => ("sysctl", path.clone()),
        NetworkOp::SetPort(port, _) => ("mode of bridge port", port.clone()),
        NetworkOp::AddProxy(proxy) => ("NDP proxy", proxy.address.to_string()),
        NetworkOp::Ruleset(family, changes) => {
            let part = changes.iter().find_map(restored_part)?;
            (
                "nftables",
                format!("table {} {TABLE}{part}", family.nft_keyword()),
            )
        }
        _ => return None,
    })
}

/// Names the part of a managed table that a change restores.
fn restored_part(change: &NftChange) -> Option<String> {
    match change {
        NftChange::AddTable => Some(String::new()),
        NftChange::ReplaceRules(chain, rules) if !rules.is_empty() => Some(format!(" chain {chain}")),
        NftChange::AddElement(set, ..) => Some(format!(" set {set}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{HISTORY_MAX, REPEAT_THRESHOLD, record_ops};
    use crate::network::model::view::EndpointState;
    use crate::network::model::{NetworkOp, ObservedNetworkState, TunnelKind};
    use crate::network::reconciler::desired::desired;
    use crate::network::reconciler::diff::diff;
    use crate::network::testing::{local, put_task, view, virtual_ip};

    /// Applies `damage` to a converged kernel state and returns the description of the repair.
    fn repair_after(damage: impl FnOnce(&mut ObservedNetworkState)) -> String {
        // Two nodes and one network. Service 1 has a virtual IP, and three ready tasks on the other node.
        let mut cluster = view(2, 1);
        virtual_ip(&mut cluster, 1, 1);
        (1..=3).for_each(|task| put_task(&mut cluster, (task, 1, 1, 2), EndpointState::Ready));
        let mut observed = ObservedNetworkState {
            local: local(&cluster, 1),
            ..ObservedNetworkState::default()
        };
        let wanted = desired(&cluster, &observed.local);
        for op in diff(&wanted, &observed) {
            observed.apply(&op);
        }
        damage(&mut observed);
        super::describe(&diff(&wanted, &observed))
    }

    #[test]
    fn describes_restored_objects_only() {
        assert_eq!(repair_after(|_| {}), "");
        let lost_route = repair_after(|observed| {
            observed.routes.pop_last();
        });
        assert!(
            lost_route.starts_with("route ") && !lost_route.contains("more"),
            "{lost_route}"
        );
        let lost_device =
            repair_after(|observed| *observed = observed.clone().without_device(TunnelKind::Plain));
        assert!(
            lost_device.contains("device shlvx, ") && lost_device.contains(" more"),
            "{lost_device}"
        );
        let flushed = repair_after(|observed| observed.rulesets.clear());
        assert_eq!(flushed, "nftables table ip shoal");
        let foreign = repair_after(|observed| {
            for table in observed.rulesets.values_mut() {
                table.chains.entry("stranger".to_owned()).or_default();
            }
        });
        assert_eq!(foreign, "");
    }

    #[test]
    fn reports_repeated_repairs_and_evicts_the_oldest() {
        let setting = |n: usize| [NetworkOp::SetSysctl(format!("net/{n}"), "1".to_owned())];
        let mut history = Vec::new();
        for _ in 1..REPEAT_THRESHOLD {
            record_ops(&mut history, &setting(0));
        }
        assert!(
            history.len() == 1 && history[0].problem().is_none(),
            "{history:?}"
        );
        record_ops(&mut history, &setting(0));
        let problem = history[0].problem().expect("repeated repairs are reported");
        assert!(problem.ends_with("the agent restores: sysctl net/0"), "{problem}");
        (1..=HISTORY_MAX).for_each(|n| record_ops(&mut history, &setting(n)));
        assert!(
            history.len() == HISTORY_MAX && history[0].objects == "sysctl net/1",
            "{history:?}"
        );
    }
}
