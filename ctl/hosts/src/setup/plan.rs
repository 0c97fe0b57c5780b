//! Decides what each host needs to become a node: its role, its address, a package, and a join.

use std::net::IpAddr;

use anyhow::{bail, ensure};
use shoal_identity::DEFAULT_PORT;
use shoal_proto::object::node::NodeRole;
use shoal_terminal::render::table;

use super::address::{self, AddressRule, ClusterAddress};
use super::facts::HostFacts;
use super::firewall::{self, Opening};
use super::host::Host;
use super::package::{Package, PackageFormat, Packages};
use super::survey::{Problems, for_all};

/// Selects the hosts that are to be managers.
#[derive(Debug, Clone, Copy)]
pub enum ManagerChoice {
    /// The first hosts that are not members yet, until this many of the named hosts are managers.
    UpTo(usize),
    All,
    None,
}

/// The inputs of a plan besides the hosts.
pub struct PlanOptions<'a> {
    pub packages: &'a Packages,
    /// The cluster to which hosts may already belong.
    pub cluster: Option<&'a str>,
    pub managers: ManagerChoice,
    /// The rule for hosts that have none of their own.
    pub address_rule: Option<&'a AddressRule>,
    /// The addresses of the cluster's current managers.
    pub manager_addresses: Vec<IpAddr>,
    /// The addresses of its current nodes.
    pub node_addresses: Vec<IpAddr>,
    /// Whether workstations connect to the managers' port without SSH, from addresses that are not known.
    pub has_direct_clients: bool,
}

/// What one host needs.
#[derive(Debug)]
pub struct JoinPlan<'a> {
    pub role: NodeRole,
    /// The package to install, or `None` to keep the installed one.
    pub package: Option<&'a Package>,
    /// The address to join with, or `None` if the host is a complete and running node.
    pub join: Option<ClusterAddress>,
    /// The rules that open the managers' port in the host's firewall.
    pub opens: Option<Opening>,
}

pub struct PlannedHost<'a> {
    pub host: Host<'a>,
    pub plan: JoinPlan<'a>,
}

impl PlannedHost<'_> {
    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.plan.join.is_some_and(|join| join.ip == address) || self.host.facts.has_address(address)
    }
}

/// Plans each host, and runs the installer's checks on those that will change.
pub async fn plan_joins<'a>(
    hosts: Vec<Host<'a>>,
    options: &PlanOptions<'a>,
    problems: &mut Problems,
) -> Vec<PlannedHost<'a>> {
    let roles = roles(
        &hosts.iter().map(|host| &host.facts).collect::<Vec<_>>(),
        options.managers,
    );
    let mut planned = Vec::new();
    for (host, role) in hosts.into_iter().zip(roles) {
        let rule = host.argument.address.as_ref().or(options.address_rule);
        let plan = problems.keep(&host.label, plan_host(&host.facts, role, rule, options));
        planned.extend(plan.map(|plan| PlannedHost { host, plan }));
    }
    let changing = planned.iter().filter(|planned| planned.plan.join.is_some());
    for (label, result) in for_all(changing, async |PlannedHost { host, plan }| {
        (&host.label, host.check(plan.package).await)
    })
    .await
    {
        problems.keep(label, result);
    }
    firewall::plan(&mut planned, options, problems).await;
    planned
}

/// Assigns the roles. A manager stays one, and [`ManagerChoice::UpTo`] adds none that would make their number even.
fn roles(hosts: &[&HostFacts], choice: ManagerChoice) -> Vec<NodeRole> {
    let is_manager = |facts: &HostFacts| facts.membership.as_ref().is_some_and(|member| member.has_manager);
    let mut vacancies = match choice {
        ManagerChoice::UpTo(wanted) => {
            let current = hosts.iter().filter(|facts| is_manager(facts)).count();
            let reachable =
                wanted.min(current + hosts.iter().filter(|facts| facts.membership.is_none()).count());
            let odd = reachable - usize::from(reachable > 0 && reachable.is_multiple_of(2));
            odd.saturating_sub(current)
        }
        ManagerChoice::All | ManagerChoice::None => 0,
    };
    let mut role = |facts: &HostFacts| {
        if is_manager(facts) || matches!(choice, ManagerChoice::All) {
            NodeRole::Manager
        } else if facts.membership.is_none() && vacancies > 0 {
            vacancies -= 1;
            NodeRole::Manager
        } else {
            NodeRole::Worker
        }
    };
    hosts.iter().map(|facts| role(facts)).collect()
}

