//! Queries the nodes for the published ports that their firewalls close, and words the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use shoal_core::scheduler::filter::PlacementRequest;
use shoal_core::short_list;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::port_set::{ClosedPorts, PortRange, PortSet};
use shoal_proto::object::service::{HostPort, ServiceSpec, TaskTemplate};
use shoal_proto::{level, wire};

use crate::api::Api;
use crate::dispatcher::{AgentRequest, AgentResponse};

/// Time limit for a node's verdict. After a change of its firewall, the agent waits for the rules to settle and repairs its
/// own, in up to two passes.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of nodes that a message names.
const NAMED_MAX: usize = 5;
/// The start of a command that opens a port in the forward rules of ufw-docker, from which no port is exempt.
const UFW_ROUTE: &str = "ufw route allow";

/// The verdicts of the nodes' firewalls on some ports.
#[derive(Default)]
pub(super) struct Screening {
    /// The names of the nodes that have each closure.
    closed: BTreeMap<ClosedPorts, Vec<String>>,
    /// The names of the nodes that have no closure for a range, but drop some of its clients.
    partly_closed: BTreeMap<PortRange, Vec<String>>,
    /// The name of each node that has given a verdict, and the ports that it publishes.
    screened: Vec<(String, PortSet)>,
    /// The ports of the nodes that have given no verdict.
    unknown: PortSet,
    /// The live nodes that did not respond in time.
    slow: Vec<String>,
    /// The nodes that responded without a verdict: their agent is too old, or cannot apply their firewall.
    unscreened: Vec<String>,
}

/// Returns the warnings of a write. `state` must be from after it, so that it has the ports that the leader has chosen.
pub(super) async fn warnings(api: &Api, state: &State, specs: &[ServiceSpec]) -> Vec<String> {
    if state.level() < level::FIFTH {
        return Vec::new();
    }
    let written = specs.iter().flat_map(|spec| {
        let ingress = spec.settings.ingress_ports.iter();
        let stored = state
            .service_named(&spec.name)
            .filter(|_| ingress.clone().any(|port| port.published_port == 0));
        let allocated = stored
            .into_iter()
            .flat_map(|service| &service.settings.ingress_ports);
        ingress.chain(allocated).map(HostPort::from)
    });
    let templates = Vec::from_iter(specs.iter().map(|spec| &spec.template));
    let screening = Screening::query(api, state, written.collect(), &templates).await;
    let bypass = &state.cluster_spec().firewall_bypass;
    [screening.messages(bypass), screening.missing_verdicts(bypass)].concat()
}

/// Returns the id, the name and the external ports of each node that has any. Every node has `ports`, except that a
/// host-mode port of `templates` is only on the nodes that suit its template.
fn ports_by_node(
    nodes: &[&Node],
    mut ports: BTreeSet<HostPort>,
    templates: &[&TaskTemplate],
) -> Vec<(NodeId, String, BTreeSet<HostPort>)> {
    let mut host_mode = Vec::new();
    for template in templates
        .iter()
        .filter(|template| !template.host_ports.is_empty())
    {
        for port in &template.host_ports {
            ports.remove(port);
        }
        host_mode.push((PlacementRequest::for_template(template), &template.host_ports));
    }
    let mut by_node = Vec::new();
    for node in nodes.iter().filter(|node| node.status.description.is_some()) {
        let mut own = ports.clone();
        for (placement, host_ports) in &host_mode {
            if placement.suitability_obstacle(node).is_none() {
                own.extend(host_ports.iter().cloned());
            }
        }
        own.retain(HostPort::is_external);
        if !own.is_empty() {
            by_node.push((node.id, node.name().into_owned(), own));
        }
    }
    by_node
}

/// Returns the request for a node's verdict on `ports`.
fn look_for(ports: &BTreeSet<HostPort>) -> AgentRequest {
    AgentRequest::LookForPorts(wire::LookForPorts {
        ports: Vec::new(),
        screened: ports.iter().map(Into::into).collect(),
    })
}

