//! Applies the host's input rules to its published ports.
//!
//! A published port is forwarded to a task, so its packets never pass the input hook, where `ufw allow 80/tcp` and its
//! like take effect. The agent therefore reads every input chain that can drop a packet, and keeps a translation of it on
//! the forward hook, in the table `shoal-gate`. The translation tests the address and port that the client connected to.
//!
//! ```text
//! -P INPUT DROP                                         chain f0: jump f0-0; drop
//! -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT      (only new connections pass the gate)
//! -A INPUT -s 192.0.2.0/24 -p tcp --dport 5432 -j ACCEPT     chain f0-0: ip saddr { 192.0.2.0-192.0.2.255 } meta l4proto
//!                                                              tcp ct original proto-dst { 5432 } accept
//! ```
//!
//! A rule with a match that the model lacks is left out, so it neither opens nor closes a port. The table stays while the
//! agent is stopped.
//!
//! If the rules cannot be read, or the kernel rejects their translation, the last translation stays and a *fallback* chain
//! joins it. That chain closes each port that did not serve yet, unless the rules are known to admit all its clients.

mod policy;
mod script;

use std::time::Duration;

use serde_json::Value;
use shoal_daemon::routes;
use shoal_proto::object::port_set::PortSet;
use shoal_proto::object::service::HostPort;
use tokio::sync::Mutex;

pub use self::policy::InputPolicies;
use self::policy::{InputPolicy, Tool};
use self::script::FALLBACK_CHAIN;
use super::allow_rules::AllowRules;
use super::exec::{self, FirewallCommandError, IptablesBackend};
use super::iptables::IptablesTable;
use super::nftables::{ForeignBaseChain, base_chains, objects};
use super::rules::iptables::{IpSets, parse_ipsets};
use super::{firewalld, rules};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{GATE_TABLE, TABLE};

/// A firewall reloads in steps, between which it is wide open or shut. A change counts once it has lasted this long.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Rules that keep changing, as bans do during an attack, are taken as they are after so many waits.
const SETTLE_WAITS_MAX: usize = 3;

/// Maintains the table `shoal-gate` of each IP family.
#[derive(Debug, Default)]
pub struct Gate {
    /// The firewalls and the commands of the last pass.
    last: Mutex<Option<(InputPolicies, Vec<String>)>>,
    fallback: Mutex<GateFallback>,
}

/// The state of the fallback chain.
#[derive(Debug, Default)]
struct GateFallback {
    /// The ports that the chain leaves open: those of the last successful pass. `None` before the first pass.
    served: Option<PortSet>,
    /// The commands that load the chain. Empty after a successful pass.
    commands: Vec<String>,
}

impl Gate {
    /// Brings the tables up to date, or removes them for `None`. Returns the host's firewalls.
    pub(super) async fn sync(
        &self,
        allow_rules: Option<&AllowRules>,
    ) -> Result<Option<InputPolicies>, FirewallCommandError> {
        let listing = exec::list_chains().await?;
        let mut policies = InputPolicies::default();
        if let Some(allow_rules) = allow_rules {
            let mut earlier = self
                .last
                .lock()
                .await
                .as_ref()
                .map(|(policies, _)| policies.clone());
            policies = read(&listing, allow_rules).await?;
            for _ in 0..SETTLE_WAITS_MAX {
                if earlier
                    .as_ref()
                    .is_none_or(|earlier| earlier.firewalls == policies.firewalls)
                {
                    break;
                }
                tokio::time::sleep(SETTLE_TIME).await;
                let later = read(&exec::list_chains().await?, allow_rules).await?;
                earlier = Some(std::mem::replace(&mut policies, later));
            }
        }
        let (mut commands, mut is_current) = (Vec::new(), true);
        for family in IpFamily::ALL {
            let table = allow_rules.and_then(|allow_rules| script::table(&policies, allow_rules, family));
            let chains = objects(&listing, "chain")
                .filter(|chain| chain["table"] == GATE_TABLE && chain["family"] == family.nft_keyword());
            let names = Vec::from_iter(chains.filter_map(|chain| chain["name"].as_str()));
            match table {
                Some(table) => {
                    is_current &= names.contains(&table.version.as_str()) && !names.contains(&FALLBACK_CHAIN);
                    commands.extend(table.commands);
                }
                None if names.is_empty() => {}
                None => exec::nft(&script::removal(family)).await?,
            }
        }
        if !is_current {
            exec::nft(&commands).await?;
        }
        *self.last.lock().await = Some((policies.clone(), commands));
        *self.fallback.lock().await = GateFallback {
            served: allow_rules.map(|allow_rules| allow_rules.published.clone()),
            commands: Vec::new(),
        };
        Ok(allow_rules.map(|_| policies))
    }