fn plan_host<'a>(
    facts: &HostFacts,
    role: NodeRole,
    rule: Option<&AddressRule>,
    options: &PlanOptions<'a>,
) -> anyhow::Result<JoinPlan<'a>> {
    let installed = facts.installation.as_ref();
    if let Some(member) = &facts.membership {
        if options.cluster != Some(&member.cluster) {
            bail!(
                "it already belongs to cluster {}. To add hosts to that cluster, use `shoal node add`; to free this host, run \
                 `shoal node rm` there, or `shoal-agent leave` and `shoal-manager leave` on the host",
                member.cluster
            );
        }
        let has_role = member.has_agent && (member.has_manager || role == NodeRole::Worker);
        if has_role && installed.is_some_and(|installed| installed.is_running) {
            let (package, join) = (None, None);
            return Ok(JoinPlan {
                role,
                package,
                join,
                opens: None,
            });
        }
        ensure!(
            role == NodeRole::Worker || installed.is_none_or(|installed| installed.has_manager),
            "it has no manager program: run install.sh there, without --agent-only"
        );
    }
    let package = match (installed, options.packages.select(facts)) {
        // A member's programs change only by an upgrade.
        (Some(_), _) if facts.membership.is_some() => None,
        (Some(installed), Ok(package)) if package.is_running_on(facts) && installed.has_manager => None,
        (Some(installed), Err(_)) if installed.format != PackageFormat::Tarball => None,
        (_, package) => Some(package?),
    };
    let join = Some(address::choose(
        &facts.addresses,
        rule,
        &options.manager_addresses,
    )?);
    Ok(JoinPlan {
        role,
        package,
        join,
        opens: None,
    })
}

/// Renders the plan as a table. With `creates`, the first host creates the cluster.
pub fn render_plan(hosts: &[PlannedHost<'_>], creates: bool) -> String {
    let rows = hosts
        .iter()
        .enumerate()
        .map(|(index, PlannedHost { host, plan })| {
            let mut steps = Vec::from_iter(
                plan.opens
                    .as_ref()
                    .map(|opening| format!("open {DEFAULT_PORT}/tcp in {}", opening.firewall.name())),
            );
            if plan.join.is_some() {
                steps.extend(
                    host.facts
                        .is_engine_stopped
                        .then(|| "start the Docker Engine".to_owned()),
                );
                let shoal = plan.package.map(|package| format!("Shoal {}", package.release()));
                let installs: Vec<_> = host.facts.lacks.iter().cloned().chain(shoal).collect();
                steps.extend((!installs.is_empty()).then(|| format!("install {}", installs.join(", "))));
                steps.push(
                    if creates && index == 0 {
                        "create the cluster"
                    } else {
                        "join"
                    }
                    .to_owned(),
                );
            }
            let address = plan.join.map_or("-".to_owned(), |address| address.ip.to_string());
            let steps = if steps.is_empty() {
                "none: already a node".to_owned()
            } else {
                steps.join("; ")
            };
            [host.label.clone(), plan.role.to_string(), address, steps]
        });
    table::render(&["HOST", "ROLE", "CLUSTER ADDRESS", "STEPS"], rows)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::node::NodeRole;

    use super::{HostFacts, ManagerChoice, Packages, PlanOptions, plan_host, roles};

    /// Returns the roles for hosts that are bare (`-`), workers (`w`) or managers (`m`), in the same letters.
    fn assigned(hosts: &str, choice: ManagerChoice) -> String {
        let facts = hosts.chars().map(|host| match host {
            'm' => HostFacts::parse("cluster=c\njoined=manager"),
            'w' => HostFacts::parse("cluster=c\njoined=agent"),
            _ => HostFacts::default(),
        });
        let facts: Vec<_> = facts.collect();
        let roles = roles(&facts.iter().collect::<Vec<_>>(), choice);
        roles
            .iter()
            .map(|role| if *role == NodeRole::Manager { 'm' } else { 'w' })
            .collect()
    }

    #[test]
    fn keeps_the_number_of_managers_odd_and_members_in_their_roles() {
        for (hosts, expected) in [
            ("-", "m"),
            ("--", "mw"),
            ("----", "mmmw"),
            ("mm--", "mmmw"),
            ("mw-", "mww"),
            ("-mmm", "wmmm"),
        ] {
            assert_eq!(assigned(hosts, ManagerChoice::UpTo(3)), expected, "{hosts}");
        }
        assert_eq!(assigned("w-", ManagerChoice::All), "mm");
        assert_eq!(assigned("m-", ManagerChoice::None), "mw");
    }

    #[test]
    fn member_keeps_its_programs_and_joins_only_if_incomplete() {
        let packages = Packages::open(&[]).unwrap();
        let options = PlanOptions {
            packages: &packages,
            cluster: Some("c"),
            managers: ManagerChoice::None,
            address_rule: None,
            manager_addresses: Vec::new(),
            node_addresses: Vec::new(),
            has_direct_clients: false,
        };
        let plan = |facts: &str| {
            let facts = HostFacts::parse(&format!(
                "address=eth0 10.0.0.2/24\nformat=tarball\nprogram=agent\nprogram=manager\n{facts}"
            ));
            let plan =
                plan_host(&facts, NodeRole::Manager, None, &options).map_err(|error| error.to_string())?;
            assert!(plan.package.is_none());
            Ok::<_, String>(plan.join.is_some())
        };
        assert_eq!(plan("cluster=c\njoined=agent\njoined=manager"), Ok(false));
        assert_eq!(plan("cluster=c\njoined=manager"), Ok(true));
        assert_eq!(
            plan("cluster=c\njoined=agent\njoined=manager\nstopped=agent"),
            Ok(true)
        );
        assert!(
            plan("cluster=other\njoined=agent")
                .unwrap_err()
                .contains("already belongs to cluster other")
        );
    }
}