impl Screening {
    /// Queries every node for `ports`, and only the suitable ones for the host-mode ports of `templates`.
    pub(super) async fn query(
        api: &Api,
        state: &State,
        ports: BTreeSet<HostPort>,
        templates: &[&TaskTemplate],
    ) -> Self {
        let nodes: Vec<&Node> = state.nodes().map(AsRef::as_ref).collect();
        let queries = ports_by_node(&nodes, ports, templates);
        let queries = queries.into_iter().map(async |(node, name, ports)| {
            let is_absent = |state: &State| {
                let state = state.node(node).map(|node| node.status.state);
                matches!(state, None | Some(NodeState::Unknown | NodeState::Down)).then_some(())
            };
            let query = api
                .dispatcher
                .request_with_timeout(node, look_for(&ports), VERDICT_TIMEOUT);
            let response = tokio::select! {
                biased;
                () = api.store.wait_for(is_absent) => None,
                result = query => Some(result.ok().flatten()),
            };
            (name, response, ports)
        });
        let mut screening = Self::default();
        for (name, response, ports) in join_all(queries).await {
            screening.add_response(name, response, &ports);
        }
        screening
    }

    /// `response` is `None` if the node is down or has no agent, and `Some(None)` if the query failed.
    fn add_response(
        &mut self,
        node: String,
        response: Option<Option<AgentResponse>>,
        ports: &BTreeSet<HostPort>,
    ) {
        let numbers = ports.iter().map(|port| (port.protocol, port.published_port));
        match response {
            Some(Some(AgentResponse::Ports(report))) if report.is_screened => {
                self.screened.push((node.clone(), PortSet(numbers.collect())));
                return self.add_verdict(&node, report);
            }
            Some(Some(_)) => self.unscreened.push(node),
            Some(None) => self.slow.push(node),
            None => {}
        }
        self.unknown.0.extend(numbers);
    }

    fn add_verdict(&mut self, node: &str, report: wire::PortsSeen) {
        let closures = Vec::from_iter(report.closed.into_iter().flat_map(ClosedPorts::try_from));
        let exemptible = closures
            .iter()
            .filter(|closure| !closure.command.starts_with(UFW_ROUTE));
        let closed = PortSet::from_iter(exemptible.map(|closure| closure.range));
        let restricted: PortSet = report.restricted.parse().unwrap_or_default();
        for range in PortSet(&restricted.0 - &closed.0).ranges() {
            self.partly_closed.entry(range).or_default().push(node.to_owned());
        }
        for closure in closures {
            self.closed.entry(closure).or_default().push(node.to_owned());
        }
    }

    /// Adds each port that would lose clients, or might, to `bypass`.
    pub(super) fn keep_open(&self, bypass: &mut PortSet) {
        let exemptible = self
            .closed
            .keys()
            .filter(|closure| !closure.command.starts_with(UFW_ROUTE));
        let closed = exemptible.map(|closure| closure.range);
        let ranges = closed.chain(self.partly_closed.keys().copied());
        bypass.0.extend(PortSet::from_iter(ranges).0);
        bypass.0.extend(&self.unknown.0);
    }

    /// Returns the warnings that follow [`Self::keep_open`].
    pub(super) fn kept_open(&self, bypass: &PortSet) -> Vec<String> {
        let unknown = (!self.unknown.0.is_empty()).then(|| {
            format!(
                "some nodes did not report their firewalls, so these ports stay open past them: {0}; allow their clients \
                 on each host, then run `shoal cluster update --bypass-firewall-rm {0}`",
                self.unknown
            )
        });
        self.messages(bypass).into_iter().chain(unknown).collect()
    }

