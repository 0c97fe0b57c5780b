//! One stateless pass over all host firewalls, which reads their rules and repairs any drift.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde_json::Value;

use super::door::{self, DoorError, Kind};
use super::firewalld::{self, Firewalld};
use super::in_way::{self, Rules};
use super::iptables::Table;
use super::keep::State;
use super::native::{Base, Chains, Name, bases};
use super::openings::Openings;
use super::{docker_user, fence};
use crate::network::model::Bridging;
use crate::network::side::Family;

/// Installs `openings` in every host firewall that could drop cluster traffic, or removes Shoal's rules for
/// `None`. Returns the resulting status.
pub async fn mend(openings: Option<&Openings>, bridging: Bridging, firewalld: &Firewalld) -> State {
    let mut state = State::default();
    let mut bases = match door::chains().await {
        Ok(listed) => {
            keep_apart(&listed, openings, bridging).await;
            bases(&listed)
        }
        Err(error) => {
            state.problems.push(error.to_string());
            Vec::new()
        }
    };
    state.take(by_firewalld(firewalld, &mut bases, openings).await);
    let mut native = Vec::new();
    let kinds = Family::ALL.map(|family| Kind::ALL.map(|kind| (kind, family)));
    for (kind, family) in kinds.into_iter().flatten() {
        let theirs = |base: &&Base| kind == Kind::New && base.is_of_iptables(family);
        let is_there = match kind {
            Kind::New => bases.iter().any(|base| base.is_of_iptables(family)),
            Kind::Old => door::has_legacy_table(family, "filter"),
        };
        if !is_there {
            continue;
        }
        match door::iptables(kind, family).await {
            Some(program) => state.take(by_iptables(&program, (kind, family), openings).await),
            // The host has no iptables program that would read these chains, so it is safe to edit them with
            // `nft`.
            None => native.extend(bases.iter().filter(theirs)),
        }
    }
    let of_iptables = |base: &&Base| Family::ALL.iter().any(|family| base.is_of_iptables(*family));
    native.extend(bases.iter().filter(|base| !of_iptables(base)));
    let mut tables: BTreeMap<_, Vec<&Base>> = BTreeMap::new();
    for base in native {
        tables.entry(&base.table).or_default().push(base);
    }
    for (table, bases) in tables {
        state.take(by_nft(table, &bases, openings).await);
    }
    state.cleared = openings.is_none() && state.problems.is_empty();
    state
}

/// Returns a message for each rule that drops traffic between this host and `hosts` at a hook where Shoal
/// inserts no accept rules. Changes no rules.
pub async fn in_the_way(openings: &Openings, hosts: &BTreeSet<Ipv4Addr>) -> Vec<String> {
    // `mend` already reports a failure to list the chains.
    let listed = door::chains().await.unwrap_or_default();
    let mut found = BTreeMap::new();
    let passes = |base: &Base| base.our_hook().is_none() && base.family() != Some(Family::V6);
    for base in bases(&listed).into_iter().filter(passes) {
        let table = door::table(&base.table).await.unwrap_or_default();
        let rules = Rules::read(&table);
        let packets = hosts.iter().flat_map(|host| openings.passing(&base.hook, *host));
        for packet in packets {
            if let Some(rule) = rules.blamed(&base, &packet) {
                found.entry(rule).or_insert(packet);
            }
        }
    }
    // Report each rule once, with the first packet that it drops.
    let found = found.iter();
    found.map(|(rule, packet)| in_way::told(rule, packet)).collect()
}

/// Updates the bridge isolation table. A kernel without support for it is tolerated, because the table
/// matters only while the agent is down.
async fn keep_apart(listed: &Value, openings: Option<&Openings>, bridging: Bridging) {
    let wanted = openings.filter(|_| bridging == Bridging::Plain);
    let subnets = wanted.map(|openings| openings.networks.keys().copied().collect());
    let lines = fence::steps(listed, subnets.as_ref());
    if lines.is_empty() {
        return;
    }
    if let Err(error) = door::nft(&lines).await {
        tracing::debug!(%error, "new ports of bridges are not fenced in while the agent is away");
    }
}

/// The result of repairing one firewall.
type Came = Result<State, DoorError>;

impl State {
    fn take(&mut self, came: Came) {
        match came {
            Ok(more) => {
                self.kept.extend(more.kept);
                self.problems.extend(more.problems);
                self.limits.extend(more.limits);
            }
            Err(error) => self
                .problems
                .push(format!("cannot update the host firewall: {error}")),
        }
    }
}

/// Configures a firewalld that owns its table, and removes that table's chains from `bases`.
async fn by_firewalld(firewalld: &Firewalld, bases: &mut Vec<Base>, openings: Option<&Openings>) -> Came {
    let is_of_firewalld = |base: &Base| base.table.0 == "inet" && base.table.1 == firewalld::TABLE;
    let is_running = bases.iter().any(is_of_firewalld);
    let listing = if is_running {
        door::firewalld_table().await?
    } else {
        String::new()
    };
    let is_owned = firewalld::is_owned(&listing);
    bases.retain(|base| !(is_owned && is_of_firewalld(base)));
    let mut state = State::default();
    match openings {
        Some(openings) if is_owned => state = firewalld.configure(openings, &listing).await,
        Some(_) => {}
        None => {
            let failure = firewalld::remove(is_running).await.err();
            state
                .problems
                .extend(failure.map(|error| format!("cannot remove the firewalld zone shoal: {error}")));
        }
    }
    Ok(state)
}

async fn by_iptables(program: &str, (kind, family): (Kind, Family), openings: Option<&Openings>) -> Came {
    let name = kind.told(family);
    let variant = (name.as_str(), family);
    let filter = Table::read(&door::saved(program, "filter").await?);
    let with_engine = openings.filter(|_| filter.has_engine());
    let mut steps = vec![filter.steps(openings, variant)];
    // Listing a legacy table creates it, and the kernel may lack its module.
    if kind == Kind::New || door::has_legacy_table(family, "raw") {
        // Without a readable `raw` table the Engine has no rules there either.
        let raw = door::saved(program, "raw").await.unwrap_or_default();
        steps.push(Table::read(&raw).raw_steps(with_engine, variant));
    }
    let mut state = State::default();
    for step in steps {
        if let Some(script) = &step.script {
            door::restore(program, script).await?;
        }
        state.kept.extend(step.kept);
    }
    if let Some(openings) = with_engine {
        state.problems = docker_user::blocking_rules(&filter, openings, variant);
    }
    Ok(state)
}

async fn by_nft(table: &Name, bases: &[&Base], openings: Option<&Openings>) -> Came {
    let mut state = State::default();
    let concerned = bases.iter().filter(|base| base.concerned(openings).is_some());
    state.problems.extend(concerned.filter_map(|base| base.problem()));
    let bases = bases.iter().filter(|base| base.our_hook().is_some());
    let bases: Vec<_> = bases.collect();
    if bases.is_empty() {
        return Ok(state);
    }
    let chains = Chains::read(&door::table(table).await?);
    let mut lines = Vec::new();
    for base in bases {
        let (more, kept) = chains.steps(base, openings);
        lines.extend(more);
        state.kept.extend(kept);
    }
    if lines.is_empty() {
        return Ok(state);
    }
    match door::nft(&lines).await {
        Err(DoorError::Refused { words, .. }) if words.contains("Operation not permitted") => {
            state.kept.clear();
            state.problems.push(format!(
                "nftables table {} {} may block traffic to the tasks on this node, and the program that owns it admits \
                 no other rules; configure that program not to set the table's owner flag",
                table.0, table.1
            ));
        }
        other => other?,
    }
    Ok(state)
}
