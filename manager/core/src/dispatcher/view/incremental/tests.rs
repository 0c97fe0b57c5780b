//! Randomised tests that incrementally updated views and assignment sets equal fully recomputed ones.
//!
//! A node's view lists the networks, services and endpoints that it must reach. Its assignment set adds its
//! own tasks. Each seed starts with three nodes, three networks and four services, and then changes them at
//! random.

use std::net::{IpAddr, Ipv4Addr};

use shoal_proto::id::{NetworkId, NodeId, ServiceId};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::view::View;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::service::{IngressPort, NetworkTarget, TaskNetwork, TaskTemplate};
use shoal_proto::object::task::{ConnectionDrain, DesiredState, TaskState};
use shoal_proto::spec::route::Route;

use super::super::{may_change_views, view_for};
use super::update;
use crate::dispatcher::assignment::{AssignmentSet, assignments_for};
use crate::dispatcher::change_set::ChangeSet;
use crate::dispatcher::diff::AssignmentDiff;
use crate::fixture::{Fixture, TestService};
use crate::state::{Change, ObjectKey, State, StateEvent};

/// A cluster that applies seeded random changes.
struct Chaos {
    fixture: Fixture,
    nodes: Vec<NodeId>,
    networks: Vec<NetworkId>,
    services: Vec<TestService>,
    seed: u64,
    /// A source of unique slots, addresses and ports.
    counter: u32,
}

impl Chaos {
    fn new(seed: u64) -> Self {
        let mut chaos = Self {
            fixture: Fixture::new(),
            nodes: Vec::new(),
            networks: Vec::new(),
            services: Vec::new(),
            seed,
            counter: 0,
        };
        for _ in 0..3 {
            chaos.add_node();
        }
        for name in ["a", "b", "c"] {
            chaos.fixture.now = chaos.fixture.now + 1;
            let attachable = name == "c";
            let network = chaos
                .fixture
                .network_with(name, "", |spec| spec.attachable = attachable);
            chaos.networks.push(network);
        }
        for (name, network_range) in [("web", 0..1), ("api", 1..2), ("both", 0..2), ("none", 0..0)] {
            let networks = chaos.networks[network_range].to_vec();
            let service = chaos.fixture.service_on(name, 3, &networks);
            chaos.services.push(service);
        }
        chaos
    }