    /// Names the live nodes that have given no verdict. A node that is down has its own alarm.
    fn missing_verdicts(&self, bypass: &PortSet) -> Vec<String> {
        let slow = (!self.slow.is_empty()).then(|| {
            let nodes = short_list(self.slow.clone(), NAMED_MAX);
            format!("no response from {nodes} on whether a firewall blocks the published ports: see `shoal network doctor`")
        });
        let ports = PortSet(&self.unknown.0 - &bypass.0);
        let unscreened = (!self.unscreened.is_empty() && !ports.0.is_empty()).then(|| {
            let nodes = short_list(self.unscreened.clone(), NAMED_MAX);
            format!(
                "port {ports} may be open to everyone on {nodes}, where the agent does not apply the host's firewall: \
                 upgrade an agent older than 0.5.0, or else see `shoal network doctor`"
            )
        });
        slow.into_iter().chain(unscreened).collect()
    }

    /// Describes the ports that no client reaches, and those that are open against a firewall's rules.
    pub(super) fn messages(&self, bypass: &PortSet) -> Vec<String> {
        let mut messages = Vec::new();
        for (
            ClosedPorts {
                range,
                command,
                is_limited,
                only_ipv6,
            },
            nodes,
        ) in &self.closed
        {
            let nodes = short_list(nodes.clone(), NAMED_MAX);
            let family = if *only_ipv6 { " over IPv6" } else { "" };
            let (open, closed) = PortSet::from_iter([*range])
                .0
                .into_iter()
                .partition(|port| bypass.0.contains(port) && !command.starts_with(UFW_ROUTE));
            let (open, closed) = (PortSet(open), PortSet(closed));
            if !open.0.is_empty() {
                messages.push(format!(
                    "port {open} is open to everyone{family}, past the firewall of {nodes}: allow its clients there, as \
                     with `{command}`, then run `shoal cluster update --bypass-firewall-rm {open}`"
                ));
            }
            if !closed.0.is_empty() && !is_limited {
                let narrow = for_one_address(command).map(|narrow| format!("; for one client, `{narrow}`"));
                let narrow = narrow.unwrap_or_default();
                messages.push(format!(
                    "the firewall of {nodes} blocks port {closed}{family}: to open it to everyone, run `{command}` there{narrow}"
                ));
            }
        }
        for (range, nodes) in &self.partly_closed {
            let open = PortSet(&PortSet::from_iter([*range]).0 & &bypass.0);
            let nodes = short_list(nodes.clone(), NAMED_MAX);
            if !open.0.is_empty() {
                messages.push(format!(
                    "port {open} is open to everyone, past the firewall of {nodes}, which drops some addresses or \
                     interfaces: check that it allows the port's clients, then run \
                     `shoal cluster update --bypass-firewall-rm {open}`"
                ));
            }
        }
        messages.extend(self.gaps(bypass));
        messages
    }

    /// Describes the ports that some firewalls restrict, and other nodes that publish them do not.
    fn gaps(&self, bypass: &PortSet) -> Vec<String> {
        let closed_on = |is_wanted: &dyn Fn(&[String]) -> bool| {
            let closures = self
                .closed
                .iter()
                .filter(|(closure, nodes)| !closure.only_ipv6 && is_wanted(nodes));
            PortSet::from_iter(closures.map(|(closure, _)| closure.range)).0
        };
        let restricted = &closed_on(&|_| true) - &bypass.0;
        let mut open = BTreeMap::<_, Vec<_>>::new();
        for (node, published) in &self.screened {
            let unrestricted = &published.0 - &closed_on(&|nodes| nodes.contains(node));
            let ports = PortSet(&restricted & &unrestricted);
            for range in ports.ranges() {
                open.entry(range).or_default().push(node.clone());
            }
        }
        let message = |(range, nodes)| {
            let nodes = short_list(nodes, NAMED_MAX);
            format!(
                "port {range} is open to everyone on {nodes}: if it should be private, restrict it in a firewall there too"
            )
        };
        open.into_iter().map(message).collect()
    }
}

