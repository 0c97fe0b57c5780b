//! Tests of a node's network view: the peers, networks, services and endpoints (task addresses) that the node
//! must reach. An endpoint's `mesh` is the network over which published ports are forwarded to it.
//!
//! Unless a test says otherwise, it inspects the view of the node `here`, and `there` is a second node.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_proto::id::{NetworkId, NodeId, ServiceId, StackId, TaskId};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::view::{EndpointState, Isolation, TrafficEncryption, View};
use shoal_proto::net::wireguard_key::WireGuardKey;
use shoal_proto::object::network::{ENCRYPTED_OPTION, INGRESS_NAME, Network, NetworkSpec, ingress_network};
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::release::{Release, ReleasePhase, ReleasePolicy, Strategy};
use shoal_proto::object::service::{EndpointMode, IngressPort, NetworkTarget, TaskNetwork, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};

use super::{ViewBuilder, may_change_views, view_for};
use crate::fixture::{Fixture, TestService};
use crate::state::Change;

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 0, last)
}

/// Adds a node with an overlay number and an address, as after its agent's first session.
fn node(fixture: &mut Fixture) -> NodeId {
    let id = fixture.node();
    let number = u16::try_from(fixture.state.nodes().count()).unwrap();
    fixture.edit_node(id, |node| node.plan.overlay = OverlayNumber::new(number).ok());
    status(fixture, id, |node| {
        node.status.addr = Some(IpAddr::V4(Ipv4Addr::new(192, 0, 2, number as u8)));
    });
    id
}

/// Applies `edit` to a node's status.
fn status(fixture: &mut Fixture, id: NodeId, edit: impl FnOnce(&mut Node)) {
    let mut node = Node::clone(fixture.state.node(id).unwrap());
    edit(&mut node);
    node.status.version += 1;
    fixture.change(Change::NodeStatus {
        node: id,
        status: Box::new(node.status),
    });
}

/// Adds a running task with the address 10.1.0.`last_octet` on `network`. The octet is also its slot number.
fn task(
    fixture: &mut Fixture,
    web: TestService,
    node: NodeId,
    (network, last_octet): (NetworkId, u8),
) -> TaskId {
    fixture.task_with(web, last_octet.into(), Some(node), |task| {
        task.status.state = TaskState::Running;
        task.plan.addresses = vec![(network, address(last_octet))];
    })
}

/// Publishes port 8080 of the service on every node.
fn publish(fixture: &mut Fixture, service: ServiceId) {
    fixture.edit_service(service, |service| {
        service.settings.ingress_ports = vec![IngressPort::tcp(8080, 80)];
    });
}

/// Returns whether the task's endpoint is ready, or `None` if the view has no endpoint for it.
fn ready(view: &View, task: TaskId) -> Option<bool> {
    let endpoint = view.endpoints.get(&task)?;
    Some(endpoint.state == EndpointState::Ready)
}

#[test]
fn view_contains_only_attached_networks() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let (net, other) = (
        fixture.network("net", "10.1.0.0/24"),
        fixture.network("other", "10.2.0.0/24"),
    );
    let (web, api) = (
        fixture.service_on("web", 2, &[net]),
        fixture.service_on("api", 1, &[other]),
    );
    let local = task(&mut fixture, web, here, (net, 1));
    let remote = task(&mut fixture, web, there, (net, 2));
    let hidden = fixture.task_with(api, 1, Some(there), |task| {
        task.plan.addresses = vec![(other, Ipv4Addr::new(10, 2, 0, 1))];
    });
    let view = view_for(&fixture.state, here);
    assert_eq!(
        view.peers.keys().copied().collect::<BTreeSet<_>>(),
        [here, there].into()
    );
    assert_eq!(view.networks.keys().copied().collect::<Vec<_>>(), [net]);
    assert_eq!(view.services.keys().copied().collect::<Vec<_>>(), [web.id]);
    assert_eq!(
        view.endpoints.keys().copied().collect::<BTreeSet<_>>(),
        [local, remote].into()
    );
    assert_eq!(view.endpoints[&remote].addresses[&net], address(2));
    assert!(
        view_for(&fixture.state, there).endpoints.contains_key(&hidden),
        "a task is in the view of its own node"
    );
}