    /// Returns a pseudo-random number below `end`, from a linear congruential generator.
    fn random_below(&mut self, end: usize) -> usize {
        self.seed = self
            .seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) as usize % end
    }

    fn add_node(&mut self) {
        let id = self.fixture.node();
        let number = u16::try_from(self.fixture.state.nodes().count()).unwrap();
        self.fixture
            .edit_node(id, |node| node.plan.overlay = OverlayNumber::new(number).ok());
        self.nodes.push(id);
    }

    /// Edits the status of a random node.
    fn edit_node_status(&mut self, edit: impl FnOnce(&mut Node)) {
        let index = self.random_below(self.nodes.len());
        let id = self.nodes[index];
        let mut node = Node::clone(self.fixture.state.node(id).unwrap());
        edit(&mut node);
        node.status.version += 1;
        self.fixture.change(Change::NodeStatus {
            node: id,
            status: Box::new(node.status),
        });
    }

    /// Adds a task of a random service on a random node, with a new address on each of its networks.
    fn add_task(&mut self) {
        let (service, node) = (
            self.random_below(self.services.len()),
            self.random_below(self.nodes.len()),
        );
        let web = self.services[service];
        let revision = self.fixture.state.service(web.id).unwrap().revision;
        let template = self.fixture.state.revision(revision).unwrap().template.clone();
        self.counter += 1;
        let counter = self.counter;
        let addresses = crate::allocator::address::networks_of(&template)
            .into_iter()
            .map(|network| {
                (
                    network,
                    Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 0).to_bits() + counter),
                )
            });
        let mut addresses: Vec<_> = addresses.collect();
        // A task on the host's network has no address.
        if self.random_below(5) == 0 {
            addresses.clear();
        }
        let node = self.nodes[node];
        let running = self.random_below(2) == 0;
        self.fixture
            .task_with(web.with_revision(revision), counter.into(), Some(node), |task| {
                task.plan.addresses = addresses;
                if running {
                    task.status.state = TaskState::Running;
                }
            });
    }

    /// Returns a random task and its node, or `None` if there are no tasks.
    fn any_task(&mut self) -> Option<(shoal_proto::id::TaskId, NodeId)> {
        let tasks: Vec<_> = self
            .fixture
            .state
            .tasks()
            .map(|task| (task.id, task.plan.node.unwrap()))
            .collect();
        (!tasks.is_empty()).then(|| tasks[self.random_below(tasks.len())])
    }

    /// Applies one random change.
    fn change(&mut self) {
        let service = self.random_below(self.services.len());
        let service = self.services[service].id;
        match self.random_below(15) {
            0..=3 => self.add_task(),
            4 => self.stop_or_delete_task(TaskState::Failed),
            5 => self.stop_or_delete_task(TaskState::Running),
            // Start or cancel a task's connection drain.
            6 => {
                if let Some((id, _)) = self.any_task() {
                    let since = self.fixture.now;
                    self.fixture.edit_task(id, |task| {
                        task.plan.connection_drain = match task.plan.connection_drain {
                            Some(_) => None,
                            None => Some(Box::new(ConnectionDrain {
                                since,
                                acked_at: None,
                                unacked: Vec::new(),
                            })),
                        }
                    });
                }
            }
            // Publish or unpublish a port.
            7 => {
                self.counter += 1;
                let port = u16::try_from(8_000 + self.counter).unwrap();
                self.fixture.edit_service(service, |service| {
                    service.settings.ingress_ports = match service.settings.ingress_ports.len() {
                        0 => vec![published(port)],
                        _ => Vec::new(),
                    };
                });
            }
            8 => self.edit_node_status(|node| {
                node.status.state = match node.status.state {
                    NodeState::Ready => NodeState::Down,
                    _ => NodeState::Ready,
                }
            }),
            9 => {
                self.edit_node_status(|node| node.status.addr = Some(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))))
            }
            // Allocate an address block to a node.
            10 => {
                let (network, node) = (self.random_below(3), self.random_below(self.nodes.len()));
                let (network, node) = (self.networks[network], self.nodes[node]);
                self.fixture.edit_network(network, |network| {
                    crate::allocator::block::allocate(network, node).unwrap();
                });
            }
            11 => self.revise(service),
            12 => self.toggle_route(service),
            _ => self.report(),
        }
    }

    fn toggle_route(&mut self, service: ServiceId) {
        self.fixture.edit_service(service, |service| {
            if service.settings.routes.pop().is_none() {
                service
                    .settings
                    .routes
                    .push(Route::new(format!("{}.test", service.name), 80));
            }
        });
    }

    /// Deletes a random task if it is terminal. Otherwise reports it as `state` and requests its shutdown.
    fn stop_or_delete_task(&mut self, state: TaskState) {
        let Some((id, node)) = self.any_task() else {
            return;
        };
        let epoch = self.fixture.state.node(node).unwrap().status.epoch;
        if self.fixture.get_task(id).status.state.is_terminal() {
            self.fixture.change(Change::Delete(ObjectKey::Task(id)));
        } else {
            self.fixture.report(id, node, state, epoch);
            self.fixture
                .edit_task(id, |task| task.plan.desired = DesiredState::Shutdown);
        }
    }

    /// Reports a status for a random task without changing its plan.
    fn report(&mut self) {
        let Some((id, node)) = self.any_task() else {
            return;
        };
        let epoch = self.fixture.state.node(node).unwrap().status.epoch;
        let state = match self.random_below(4) {
            0 => TaskState::Failed,
            _ => TaskState::Running,
        };
        if !self.fixture.get_task(id).status.state.is_terminal() {
            self.fixture.report(id, node, state, epoch);
        }
    }

    /// Gives the service a new revision with a random set of networks.
    fn revise(&mut self, service: ServiceId) {
        let mut attached = self.networks.clone();
        attached.retain(|_| self.random_below(2) == 0);
        let networks = attached.into_iter().map(|id| TaskNetwork {
            network: NetworkTarget::Cluster(id),
            aliases: vec![format!("alias{}", self.counter)],
            driver_options: Default::default(),
        });
        let template = TaskTemplate {
            networks: networks.collect(),
            ..TaskTemplate::default()
        };
        let number = self.fixture.state.service(service).unwrap().last_revision_number + 1;
        let revision = self.fixture.revision(service, number, template);
        self.fixture.edit_service(service, |service| {
            service.revision = revision;
            service.last_revision_number = number;
        });
    }
}

fn published(port: u16) -> IngressPort {
    IngressPort::tcp(port, 80)
}

