//! One stateless pass over all host firewalls, which reads their rules and repairs any drift.
//!
//! Shoal needs accept rules for cluster traffic in every firewall that could drop it. The pass lists the
//! nftables base chains of other programs (`bases`), and changes each through the tool that manages it:
//!
//! 1. firewalld, through its configuration files, if it owns its table.
//! 2. iptables, for each *variant*: a backend (nft or legacy) and an IP family.
//! 3. `nft`, for all remaining chains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::Value;

use super::allow_rules::AllowRules;
use super::blocking_rules::{blocking_rule, message};
use super::exec::{self, FirewallCommandError, IptablesBackend};
use super::firewalld::{self, Firewalld};
use super::gate::Gate;
use super::iptables::IptablesTable;
use super::nftables::{ForeignBaseChain, NftTableName, TableRules, base_chains};
use super::{FirewallStatus, docker_user, isolation, rules};
use crate::network::host::command::CommandError;
use crate::network::model::Bridging;
use crate::network::model::addressing::IpFamily;

/// Installs `allow_rules` in every host firewall that could drop cluster traffic, or removes Shoal's rules
/// for `None`. Returns the resulting status.
pub async fn repair(
    allow_rules: Option<&AllowRules>,
    bridging: Bridging,
    firewalld: &Firewalld,
    gate: &Gate,
) -> FirewallStatus {
    // The gate comes first, because the rules below admit every client of a published port.
    let mut status = repair_gate(gate, allow_rules).await;
    let mut bases = match exec::list_chains().await {
        Ok(listing) => {
            repair_isolation(&listing, allow_rules, bridging).await;
            base_chains(&listing)
        }
        Err(error) => {
            status.problems.push(error.to_string());
            Vec::new()
        }
    };
    status.merge(repair_firewalld(firewalld, &mut bases, allow_rules).await);

    // Repair each iptables variant that has a `filter` table.
    // `native` collects the base chains to edit with `nft` instead.
    let mut native = Vec::new();
    // IPv4 comes first, so a port that is restricted there is not opened for IPv6 either.
    let mut restricted_ports = BTreeSet::new();
    let variants = IpFamily::ALL.map(|family| IptablesBackend::ALL.map(|backend| (backend, family)));
    for (backend, family) in variants.into_iter().flatten() {
        let belongs_to_backend =
            |base: &&ForeignBaseChain| backend == IptablesBackend::Nft && base.belongs_to_iptables(family);
        let exists = match backend {
            IptablesBackend::Nft => bases.iter().any(|base| base.belongs_to_iptables(family)),
            IptablesBackend::Legacy => exec::has_legacy_table(family, "filter"),
        };
        if !exists {
            continue;
        }
        match exec::find_iptables(backend, family).await {
            Some(program) => status.merge(
                repair_iptables(&program, (backend, family), allow_rules, &mut restricted_ports).await,
            ),
            // The host has no iptables program that would read these chains, so it is safe to edit them with
            // `nft`.
            None => native.extend(bases.iter().filter(belongs_to_backend)),
        }
    }

    // Repair the remaining chains with `nft`, one table at a time.
    let belongs_to_iptables = |base: &&ForeignBaseChain| {
        IpFamily::ALL
            .iter()
            .any(|family| base.belongs_to_iptables(*family))
    };
    native.extend(bases.iter().filter(|base| !belongs_to_iptables(base)));
    let mut tables: BTreeMap<_, Vec<&ForeignBaseChain>> = BTreeMap::new();
    for base in native {
        tables.entry(&base.table).or_default().push(base);
    }
    for (table, bases) in tables {
        status.merge(repair_nftables(table, &bases, allow_rules).await);
    }
    status.cleared = allow_rules.is_none() && status.problems.is_empty();
    status
}