#[test]
fn view_includes_services_without_tasks() {
    let mut fixture = Fixture::new();
    let here = node(&mut fixture);
    let net = fixture.network("net", "10.1.0.0/24");
    let (web, empty, round_robin) = (
        fixture.service_on("web", 1, &[net]),
        fixture.service_on("empty", 1, &[net]),
        fixture.service_on("robin", 1, &[net]),
    );
    fixture.edit_service(empty.id, |empty| empty.addresses = vec![(net, address(9))]);
    fixture.edit_service(round_robin.id, |round_robin| {
        round_robin.addresses = vec![(net, address(10))];
        round_robin.settings.endpoint = EndpointMode::DnsRoundRobin;
    });
    task(&mut fixture, web, here, (net, 1));
    let view = view_for(&fixture.state, here);
    assert_eq!(view.services[&empty.id].addresses[&net], address(9));
    assert!(view.services[&round_robin.id].addresses.is_empty());
    for service in [web.id, empty.id, round_robin.id] {
        assert_eq!(view.services[&service].aliases[&net], Vec::<String>::new());
    }
}

#[test]
fn endpoint_is_ready_only_while_its_task_runs_on_a_live_node() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let net = fixture.network("net", "10.1.0.0/24");
    let web = fixture.service_on("web", 3, &[net]);
    task(&mut fixture, web, here, (net, 1));
    let starting = fixture.task_with(web, 2, Some(there), |task| {
        task.plan.addresses = vec![(net, address(2))];
    });
    let stopping = task(&mut fixture, web, there, (net, 3));
    let readiness = |fixture: &Fixture| {
        let view = view_for(&fixture.state, here);
        [starting, stopping].map(|task| ready(&view, task))
    };
    assert_eq!(readiness(&fixture), [Some(false), Some(true)]);
    fixture.report(starting, there, TaskState::Running, 1);
    fixture.edit_task(stopping, |task| task.plan.desired = DesiredState::Shutdown);
    assert_eq!(readiness(&fixture), [Some(true), Some(false)]);
    status(&mut fixture, there, |node| node.status.state = NodeState::Down);
    assert_eq!(readiness(&fixture), [Some(false), Some(false)]);
    fixture.report(stopping, there, TaskState::Shutdown, 1);
    assert_eq!(readiness(&fixture), [Some(false), None]);
}

#[test]
fn every_view_has_published_endpoints_on_their_default_route_network() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    // The default route uses the first network by name that is not internal, which is `b`.
    let inner = fixture.network_with("a-inner", "10.3.0.0/24", |spec| spec.internal = true);
    let (second, first) = (
        fixture.network("c", "10.2.0.0/24"),
        fixture.network("b", "10.1.0.0/24"),
    );
    let web = fixture.service_on("web", 1, &[inner, second, first]);
    let addresses = [
        (inner, Ipv4Addr::new(10, 3, 0, 1)),
        (first, address(1)),
        (second, Ipv4Addr::new(10, 2, 0, 1)),
    ];
    let backend = fixture.task_with(web, 1, Some(there), |task| {
        task.status.state = TaskState::Running;
        task.plan.addresses = addresses.to_vec();
    });
    // `here` shares no network with the service, so it sees it only while it publishes a port.
    assert!(view_for(&fixture.state, here).services.is_empty());
    publish(&mut fixture, web.id);
    let view = view_for(&fixture.state, here);
    let service = &view.services[&web.id];
    assert_eq!(
        (view.endpoints[&backend].mesh, service.ports.len()),
        (Some(first), 1)
    );
    assert!(
        service.aliases.is_empty(),
        "a node outside the service's networks gets no aliases"
    );
    assert_eq!(view.networks.keys().copied().collect::<Vec<_>>(), [first]);
    let seen: Vec<_> = view.endpoints[&backend].addresses.clone().into_iter().collect();
    assert_eq!(seen, [(first, address(1))]);
    let removed_at = fixture.now;
    fixture.edit_service(web.id, |web| web.removed_at = Some(removed_at));
    assert!(view_for(&fixture.state, here).services.is_empty());
}

