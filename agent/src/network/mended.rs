//! History of drift repairs: managed objects that another program removed and the agent restored. Objects are
//! named as in the output of `ip` and `nft`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::model::Op;
use super::ours::TABLE;
use super::table::Change;

/// Age after which a repair is pruned. Pruning happens when the next repair is recorded.
const TOLD: Duration = Duration::from_secs(3_600);
/// Maximum number of entries in the history.
const TOLD_MAX: usize = 16;
/// Number of repeats after which a repair is reported as a problem. A history entry must also be as recent as
/// `JUST_NOW`.
const AGAIN: u32 = 3;
const JUST_NOW: Duration = Duration::from_secs(60);

/// A set of objects that were restored together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mended {
    /// Description of the objects, such as `route 10.128.8.17/32 and 2 more`.
    pub what: String,
    /// Number of times they were restored.
    pub times: u32,
    /// Time of the latest repair.
    pub last: Instant,
}

impl Mended {
    /// Returns a message if another program keeps removing these objects.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let goes_on = self.times >= AGAIN && self.last.elapsed() < JUST_NOW;
        goes_on.then(|| {
            format!(
                "something on this host takes away, again and again, what the agent puts back: {}",
                self.what
            )
        })
    }
}

/// Counts consecutive repairs that the kernel accepted but that did not change the state that the agent reads back.
/// That points to a bug in the agent, such as misparsed `nft` output, and not to another program.
#[derive(Debug, Default)]
pub(super) struct IneffectiveRepairs {
    count: u32,
    objects: String,
}

impl IneffectiveRepairs {
    /// Records a repair after which the same operations were immediately needed again.
    pub(super) fn record(&mut self, steps: &[Op]) {
        self.count = self.count.saturating_add(1);
        self.objects = told(steps);
        if self.objects.is_empty() {
            "obsolete network state".clone_into(&mut self.objects);
        }
        if let Some(problem) = self.problem().filter(|_| self.count == AGAIN) {
            tracing::error!("{problem}");
        }
    }

    /// Returns the message for the operator once repairs have failed to settle several times in a row.
    pub(super) fn problem(&self) -> Option<String> {
        (self.count >= AGAIN).then(|| {
            format!(
                "the agent's repair of {} never settles. This is a bug in Shoal; report it with the output of \
                 `nft --version` and `uname -r`",
                self.objects
            )
        })
    }
}

/// Adds the objects that these operations restore, if any, to the history.
pub(super) fn keep_in_mind(all: &mut Vec<Mended>, steps: &[Op]) {
    record_repair(all, told(steps));
}

/// Adds a repair of the named objects to the history.
pub(super) fn record_repair(all: &mut Vec<Mended>, what: String) {
    if what.is_empty() {
        return;
    }
    tracing::warn!("taken away by somebody else on this host, and put back: {what}");
    all.retain(|one| one.last.elapsed() < TOLD);
    let before = all.iter().position(|one| one.what == what);
    let before = before.map_or(0, |at| all.remove(at).times);
    if all.len() >= TOLD_MAX {
        all.remove(0);
    }
    all.push(Mended {
        what,
        times: before + 1,
        last: Instant::now(),
    });
}

fn told(steps: &[Op]) -> String {
    // For each kind of object, keep the first name and count the rest.
    let mut kinds = BTreeMap::<&str, (String, usize)>::new();
    for (kind, which) in steps.iter().filter_map(put_back) {
        let same = kinds.entry(kind).or_insert_with(|| (which.clone(), 0));
        same.1 += usize::from(same.0 != which);
    }
    let kinds = kinds.into_iter().map(|(kind, (first, more))| match more {
        0 => format!("{kind} {first}"),
        more => format!("{kind} {first} and {more} more"),
    });
    kinds.collect::<Vec<_>>().join(", ")
}