/// Returns the form of an agent's command that admits a single address, for ufw and iptables.
fn for_one_address(command: &str) -> Option<String> {
    if command.starts_with(UFW_ROUTE) {
        return Some(command.replace(" to any ", " from ADDRESS to any "));
    }
    if let Some(port) = command.strip_prefix("ufw allow ") {
        let (numbers, protocol) = port.split_once('/')?;
        return Some(format!(
            "ufw allow from ADDRESS to any port {numbers} proto {protocol}"
        ));
    }
    let rule = command.strip_suffix(" -j ACCEPT")?;
    Some(format!("{rule} -s ADDRESS -j ACCEPT"))
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::object::node::{Node, NodeDescription, NodeStatus};
    use shoal_proto::object::port_set::PortSet;
    use shoal_proto::object::service::{HostPort, TaskTemplate};
    use shoal_proto::time::Timestamp;
    use shoal_proto::wire;

    use super::{AgentResponse, Screening, ports_by_node};

    fn ports(text: &str) -> PortSet {
        text.parse().unwrap()
    }

    #[test]
    fn port_that_only_some_clients_would_lose_is_kept_open_and_listed() {
        let report = wire::PortsSeen {
            restricted: "443/tcp".to_owned(),
            ..Default::default()
        };
        let (mut screening, mut bypass) = (Screening::default(), PortSet::default());
        screening.add_verdict("h1", report);
        screening.add_verdict("h2", wire::PortsSeen::default());
        assert_eq!(screening.messages(&bypass), [""; 0], "a ban is no reason to warn");
        screening.keep_open(&mut bypass);
        assert_eq!(bypass, ports("443"));
        let warnings = screening.kept_open(&bypass);
        let expected = "port 443/tcp is open to everyone, past the firewall of h1, which drops some";
        assert!(
            warnings.len() == 1 && warnings[0].starts_with(expected),
            "{warnings:?}"
        );
    }

    /// Returns the verdicts of h1, h2 and so on, on the ports 80 and 81. Each closes one range or none, to all clients
    /// or to most.
    fn verdicts(nodes: &[Option<(&str, bool)>]) -> Screening {
        let mut screening = Screening::default();
        for (index, closure) in nodes.iter().enumerate() {
            let closed = closure.map(|(range, is_limited)| wire::ClosedPorts {
                range: range.to_owned(),
                command: "open it".to_owned(),
                is_limited,
                only_ipv6: false,
            });
            let report = wire::PortsSeen {
                restricted: closure.map_or("", |(range, _)| range).to_owned(),
                closed: Vec::from_iter(closed),
                is_screened: true,
                ..Default::default()
            };
            let response = Some(Some(AgentResponse::Ports(report)));
            let published = [80, 81].map(|port| HostPort::tcp(port, port));
            screening.add_response(format!("h{}", index + 1), response, &published.into());
        }
        screening
    }

    #[test]
    fn messages_name_blocked_and_bypassed_ports_but_not_limited_ones() {
        assert_eq!(verdicts(&[None, None]).messages(&ports("80")), [""; 0]);
        assert_eq!(verdicts(&[Some(("80", true))]).messages(&ports("")), [""; 0]);
        assert_eq!(
            verdicts(&[Some(("80-81", false)); 2]).messages(&ports("81")),
            [
                "port 81/tcp is open to everyone, past the firewall of h1 and h2: allow its clients there, as with \
                 `open it`, then run `shoal cluster update --bypass-firewall-rm 81/tcp`",
                "the firewall of h1 and h2 blocks port 80/tcp: to open it to everyone, run `open it` there",
            ]
        );
    }

    #[test]
    fn gaps_name_the_nodes_that_leave_a_restricted_port_open() {
        let screening = verdicts(&[Some(("80-81", true)), Some(("80", false)), None]);
        let gaps = screening.gaps(&ports(""));
        assert_eq!(
            Vec::from_iter(gaps.iter().filter_map(|gap| gap.split(':').next())),
            [
                "port 80-81/tcp is open to everyone on h3",
                "port 81/tcp is open to everyone on h2"
            ]
        );
        assert_eq!(screening.gaps(&ports("80-81")), [""; 0]);
    }

    #[test]
    fn host_mode_port_is_screened_only_on_the_nodes_that_its_constraints_allow() {
        let nodes = [1_u8, 2].map(|number| Node {
            id: NodeId::new(Timestamp::ZERO, number.into()),
            meta: Default::default(),
            plan: Default::default(),
            status: NodeStatus {
                description: Some(NodeDescription {
                    hostname: format!("h{number}"),
                    ..Default::default()
                }),
                ..Default::default()
            },
        });
        let mut template = TaskTemplate::default();
        template.host_ports.push(HostPort::tcp(81, 81));
        template
            .placement
            .constraints
            .push("node.hostname == h1".to_owned());
        let screened = |everywhere: &[u16]| {
            let everywhere = everywhere.iter().map(|port| HostPort::tcp(*port, *port));
            let mut found = Vec::new();
            for (_, name, own) in ports_by_node(&nodes.each_ref(), everywhere.collect(), &[&template]) {
                found.extend(own.iter().map(|port| format!("{name}:{}", port.published_port)));
            }
            found
        };
        assert_eq!(screened(&[]), ["h1:81"]);
        assert_eq!(screened(&[80, 81]), ["h1:80", "h1:81", "h2:80"]);
    }

    #[test]
    fn node_is_no_gap_for_a_port_that_it_does_not_publish() {
        let mut screening = verdicts(&[Some(("80-81", true))]);
        let report = AgentResponse::Ports(wire::PortsSeen {
            is_screened: true,
            ..Default::default()
        });
        screening.add_response(
            "h2".to_owned(),
            Some(Some(report)),
            &[HostPort::tcp(80, 80)].into(),
        );
        let gaps = screening.gaps(&ports("")).concat();
        assert!(
            gaps.starts_with("port 80/tcp is open to everyone on h2:"),
            "{gaps}"
        );
    }

    #[test]
    fn connected_node_without_a_verdict_is_named() {
        let warnings = |response, bypass: &str| {
            let mut screening = verdicts(&[None]);
            screening.add_response("h2".to_owned(), response, &[HostPort::tcp(5432, 5432)].into());
            screening.missing_verdicts(&ports(bypass)).concat()
        };
        let report = |is_screened| {
            Some(Some(AgentResponse::Ports(wire::PortsSeen {
                is_screened,
                ..Default::default()
            })))
        };
        assert!(warnings(report(false), "").starts_with("port 5432/tcp may be open to everyone on h2,"));
        assert!(warnings(Some(None), "").starts_with("no response from h2 "));
        assert_eq!(warnings(report(false), "5432"), "", "the port is open by choice");
        assert_eq!(warnings(report(true), ""), "", "the node has no firewall");
        assert_eq!(warnings(None, ""), "", "the node is down");
    }

    /// Returns the messages for a node on which `command` opens port 5432.
    fn messages_for(command: &str, bypass: &str) -> String {
        let report = wire::PortsSeen {
            closed: vec![wire::ClosedPorts {
                range: "5432".to_owned(),
                command: command.to_owned(),
                is_limited: false,
                only_ipv6: false,
            }],
            ..Default::default()
        };
        let mut screening = Screening::default();
        screening.add_verdict("h1", report);
        screening.messages(&ports(bypass)).concat()
    }

    #[test]
    fn blocked_port_has_a_command_for_one_client() {
        for (command, narrow) in [
            (
                "ufw allow 5432/tcp",
                "ufw allow from ADDRESS to any port 5432 proto tcp",
            ),
            (
                "iptables -I INPUT -j ACCEPT",
                "iptables -I INPUT -s ADDRESS -j ACCEPT",
            ),
        ] {
            let message = messages_for(command, "");
            assert!(
                message.ends_with(&format!("`{command}` there; for one client, `{narrow}`")),
                "{message}"
            );
        }
    }

    #[test]
    fn ufw_docker_blocks_a_port_that_bypasses_the_firewall() {
        let message = messages_for("ufw route allow to any port 80 proto tcp", "5432");
        assert!(
            message.starts_with("the firewall of h1 blocks port 5432/tcp:"),
            "{message}"
        );
    }
}