/// Returns a message for each rule that drops traffic between this host and `hosts` at a hook where Shoal
/// inserts no accept rules. Changes no rules.
pub async fn find_blocking_rules(allow_rules: &AllowRules, hosts: &BTreeSet<Ipv4Addr>) -> Vec<String> {
    // `repair` already reports a failure to list the chains.
    let listing = exec::list_chains().await.unwrap_or_default();
    let mut blocking = BTreeMap::new();
    let is_unmanaged_hook =
        |base: &ForeignBaseChain| base.managed_hook().is_none() && base.family() != Some(IpFamily::V6);
    for base in base_chains(&listing).into_iter().filter(is_unmanaged_hook) {
        let table = exec::list_table(&base.table).await.unwrap_or_default();
        let chains = rules::nftables::chains(&table, IpFamily::V4);
        let packets = hosts
            .iter()
            .flat_map(|host| allow_rules.sample_packets(&base.hook, *host));
        for packet in packets {
            if let Some(rule) = blocking_rule(&chains, &base, &packet) {
                blocking.entry(rule).or_insert(packet);
            }
        }
    }
    // Report each rule once, with the first packet that it drops.
    let messages = blocking.iter().map(|(rule, packet)| message(rule, packet));
    messages.collect()
}

/// Updates the gate. After a failure, the status has a problem that describes the state of the published ports.
async fn repair_gate(gate: &Gate, allow_rules: Option<&AllowRules>) -> FirewallStatus {
    let mut status = FirewallStatus::default();
    let error = match gate.sync(allow_rules).await {
        Ok(policies) => {
            status.policies = policies.map(Arc::new);
            return status;
        }
        Err(error) => error,
    };
    let fallback = match allow_rules.filter(|allow_rules| allow_rules.bypass.is_some()) {
        Some(allow_rules) => gate.fall_back(allow_rules).await,
        None => Ok(false),
    };
    status.may_leak = fallback.is_err();
    status.problems.push(match fallback {
        Ok(true) => format!(
            "cannot apply the host's firewall, so published ports that served ignore its changes, and the others may \
             stay closed: {error}"
        ),
        Ok(false) => format!("cannot check the host's firewall: {error}"),
        Err(_) => format!("cannot apply the host's firewall, so published ports may be open past it: {error}"),
    });
    status
}

/// Updates the bridge isolation table. A kernel without support for it is tolerated, because the table
/// matters only while the agent is down.
async fn repair_isolation(listing: &Value, allow_rules: Option<&AllowRules>, bridging: Bridging) {
    let desired = allow_rules.filter(|_| bridging == Bridging::Plain);
    let subnets = desired.map(|allow_rules| allow_rules.networks.keys().copied().collect());
    let lines = isolation::commands(listing, subnets.as_ref());
    if lines.is_empty() {
        return;
    }
    if let Err(error) = exec::nft(&lines).await {
        tracing::debug!(%error, "failed to update bridge isolation rules; new bridge ports will not be isolated while the \
             agent is down");
    }
}

type RepairResult = Result<FirewallStatus, FirewallCommandError>;

impl FirewallStatus {
    /// Adds the status of one firewall, or its error as a problem.
    fn merge(&mut self, result: RepairResult) {
        match result {
            Ok(other) => {
                self.installed.extend(other.installed);
                self.problems.extend(other.problems);
                self.blocked.inbound |= other.blocked.inbound;
                self.blocked.outbound |= other.blocked.outbound;
                self.warnings.extend(other.warnings);
                self.has_engine_rules |= other.has_engine_rules;
                self.denies_forwarding |= other.denies_forwarding;
            }
            Err(error) => self
                .problems
                .push(format!("cannot update the host firewall: {error}")),
        }
    }
}