/// Returns the kind and name of the object that an operation restores. Returns `None` for other operations,
/// such as the removal of a foreign object.
fn put_back(step: &Op) -> Option<(&'static str, String)> {
    Some(match step {
        Op::MakeDevice(lane, _) | Op::SetMtu(lane, _) | Op::RaiseDevice(lane) => {
            ("device", lane.device().to_owned())
        }
        Op::AddAddress(_, interface) => ("address", interface.address.to_string()),
        Op::SetNeighbour(_, address, _) => ("neighbour", address.to_string()),
        Op::AddForwarding(_, _, host) => ("forwarding entry to", host.to_string()),
        Op::AddRoute(route) => ("route", route.to.to_string()),
        Op::AddRule(rule) => ("routing rule", rule.preference.to_string()),
        Op::SetSysctl(path, _) => ("setting", path.clone()),
        Op::SetPort(port, _) => ("setting of port", port.clone()),
        Op::AddProxy(proxy) => ("proxy", proxy.address.to_string()),
        Op::Ruleset(family, changes) => {
            let part = changes.iter().find_map(in_table)?;
            ("nftables", format!("table {} {TABLE}{part}", family.word()))
        }
        _ => return None,
    })
}

/// Names the part of a managed table that a change restores.
fn in_table(change: &Change) -> Option<String> {
    match change {
        Change::AddTable => Some(String::new()),
        Change::FillChain(chain, rules) if !rules.is_empty() => Some(format!(" chain {chain}")),
        Change::AddElement(set, ..) => Some(format!(" set {set}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{AGAIN, TOLD_MAX, keep_in_mind};
    use crate::network::desired::desired;
    use crate::network::difference::difference;
    use crate::network::model::{Found, Lane, Op};
    use crate::network::testing::{local, put, view, virtual_ip};
    use crate::network::view::EndpointState;

    /// Applies `harm` to a converged kernel state and returns the description of the repair.
    fn told_after(harm: impl FnOnce(&mut Found)) -> String {
        let mut with = view(2, 1);
        virtual_ip(&mut with, 1, 1);
        (1..=3).for_each(|task| put(&mut with, (task, 1, 1, 2), EndpointState::Ready));
        let mut found = Found {
            local: local(&with, 1),
            ..Found::default()
        };
        let wanted = desired(&with, &found.local);
        for step in difference(&wanted, &found) {
            found.apply(&step);
        }
        harm(&mut found);
        super::told(&difference(&wanted, &found))
    }

    #[test]
    fn what_was_missing_is_named_and_what_a_stranger_added_is_not() {
        assert_eq!(told_after(|_| {}), "");
        let one = told_after(|found| {
            found.routes.pop_last();
        });
        assert!(one.starts_with("route ") && !one.contains("more"), "{one}");
        let bare = told_after(|found| *found = found.clone().without_device(Lane::Open));
        assert!(
            bare.contains("device shlvx, ") && bare.contains(" more"),
            "{bare}"
        );
        let flushed = told_after(|found| found.rulesets.clear());
        assert_eq!(flushed, "nftables table ip shoal");
        let stranger = told_after(|found| {
            for table in found.rulesets.values_mut() {
                table.chains.entry("stranger".to_owned()).or_default();
            }
        });
        assert_eq!(stranger, "");
    }

    #[test]
    fn what_is_taken_away_again_and_again_is_a_problem_and_the_oldest_are_forgotten() {
        let setting = |n: usize| [Op::SetSysctl(format!("net/{n}"), "1".to_owned())];
        let mut all = Vec::new();
        for _ in 1..AGAIN {
            keep_in_mind(&mut all, &setting(0));
        }
        assert!(all.len() == 1 && all[0].problem().is_none(), "{all:?}");
        keep_in_mind(&mut all, &setting(0));
        let problem = all[0].problem().expect("it does not end");
        assert!(problem.ends_with("puts back: setting net/0"), "{problem}");
        (1..=TOLD_MAX).for_each(|n| keep_in_mind(&mut all, &setting(n)));
        assert!(all.len() == TOLD_MAX && all[0].what == "setting net/1", "{all:?}");
    }
}
