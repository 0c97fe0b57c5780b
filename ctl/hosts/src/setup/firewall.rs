//! Checks that the hosts can reach the managers' port, and opens it where ufw or firewalld blocks it. The agents open the
//! other ports themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::anyhow;
use shoal_identity::DEFAULT_PORT;
use shoal_proto::object::node::NodeRole;

use super::plan::PlannedHost;
use super::survey::{Problems, for_all};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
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

    pub fn open_command(self) -> String {
        match self {
            Self::Ufw => format!("ufw allow {DEFAULT_PORT}/tcp"),
            // Without a reload, which would discard the settings of other programs.
            Self::Firewalld => format!(
                "firewall-cmd --add-port={DEFAULT_PORT}/tcp && firewall-cmd --permanent --add-port={DEFAULT_PORT}/tcp"
            ),
        }
    }
}

/// Plans to open the port on each named manager that has a firewall and is blocked. Any other blocked one is a problem.
pub(super) async fn plan(hosts: &mut [PlannedHost<'_>], managers: &[IpAddr], problems: &mut Problems) {
    for (address, source) in find_blocked(hosts, managers, problems).await {
        match hosts.iter_mut().find(|planned| planned.has_address(address)) {
            Some(PlannedHost { host, plan }) if host.facts.firewall.is_some() => {
                plan.opens = host.facts.firewall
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

/// Opens the planned ports, and checks that this has helped. `managers` are the addresses of the current managers.
pub async fn open_ports(hosts: &[PlannedHost<'_>], managers: &[IpAddr]) -> anyhow::Result<()> {
    let mut problems = Problems::default();
    let opening = Vec::from_iter(
        hosts
            .iter()
            .filter_map(|planned| Some((&planned.host, planned.plan.opens?))),
    );
    if opening.is_empty() {
        return Ok(());
    }
    for (host, firewall) in opening {
        problems.keep(&host.label, host.open_port(firewall).await);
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