#[test]
fn incremental_view_matches_recomputation() {
    let (mut incremental, mut recomputed) = (0, 0);
    for seed in 0..40 {
        let mut chaos = Chaos::new(seed);
        let mut views: Vec<View> = Vec::new();
        for node in &chaos.nodes {
            views.push(view_for(&chaos.fixture.state, *node));
        }
        chaos.fixture.take_events();
        for step in 0..60 {
            chaos.change();
            let events = chaos.fixture.take_events();
            let events: Vec<&StateEvent> = events.iter().filter(|event| may_change_views(event)).collect();
            for view in &mut views {
                let expected = view_for(&chaos.fixture.state, view.node);
                let before = view.clone();
                let Some(change) = update(view, &chaos.fixture.state, &events) else {
                    recomputed += 1;
                    *view = expected;
                    continue;
                };
                incremental += 1;
                assert_eq!(*view, expected, "seed {seed}, step {step}");
                assert_eq!(change, before.diff(&expected), "seed {seed}, step {step}");
            }
        }
    }
    // The test would prove little if `update` mostly fell back to a recomputation.
    assert!(
        incremental > recomputed,
        "{incremental} incremental updates, {recomputed} recomputations"
    );
}

/// Updates `set` to `state`, and asserts that the set and the diff match a full recomputation.
fn assert_update_matches(set: &mut AssignmentSet, state: &State, events: &[StateEvent], context: &str) {
    let (before, recomputed) = (set.clone(), assignments_for(state, set.view.node));
    let batches = [std::sync::Arc::new(events.to_vec().into())];
    let diff = set.update(state, ChangeSet::from_batches(&batches, &set.view).as_ref());
    assert_eq!(diff, AssignmentDiff::between(&before, &recomputed), "{context}");
    assert_eq!(set.tasks, recomputed.tasks, "{context}");
    assert!(AssignmentDiff::between(set, &recomputed).is_empty(), "{context}");
}

#[test]
fn incremental_assignments_match_recomputation() {
    for seed in 0..40 {
        let mut chaos = Chaos::new(seed);
        let mut sets: Vec<AssignmentSet> = Vec::new();
        for node in &chaos.nodes {
            sets.push(assignments_for(&chaos.fixture.state, *node));
        }
        chaos.fixture.take_events();
        for step in 0..60 {
            // A busy session handles several entries at once, and may receive events that are newer than the
            // state that it read.
            for _ in 0..step % 3 {
                chaos.change();
            }
            let (older_state, mut events) = (chaos.fixture.state.clone(), chaos.fixture.take_events());
            chaos.change();
            let later = chaos.fixture.take_events();
            events.extend(later.iter().cloned());
            for set in &mut sets {
                let context = format!("seed {seed}, step {step}, node {}", set.view.node);
                assert_update_matches(set, &older_state, &events, &context);
                assert_update_matches(set, &chaos.fixture.state, &later, &context);
            }
        }
    }
}

#[test]
fn all_views_share_one_peer_map() {
    let mut chaos = Chaos::new(1);
    let mut incremental = view_for(&chaos.fixture.state, chaos.nodes[0]);
    chaos.edit_node_status(|node| node.status.addr = Some(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))));
    // `update` reads the peers from the state, so it needs no events.
    let change = update(&mut incremental, &chaos.fixture.state, &[]).unwrap();
    assert_eq!(change.peers.changed.len(), 1);
    assert!(
        incremental
            .peers
            .ptr_eq(&view_for(&chaos.fixture.state, chaos.nodes[1]).peers)
    );
}

#[test]
fn a_join_does_not_recompute_assignments_but_a_setting_does() {
    let mut chaos = Chaos::new(1);
    let view = view_for(&chaos.fixture.state, chaos.nodes[0]);
    let mut recomputes = |edit: fn(&mut Cluster)| {
        chaos.fixture.take_events();
        let mut cluster = Cluster::clone(chaos.fixture.state.cluster().unwrap());
        edit(&mut cluster);
        chaos.fixture.put(cluster);
        let batches = [std::sync::Arc::new(chaos.fixture.take_events().into())];
        ChangeSet::from_batches(&batches, &view).is_none()
    };
    assert!(!recomputes(|cluster| cluster.last_overlay += 1));
    assert!(recomputes(|cluster| cluster.incarnation += 1));
    assert!(recomputes(
        |cluster| cluster.spec.log_driver.name = "journald".to_owned()
    ));
}
