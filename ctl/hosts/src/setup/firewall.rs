//! Checks that the hosts can reach the managers' port, and opens it to them where ufw or firewalld blocks it. The agents open the
//! other ports themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::anyhow;
use shoal_identity::DEFAULT_PORT;
use shoal_proto::object::node::NodeRole;

use super::host::Host;
use super::plan::{PlanOptions, PlannedHost};
use super::survey::{Problems, for_all};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
}

impl Firewall {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Ufw => "ufw",
            Self::Firewalld => "firewalld",
        }
    }
}

/// The rules that open the managers' port in one host's firewall.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opening {
    pub(super) firewall: Firewall,
    /// The hosts that may connect, or `None` for everyone.
    sources: Option<BTreeSet<IpAddr>>,
}

impl Opening {
    /// Returns the shell command that adds the rules, also for later boots.
    pub fn command(&self) -> String {
        let rule = |source: Option<&IpAddr>| match (self.firewall, source) {
            (Firewall::Ufw, None) => format!("ufw allow {DEFAULT_PORT}/tcp"),
            (Firewall::Ufw, Some(source)) => {
                format!("ufw allow from {source} to any port {DEFAULT_PORT} proto tcp")
            }
            (Firewall::Firewalld, None) => format!("--add-port={DEFAULT_PORT}/tcp"),
            (Firewall::Firewalld, Some(source)) => format!(
                "--add-rich-rule='rule family=ipv{} source address={source} port port={DEFAULT_PORT} protocol=tcp accept'",
                if source.is_ipv4() { 4 } else { 6 }
            ),
        };
        let rules = match &self.sources {
            Some(sources) => sources.iter().map(Some).map(rule).collect(),
            None => vec![rule(None)],
        };
        match self.firewall {
            Firewall::Ufw => rules.join(" && "),
            // Without a reload, which would discard the settings of other programs.
            Firewall::Firewalld => format!(
                "firewall-cmd {0} && firewall-cmd --permanent {0}",
                rules.join(" ")
            ),
        }
    }
}

/// Returns those of `managers` that one of `hosts` cannot reach, and that are none of these hosts.
pub async fn blocked_managers(hosts: &[Host<'_>], managers: &[IpAddr]) -> BTreeSet<IpAddr> {
    let mut others = managers.to_vec();
    others.retain(|address| !hosts.iter().any(|host| host.facts.has_address(*address)));
    // The plan repeats the check, and reports its errors.
    let results = for_all(hosts, async |host| {
        host.blocked_managers(&others).await.unwrap_or_default()
    })
    .await;
    results.into_iter().flatten().collect()
}

/// Plans to open the port on each named manager that has a firewall and is blocked. Any other blocked one is a problem.
pub(super) async fn plan(hosts: &mut [PlannedHost<'_>], options: &PlanOptions<'_>, problems: &mut Problems) {
    let managers = &options.manager_addresses;
    let named = hosts.iter().filter_map(|planned| match planned.plan.join {
        Some(join) => Some(join.ip),
        None => planned.host.cluster_address(options.address_rule).ok(),
    });
    let mut cluster = BTreeSet::from_iter(named);
    cluster.extend(options.node_addresses.iter().chain(managers));
    for (address, source) in find_blocked(hosts, managers, problems).await {
        match hosts.iter_mut().find(|planned| planned.has_address(address)) {
            Some(PlannedHost { host, plan }) if let Some(firewall) = host.facts.firewall => {
                let sources = cluster.iter().copied().filter(|source| *source != address);
                let sources = (!admits_everyone(options, address)).then(|| sources.collect());
                plan.opens = Some(Opening { firewall, sources });
            }
            Some(_) => report(
                problems,
                &source,
                address,
                "open that port in the firewalls between them",
            ),
            None => report(
                problems,
                &source,
                address,
                "open that port in the firewalls between them, or name that host too, to have its ufw or firewalld opened",
            ),
        }
    }
}

/// Returns whether a manager's port is opened to all addresses. A member's port is not: if it is blocked, its operator has
/// restricted it.
fn admits_everyone(options: &PlanOptions<'_>, manager: IpAddr) -> bool {
    options.has_direct_clients && !options.node_addresses.contains(&manager)
}

/// Opens the planned ports, and checks that this has helped. `managers` are the addresses of the current managers.
pub async fn open_ports(hosts: &[PlannedHost<'_>], managers: &[IpAddr]) -> anyhow::Result<()> {
    let mut problems = Problems::default();
    let opening = Vec::from_iter(
        hosts
            .iter()
            .filter_map(|planned| Some((&planned.host, planned.plan.opens.as_ref()?))),
    );
    if opening.is_empty() {
        return Ok(());
    }
    for (host, rules) in opening {
        problems.keep(&host.label, host.open_port(rules).await);
    }
    for (address, source) in find_blocked(hosts, managers, &mut problems).await {
        report(
            &mut problems,
            &source,
            address,
            "another firewall or rule blocks it, such as the provider's",
        );
    }
    problems.end_steps()
}

/// Returns the current and new managers that some host cannot reach, each with the first such host.
async fn find_blocked(
    hosts: &[PlannedHost<'_>],
    managers: &[IpAddr],
    problems: &mut Problems,
) -> BTreeMap<IpAddr, String> {
    let new_managers = hosts
        .iter()
        .filter(|planned| planned.plan.role == NodeRole::Manager);
    let new = Vec::from_iter(new_managers.filter_map(|planned| Some(planned.plan.join?.ip)));
    let probes = for_all(hosts, async |planned| {
        // A member has its connections to the current managers already.
        let current = managers.iter().filter(|_| planned.plan.join.is_some());
        let targets = Vec::from_iter(
            current
                .chain(&new)
                .copied()
                .filter(|address| !planned.has_address(*address)),
        );
        (&planned.host.label, planned.host.blocked_managers(&targets).await)
    });
    let mut blocked = BTreeMap::new();
    for (label, result) in probes.await {
        for address in problems.keep(label, result).unwrap_or_default() {
            blocked.entry(address).or_insert_with(|| label.clone());
        }
    }
    blocked
}

fn report(problems: &mut Problems, source: &str, manager: IpAddr, remedy: &str) {
    let error = anyhow!("it cannot reach TCP port {DEFAULT_PORT} of the manager at {manager}: {remedy}");
    problems.keep::<()>(source, Err(error));
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::admits_everyone;
    use crate::setup::{ManagerChoice, Packages, PlanOptions};

    #[test]
    fn only_a_new_manager_is_opened_to_direct_clients() {
        let packages = Packages::open(&[]).unwrap();
        let (member, new) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let options = |has_direct_clients| PlanOptions {
            packages: &packages,
            cluster: Some("c"),
            managers: ManagerChoice::All,
            address_rule: None,
            manager_addresses: vec![member],
            node_addresses: vec![member],
            has_direct_clients,
        };
        assert!(admits_everyone(&options(true), new));
        assert!(!admits_everyone(&options(true), member));
        assert!(!admits_everyone(&options(false), new));
    }
}