#[test]
fn old_and_new_tasks_serve_published_ports_during_a_network_change() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let (before, after) = (
        fixture.network("before", "10.1.0.0/24"),
        fixture.network("after", "10.2.0.0/24"),
    );
    let web = fixture.service_on("web", 2, &[before]);
    publish(&mut fixture, web.id);
    let old = task(&mut fixture, web, there, (before, 1));
    let attachment_to = |id| TaskNetwork::new(NetworkTarget::Cluster(id));
    let template = TaskTemplate {
        networks: vec![attachment_to(after)],
        ..TaskTemplate::default()
    };
    let revision = fixture.revision(web.id, 2, template);
    fixture.edit_service(web.id, |web| web.revision = revision);
    let new = fixture.task_with(web.with_revision(revision), 2, Some(there), |task| {
        task.status.state = TaskState::Running;
        task.plan.addresses = vec![(after, Ipv4Addr::new(10, 2, 0, 1))];
    });
    let view = view_for(&fixture.state, here);
    let mesh = |task| view.endpoints.get(&task).and_then(|endpoint| endpoint.mesh);
    assert_eq!((mesh(old), mesh(new)), (Some(before), Some(after)));
    assert_eq!(
        view.networks.keys().copied().collect::<BTreeSet<_>>(),
        [before, after].into()
    );
}

#[test]
fn ingress_network_has_no_dns_names() {
    let mut fixture = Fixture::new();
    let here = node(&mut fixture);
    let spec = NetworkSpec {
        name: INGRESS_NAME.to_owned(),
        ..NetworkSpec::default()
    };
    let ingress = ingress_network();
    fixture.put(Network {
        subnet: "10.1.0.0/16".parse().ok(),
        ..Network::new(ingress, None, spec)
    });
    let web = fixture.service_on("web", 1, &[ingress]);
    fixture.edit_service(web.id, |web| web.addresses = vec![(ingress, address(9))]);
    let backend = task(&mut fixture, web, here, (ingress, 1));
    publish(&mut fixture, web.id);
    let view = view_for(&fixture.state, here);
    assert_eq!(view.networks[&ingress].isolation, Isolation::Isolated);
    let service = &view.services[&web.id];
    assert_eq!(view.endpoints[&backend].mesh, Some(ingress));
    assert!(service.addresses.is_empty() && service.aliases.is_empty());
    assert!(view.endpoints[&backend].aliases.is_empty());
    assert_eq!(view.endpoints[&backend].addresses[&ingress], address(1));
}

#[test]
fn address_from_before_an_ingress_move_leaves_the_view() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let spec = NetworkSpec {
        name: INGRESS_NAME.to_owned(),
        ..NetworkSpec::default()
    };
    let ingress = ingress_network();
    fixture.put(Network {
        subnet: "10.1.0.0/16".parse().ok(),
        ..Network::new(ingress, None, spec)
    });
    let web = fixture.service_on("web", 1, &[ingress]);
    let remote = task(&mut fixture, web, there, (ingress, 1));
    publish(&mut fixture, web.id);
    fixture.edit_task(remote, |task| task.plan.desired = DesiredState::Shutdown);
    let mut view = view_for(&fixture.state, here);
    assert!(view.endpoints.contains_key(&remote));

    fixture.edit_network(ingress, |network| network.subnet = "10.2.0.0/16".parse().ok());
    let events = Vec::from_iter(fixture.last_events());
    super::update(&mut view, &fixture.state, &events).unwrap();
    assert!(view.endpoints.is_empty());
    assert_eq!(view, view_for(&fixture.state, here));
}

#[test]
fn only_attachable_networks_include_the_blocks_of_other_nodes() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    // A block holds a node's gateway and standalone containers. `count` is the number of blocks in the view.
    for (attachable, count) in [(false, 1), (true, 2)] {
        let name = format!("net{count}");
        let net = fixture.network_with(&name, "", |spec| spec.attachable = attachable);
        let web = fixture.service_on(&format!("web{count}"), 1, &[net]);
        let first = fixture
            .state
            .network(net)
            .unwrap()
            .subnet
            .unwrap()
            .nth(1)
            .unwrap();
        fixture.task_with(web, 1, Some(here), |task| {
            task.plan.addresses = vec![(net, first)];
        });
        fixture.edit_network(net, |network| {
            for node in [here, there] {
                crate::allocator::block::allocate(network, node).unwrap();
            }
        });
        let view = view_for(&fixture.state, here);
        assert_eq!(view.networks[&net].blocks.len(), count, "{attachable}");
        assert!(view.networks[&net].blocks.contains_key(&here));
    }
}