    /// Loads the fallback chain after a failed `sync`. Returns `false` if the host has no firewall, and so needs none.
    pub(super) async fn fall_back(&self, allow_rules: &AllowRules) -> Result<bool, FirewallCommandError> {
        let listing = exec::list_chains().await?;
        let published = &allow_rules.published;
        let policies = read(&listing, allow_rules).await.ok();
        let has_firewall = match &policies {
            Some(policies) => !policies.firewalls.is_empty(),
            None => may_have_firewall(&listing).await,
        };
        if !has_firewall {
            self.fallback.lock().await.served = Some(published.clone());
            return Ok(false);
        }
        // Without its own address the node cannot judge a port.
        let policies = policies.filter(|policies| !policies.addresses.is_empty());
        let ports = Vec::from_iter(published.0.iter().map(|&(protocol, port)| HostPort {
            protocol,
            ..HostPort::tcp(port, port)
        }));
        let open = policies.map(|policies| PortSet(&published.0 - &policies.restricted(&ports).0));
        let open = open.unwrap_or_default();

        // After a restart of the agent the ports serve already, unless the chain has held them back. After a boot none does.
        let chains = || objects(&listing, "chain");
        let were_serving = chains().any(|chain| chain["table"] == TABLE && chain["family"] == "ip")
            && !chains().any(|chain| chain["table"] == GATE_TABLE && chain["name"] == FALLBACK_CHAIN);
        let mut fallback = self.fallback.lock().await;
        let served = fallback.served.get_or_insert_with(|| match were_serving {
            true => published.clone(),
            false => PortSet::default(),
        });
        let mut commands = Vec::new();
        for family in IpFamily::ALL {
            if allow_rules.uses_family(family) || allow_rules.host_address(family).is_some() {
                commands.extend(script::fallback(allow_rules, served, &open, family));
            }
        }
        exec::nft(&commands).await?;
        fallback.commands = commands;
        Ok(true)
    }

    /// Loads the tables of the last pass again. After a flush of the whole ruleset, that must precede the published ports.
    pub async fn restore(&self) {
        let last = self.last.lock().await;
        let fallback = self.fallback.lock().await;
        let translation = last.as_ref().map_or(&[][..], |(_, commands)| commands.as_slice());
        let commands = [translation, fallback.commands.as_slice()].concat();
        if !commands.is_empty()
            && let Err(error) = exec::nft(&commands).await
        {
            tracing::warn!(%error, "cannot restore the table {GATE_TABLE}");
        }
    }
}

