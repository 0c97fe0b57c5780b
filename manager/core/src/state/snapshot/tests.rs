//! Tests that a snapshot restores an equal state, including the indexes that it omits, and that the same log
//! entries produce the same snapshot. The property tests build their states from random actions.

use std::net::Ipv4Addr;
use std::sync::Arc;

use proptest::prelude::*;
use shoal_proto::id::NetworkId;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use crate::fixture::{Fixture, TestService};
use crate::state::blob::Chunk;
use crate::state::{Change, Proposal, State, Transaction};

/// A random operation on the state. Indexes select among the existing objects.
#[derive(Debug, Clone)]
enum Action {
    AddNode,
    AddService(String),
    AddTask {
        service: usize,
        slot: u64,
        node: usize,
    },
    Report {
        task: usize,
        state: u8,
        epoch: u64,
    },
    Place {
        task: usize,
        node: usize,
        address: Option<u8>,
    },
    Delete(usize),
    PutRegistry {
        host: String,
        request: bool,
    },
    UploadBlob(Vec<u8>),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        Just(Action::AddNode),
        "[a-zA-Z]{1,2}".prop_map(Action::AddService),
        (any::<usize>(), 1..4_u64, any::<usize>()).prop_map(|(service, slot, node)| Action::AddTask {
            service,
            slot,
            node
        }),
        (any::<usize>(), 0..13_u8, 0..3_u64).prop_map(|(task, state, epoch)| Action::Report {
            task,
            state,
            epoch
        }),
        (any::<usize>(), 0..4_usize, prop::option::of(0..3_u8))
            .prop_map(|(task, node, address)| Action::Place { task, node, address }),
        any::<usize>().prop_map(Action::Delete),
        ("[a-c]", any::<bool>()).prop_map(|(host, request)| Action::PutRegistry { host, request }),
        prop::collection::vec(any::<u8>(), 0..20).prop_map(Action::UploadBlob),
    ]
}

const STATES: [TaskState; 13] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
    TaskState::Orphaned,
];

fn test_services(fixture: &Fixture) -> Vec<TestService> {
    let services = fixture.state.services();
    services
        .map(|service| TestService {
            id: service.id,
            revision: service.revision,
        })
        .collect()
}