/// Configures a firewalld that owns its table, and removes that table's chains from `bases`.
async fn repair_firewalld(
    firewalld: &Firewalld,
    bases: &mut Vec<ForeignBaseChain>,
    allow_rules: Option<&AllowRules>,
) -> RepairResult {
    let belongs_to_firewalld =
        |base: &ForeignBaseChain| base.table.0 == "inet" && base.table.1 == firewalld::TABLE;
    let is_running = bases.iter().any(belongs_to_firewalld);
    let listing = if is_running {
        exec::firewalld_table().await?
    } else {
        String::new()
    };
    let is_owned = firewalld::is_owned(&listing);
    bases.retain(|base| !(is_owned && belongs_to_firewalld(base)));
    let mut status = FirewallStatus::default();
    match allow_rules {
        Some(allow_rules) if is_owned => status = firewalld.configure(allow_rules, &listing).await,
        Some(_) => {}
        None => {
            if let Err(error) = firewalld::remove(is_running).await {
                let problem = format!("cannot remove the firewalld zone shoal: {error}");
                status.problems.push(problem);
            }
        }
    }
    Ok(status)
}

/// Repairs the `filter` and `raw` tables of one iptables variant, and reports blocking rules in
/// `DOCKER-USER`.
async fn repair_iptables(
    program: &str,
    (backend, family): (IptablesBackend, IpFamily),
    allow_rules: Option<&AllowRules>,
    restricted_ports: &mut BTreeSet<u16>,
) -> RepairResult {
    let name = backend.display_name(family);
    let variant = (name.as_str(), family);
    let filter = IptablesTable::parse(&exec::save(program, "filter").await?);
    // The `raw` table and `DOCKER-USER` matter only in the variant that the Engine uses.
    let rules_if_engine = allow_rules.filter(|_| filter.has_engine());
    restricted_ports.extend(filter.restricted_ports());
    let for_filter = allow_rules.map(|allow_rules| allow_rules.leaving_ports(restricted_ports));
    let mut plans = vec![filter.plan_filter(for_filter.as_ref(), variant)];
    // Listing a legacy table creates it, and the kernel may lack its module.
    if backend == IptablesBackend::Nft || exec::has_legacy_table(family, "raw") {
        // Without a readable `raw` table the Engine has no rules there either.
        let raw = exec::save(program, "raw").await.unwrap_or_default();
        plans.push(IptablesTable::parse(&raw).plan_raw(rules_if_engine, variant));
    }
    let mut status = FirewallStatus {
        has_engine_rules: filter.has_engine(),
        denies_forwarding: filter.has_drop_policy("FORWARD"),
        ..FirewallStatus::default()
    };
    for plan in plans {
        if let Some(script) = &plan.script {
            exec::restore(program, script).await?;
        }
        status.installed.extend(plan.installed);
    }
    if let Some(allow_rules) = rules_if_engine {
        (status.problems, status.blocked) = docker_user::blocking_rules(&filter, allow_rules, variant);
    }
    Ok(status)
}

/// Repairs Shoal's rules in the base chains of one foreign nftables table.
async fn repair_nftables(
    table: &NftTableName,
    bases: &[&ForeignBaseChain],
    allow_rules: Option<&AllowRules>,
) -> RepairResult {
    let mut status = FirewallStatus::default();
    let applicable = bases
        .iter()
        .filter(|base| base.applicable_rules(allow_rules).is_some());
    status
        .problems
        .extend(applicable.filter_map(|base| base.problem()));
    let bases = bases.iter().copied().filter(|base| base.managed_hook().is_some());
    let bases: Vec<_> = bases.collect();
    if bases.is_empty() {
        return Ok(status);
    }
    let listing = exec::list_table(table).await?;
    let lines;
    (lines, status.installed) = TableRules::parse(&listing).plan(&bases, allow_rules);
    if lines.is_empty() {
        return Ok(status);
    }
    match exec::nft(&lines).await {
        Err(FirewallCommandError::Command(CommandError::Failed(_, stderr)))
            if stderr.contains("Operation not permitted") =>
        {
            status.installed.clear();
            status.problems.push(format!(
                "nftables table {} {} may block traffic to the tasks on this node, and the program that owns it admits \
                 no other rules; configure that program not to set the table's owner flag",
                table.0, table.1
            ));
        }
        other => other?,
    }
    Ok(status)
}