/// Reads the host's firewalls. `listing` is the output of `nft -j list chains`.
async fn read(listing: &Value, allow_rules: &AllowRules) -> Result<InputPolicies, FirewallCommandError> {
    let mut bases = base_chains(listing);
    bases.retain(|base| base.hook == "input");
    let mut firewalls = Vec::new();
    let mut ufw_docker = None;
    for family in IpFamily::ALL {
        for backend in IptablesBackend::ALL {
            let is_own =
                |base: &ForeignBaseChain| backend == IptablesBackend::Nft && base.belongs_to_iptables(family);
            let exists = bases.iter().any(is_own)
                || (backend == IptablesBackend::Legacy && exec::has_legacy_table(family, "filter"));
            if exists && let Some(program) = exec::find_iptables(backend, family).await {
                let saved = exec::save(&program, "filter").await?;
                // `iptables-save` lists no chains for a table that holds rules written with `nft`.
                if let Some(base) = bases
                    .iter()
                    .find(|base| is_own(base) && !saved.contains("\n:INPUT "))
                {
                    check_native(base, family).await?;
                    continue;
                }
                bases.retain(|base| !is_own(base));
                if family == IpFamily::V4 && ufw_docker.is_none() {
                    ufw_docker = InputPolicy::ufw_docker(&saved).zip(allow_rules.task_address);
                }
                firewalls.extend(read_iptables(program, family, &saved).await);
            }
        }
    }
    for base in bases {
        let table = exec::list_table(&base.table).await?;
        let tool = match base.table.1 == firewalld::TABLE {
            true => Tool::Firewalld,
            false => Tool::Nftables(base.qualified_name()),
        };
        let families = IpFamily::ALL
            .into_iter()
            .filter(|family| base.family().is_none_or(|own| own == *family));
        firewalls.extend(families.filter_map(|family| {
            InputPolicy::new(
                (tool.clone(), family),
                &rules::nftables::chains(&table, family),
                (&base.chain, base.drops),
            )
        }));
    }
    Ok(InputPolicies {
        firewalls,
        ufw_docker,
        uplink: uplink().unwrap_or_default(),
        addresses: IpFamily::ALL
            .into_iter()
            .filter_map(|family| allow_rules.host_address(family))
            .collect(),
    })
}

/// Fails if a rule below `base` uses an extension of iptables, whose options `nft` does not list.
async fn check_native(base: &ForeignBaseChain, family: IpFamily) -> Result<(), FirewallCommandError> {
    let table = exec::list_table(&base.table).await?;
    let chains = rules::nftables::chains(&table, family);
    let below = chains.reachable(&base.chain);
    let has_extension = objects(&table, "rule").any(|rule| {
        below.contains(rule["chain"].as_str().unwrap_or_default())
            && rule["expr"].to_string().contains("\"xt\"")
    });
    match has_extension {
        true => Err(FirewallCommandError::MixedTable(base.qualified_name())),
        false => Ok(()),
    }
}

/// Returns whether a host whose rules cannot be read has an input chain that might drop a packet.
async fn may_have_firewall(listing: &Value) -> bool {
    for base in base_chains(listing) {
        if base.hook != "input" {
            continue;
        }
        let Ok(table) = exec::list_table(&base.table).await else {
            return true;
        };
        if base.drops
            || !rules::nftables::chains(&table, IpFamily::V4)
                .rules(&base.chain)
                .is_empty()
        {
            return true;
        }
    }
    IpFamily::ALL
        .into_iter()
        .any(|family| exec::has_legacy_table(family, "filter"))
}

/// `saved` is the `filter` table as `iptables-save` prints it.
async fn read_iptables(program: String, family: IpFamily, saved: &str) -> Option<InputPolicy> {
    const BASE: &str = "INPUT";
    let sets = match saved.contains("--match-set") {
        true => exec::save_ipsets().await.map(|text| parse_ipsets(&text)).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the ipsets; rules that use them do not apply to published ports");
            IpSets::new()
        }),
        false => IpSets::new(),
    };
    let table = IptablesTable::parse(saved);
    let chains = table.chains(BASE, &sets);
    let has_chain = |names: [&str; 2]| names.iter().any(|name| saved.contains(&format!("\n:{name} ")));
    let tool = if has_chain(["ufw-user-input", "ufw6-user-input"]) {
        Tool::Ufw
    } else if has_chain(["INPUT_ZONES", "INPUT_POLICIES"]) {
        Tool::Firewalld
    } else {
        Tool::Iptables(program)
    };
    InputPolicy::new((tool, family), &chains, (BASE, table.has_drop_policy(BASE)))
}

/// Returns the interface of the default route.
fn uplink() -> Option<String> {
    let table = std::fs::read_to_string("/proc/thread-self/net/route").ok()?;
    let defaults = routes::entries(&table).filter(|route| route.mask.is_unspecified());
    defaults
        .min_by_key(|route| route.metric)
        .map(|route| route.device.to_owned())
}