/// Applies `change`. Returns whether its last entry is considered relevant to the node `here`, and whether
/// that node's view changed.
fn effect_on_view(fixture: &mut Fixture, here: NodeId, change: impl FnOnce(&mut Fixture)) -> (bool, bool) {
    let before = view_for(&fixture.state, here);
    change(fixture);
    let builder = ViewBuilder::new(&fixture.state, here);
    let mut events = fixture
        .last_events()
        .iter()
        .filter(|event| may_change_views(event));
    let affected = events.any(|event| builder.is_affected_by(&before, event));
    (affected, before != view_for(&fixture.state, here))
}

#[test]
fn network_events_affect_only_attached_nodes() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let (net, other) = (
        fixture.network("net", "10.1.0.0/24"),
        fixture.network("other", "10.1.1.0/24"),
    );
    let (web, api) = (
        fixture.service_on("web", 2, &[net]),
        fixture.service_on("api", 2, &[other]),
    );
    task(&mut fixture, web, here, (net, 1));
    let task_on_net = task(&mut fixture, web, there, (net, 2));
    let task_on_other = task(&mut fixture, api, there, (other, 3));

    // Tasks and blocks matter only on the node's own network.
    let stop = |task: TaskId| {
        move |fixture: &mut Fixture| {
            fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
        }
    };
    assert_eq!(
        effect_on_view(&mut fixture, here, stop(task_on_other)),
        (false, false)
    );
    assert_eq!(
        effect_on_view(&mut fixture, here, stop(task_on_net)),
        (true, true)
    );
    let allocate_block = |network: NetworkId| {
        move |fixture: &mut Fixture| {
            fixture.edit_network(network, |network| {
                crate::allocator::block::allocate(network, here).unwrap();
            });
        }
    };
    assert_eq!(
        effect_on_view(&mut fixture, here, allocate_block(other)),
        (false, false)
    );
    assert_eq!(
        effect_on_view(&mut fixture, here, allocate_block(net)),
        (true, true)
    );

    // Another node's new session does not matter, but its failure does.
    let new_session = |fixture: &mut Fixture| status(fixture, there, |node| node.status.epoch += 1);
    assert_eq!(effect_on_view(&mut fixture, here, new_session), (false, false));
    let mark_down = |fixture: &mut Fixture| {
        status(fixture, there, |node| node.status.state = NodeState::Down);
    };
    assert!(effect_on_view(&mut fixture, here, mark_down).0);

    // A service on another network matters only once it publishes a port.
    let add_api_task = |fixture: &mut Fixture| {
        task(fixture, api, there, (other, 4));
    };
    assert_eq!(effect_on_view(&mut fixture, here, add_api_task), (false, false));
    let publish_api = |fixture: &mut Fixture| publish(fixture, api.id);
    assert_eq!(effect_on_view(&mut fixture, here, publish_api), (true, true));
    let add_api_task = |fixture: &mut Fixture| {
        task(fixture, api, there, (other, 5));
    };
    assert_eq!(effect_on_view(&mut fixture, here, add_api_task), (true, true));
}

#[test]
fn diff_contains_only_the_changed_endpoint() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let net = fixture.network("net", "10.1.0.0/24");
    let web = fixture.service_on("web", 20, &[net]);
    task(&mut fixture, web, here, (net, 1));
    let tasks: Vec<TaskId> = (2..20)
        .map(|n| task(&mut fixture, web, there, (net, n)))
        .collect();
    let before = view_for(&fixture.state, here);
    fixture.edit_task(tasks[4], |task| task.plan.desired = DesiredState::Shutdown);
    let change = before.diff(&view_for(&fixture.state, here));
    let changed: Vec<_> = change.endpoints.changed.keys().copied().collect();
    assert_eq!(changed, [tasks[4]]);
    assert!(change.peers.is_empty() && change.networks.is_empty() && change.services.is_empty());
    assert!(change.endpoints.removed.is_empty());
}

#[test]
fn new_ipv6_addresses_change_only_that_peer() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let before = view_for(&fixture.state, here);
    assert_eq!(
        before.peers[&there].ipv6, None,
        "the peer's agent reported no IPv6 addresses"
    );
    let addresses: BTreeSet<Ipv6Addr> = ["2001:db8::7".parse().unwrap()].into();
    status(&mut fixture, there, |node| {
        let description = node.status.description.get_or_insert_default();
        description.ipv6 = Some(addresses.clone());
    });
    let after = view_for(&fixture.state, here);
    assert_eq!(after.peers[&there].ipv6, Some(addresses));
    assert!(before.diff(&after).peers.changed.keys().eq([&there]));
}