fn act(fixture: &mut Fixture, action: Action) {
    fixture.now = fixture.now + 1;
    match action {
        Action::AddNode => {
            fixture.node();
        }
        Action::AddService(name) => {
            if fixture.state.service_named(&name).is_none() {
                fixture.service(&name, 1);
            }
        }
        Action::AddTask { service, slot, node } => {
            let services = test_services(fixture);
            let nodes: Vec<_> = fixture.state.nodes().map(|node| node.id).collect();
            if !services.is_empty() && !nodes.is_empty() {
                let (service, node) = (services[service % services.len()], nodes[node % nodes.len()]);
                fixture.task(service, slot, Some(node), TaskState::Assigned);
            }
        }
        Action::Report { task, state, epoch } => {
            let tasks: Vec<_> = fixture
                .state
                .tasks()
                .map(|task| (task.id, task.plan.node))
                .collect();
            if let Some((task, Some(node))) = tasks.get(task % tasks.len().max(1)) {
                fixture.report(*task, *node, STATES[usize::from(state)], epoch);
            }
        }
        Action::Place { task, node, address } => {
            let tasks: Vec<_> = fixture.state.tasks().map(|task| task.id).collect();
            let node = fixture.state.nodes().nth(node).map(|node| node.id);
            let network = NetworkId::new(Timestamp::ZERO, 1);
            if let Some(task) = tasks.get(task % tasks.len().max(1)) {
                fixture.edit_task(*task, |task| {
                    task.plan.node = node;
                    let address = address.map(|last| (network, Ipv4Addr::new(10, 0, 0, last)));
                    task.plan.addresses = address.into_iter().collect();
                });
            }
        }
        Action::Delete(which) => {
            // Skip the cluster object, which comes first.
            let objects: Vec<_> = fixture.state.objects().skip(1).collect();
            if let Some(object) = objects.get(which % objects.len().max(1)) {
                let mut transaction = Transaction::new();
                transaction.delete(object.clone());
                fixture.transactions(vec![transaction]);
            }
        }
        Action::PutRegistry { host, request } => {
            let mut transaction = Transaction::new();
            transaction.put(Registry {
                meta: Default::default(),
                host,
                username: String::new(),
                password: String::new(),
            });
            let mut proposal = Proposal::new(fixture.now, Default::default(), vec![transaction]);
            proposal.request = request.then(|| fixture.ids.request(fixture.now));
            fixture.apply(&proposal);
        }
        Action::UploadBlob(bytes) => fixture.change(Change::BlobChunk(Chunk {
            digest: shoal_proto::digest::Digest::of(&bytes),
            total_bytes: bytes.len() as u64,
            offset: 0,
            bytes: bytes.into(),
        })),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn snapshot_round_trips(actions in prop::collection::vec(action(), 0..40)) {
        let mut fixture = Fixture::new();
        for action in actions {
            act(&mut fixture, action);
        }
        let bytes = fixture.state.to_snapshot().unwrap();
        let restored = State::from_snapshot(&bytes).unwrap();
        prop_assert_eq!(&restored, &fixture.state);
        prop_assert_eq!(restored.to_snapshot().unwrap(), bytes);
    }

    #[test]
    fn same_entries_give_the_same_checksum_and_snapshot(
        actions in prop::collection::vec(action(), 0..40),
    ) {
        let (mut first, mut second) = (Fixture::new(), Fixture::new());
        for action in actions {
            act(&mut first, action.clone());
            act(&mut second, action);
            prop_assert_eq!(first.state.checksum(), second.state.checksum());
        }
        prop_assert_eq!(first.state.to_snapshot().unwrap(), second.state.to_snapshot().unwrap());
    }
}

#[test]
fn restored_state_keeps_task_order_across_pages() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 200);
    // The task index has 64 slots per page, so slots 63 and 64 are on different pages.
    let task_ids = [200, 64, 1, 63, 64].map(|slot| fixture.task(web, slot, None, TaskState::New));
    let restored = State::from_snapshot(&fixture.state.to_snapshot().unwrap()).unwrap();
    assert_eq!(restored, fixture.state);
    let all: Vec<_> = restored.tasks_of_service(web.id).map(|task| task.id).collect();
    // The tasks are ordered by slot (1, 63, 64, 64, 200) and then by id.
    assert_eq!(all, [2, 3, 1, 4, 0].map(|nth| task_ids[nth]));
    let slot_64_tasks = restored.tasks_of_slot(web.id, restored.task(task_ids[1]).unwrap().plan.slot);
    assert!(slot_64_tasks.map(|task| task.id).eq([task_ids[1], task_ids[4]]));
}

#[test]
fn restored_objects_share_their_cause() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 2);
    let tasks = [1, 2].map(|slot| fixture.task(web, slot, Some(node), TaskState::Assigned));
    let restored = State::from_snapshot(&fixture.state.to_snapshot().unwrap()).unwrap();
    let [first, second] = tasks.map(|task| &restored.task(task).unwrap().meta.cause);
    assert!(Arc::ptr_eq(first, second));
}

#[test]
fn restored_state_applies_entries_identically() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let mut restored = State::from_snapshot(&fixture.state.to_snapshot().unwrap()).unwrap();
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    // The fixture has created the task after the snapshot. Apply an equal entry to the restored state.
    let mut transaction = Transaction::new();
    transaction.put(shoal_proto::object::task::Task {
        meta: Default::default(),
        ..fixture.get_task(task)
    });
    let entry = Proposal::new(fixture.now, Default::default(), vec![transaction]);
    restored.apply(fixture.state.index(), &entry);
    assert_eq!(restored.tasks_on_node(node).count(), 1);
    assert_eq!(
        restored.to_snapshot().unwrap(),
        fixture.state.to_snapshot().unwrap()
    );
}