#[test]
fn peer_lists_its_ipv4_addresses_besides_the_advertised_one() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let before = view_for(&fixture.state, here);
    let (advertised, second) = (before.peers[&there].host, Ipv4Addr::new(198, 51, 100, 7));
    status(&mut fixture, there, |node| {
        node.status.description.get_or_insert_default().ipv4 = vec![advertised, second];
    });
    let after = view_for(&fixture.state, here);
    assert_eq!(after.peers[&there].ipv4, [second]);
    assert!(before.diff(&after).peers.changed.keys().eq([&there]));
}

#[test]
fn new_wireguard_key_changes_only_that_peer() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let net = fixture.network_with("net", "10.1.0.0/24", |spec| {
        let option = (ENCRYPTED_OPTION.to_owned(), String::new());
        spec.driver_options.extend([option]);
    });
    let web = fixture.service_on("web", 1, &[net]);
    task(&mut fixture, web, here, (net, 5));
    let before = view_for(&fixture.state, here);
    assert_eq!(before.networks[&net].encryption, TrafficEncryption::Encrypted);
    assert_eq!(before.peers[&there].key, None);
    let key = WireGuardKey::from_bytes([1; 32]);
    status(&mut fixture, there, |node| {
        let description = node.status.description.get_or_insert_default();
        description.wireguard_key = key;
    });
    let after = view_for(&fixture.state, here);
    assert_eq!(after.peers[&there].key, key);
    let change = before.diff(&after);
    assert!(change.peers.changed.keys().eq([&there]) && change.networks.is_empty());
}

#[test]
fn task_without_an_address_does_not_change_the_view() {
    let mut fixture = Fixture::new();
    let here = node(&mut fixture);
    let before = view_for(&fixture.state, here);
    let exporter = fixture.service_on("exporter", 1, &[]);
    fixture.task_with(exporter, 1, Some(here), |task| task.plan.addresses.clear());
    assert_eq!(view_for(&fixture.state, here), before);
}

#[test]
fn task_on_a_down_node_is_lost_once_it_is_given_up() {
    let mut fixture = Fixture::new();
    let (here, there) = (node(&mut fixture), node(&mut fixture));
    let net = fixture.network("net", "10.1.0.0/24");
    let web = fixture.service_on("web", 2, &[net]);
    task(&mut fixture, web, here, (net, 1));
    let remote = task(&mut fixture, web, there, (net, 2));
    let is_lost = |fixture: &Fixture| view_for(&fixture.state, here).endpoints[&remote].is_lost;
    status(&mut fixture, there, |node| node.status.state = NodeState::Down);
    assert!(
        !is_lost(&fixture),
        "the node may return before the task is replaced"
    );
    fixture.edit_task(remote, |task| task.plan.desired = DesiredState::Shutdown);
    assert!(is_lost(&fixture));
    status(&mut fixture, there, |node| node.status.state = NodeState::Ready);
    assert!(!is_lost(&fixture), "a reachable task closes its own connections");
}

#[test]
fn old_task_of_a_blue_green_stack_stands_by_until_the_release_ends() {
    let mut fixture = Fixture::new();
    let here = node(&mut fixture);
    let net = fixture.network("net", "10.1.0.0/24");
    let web = fixture.service_on("web", 1, &[net]);
    let old = task(&mut fixture, web, here, (net, 1));
    let now = fixture.now;
    fixture.edit_service(web.id, |service| {
        service.stack = Some(StackId::new(now, 1));
        service.live_set = 1;
        service.release = Some(Box::new(Release {
            policy: ReleasePolicy::new(Strategy::BlueGreen),
            other_set: 0,
            step: 1,
            weight: 100,
            phase: ReleasePhase::Promoted,
            since: now,
            check_revision: None,
            check_passed_at: None,
        }));
    });
    let states = |fixture: &Fixture| {
        let endpoint = &view_for(&fixture.state, here).endpoints[&old];
        (endpoint.state, endpoint.standby)
    };
    assert_eq!(
        states(&fixture),
        (EndpointState::NotReady, Some(EndpointState::Ready))
    );
    let end = |fixture: &mut Fixture| {
        fixture.edit_service(web.id, |service| service.release = None);
    };
    assert_eq!(effect_on_view(&mut fixture, here, end), (true, true));
    assert_eq!(states(&fixture), (EndpointState::NotReady, None));
}
