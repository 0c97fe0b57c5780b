use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::volume::Volume;

use super::{begin, cancel, users};
use crate::controllers::volume_move::steps;
use crate::fixture::{Fixture, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::ops::PlanError;
use crate::state::Transaction;

/// A service `db` that runs on `source` with the volume `data`, and an empty node `destination`.
struct Scenario {
    fixture: Fixture,
    leader: Leader,
    source: NodeId,
    destination: NodeId,
}

impl Scenario {
    fn new(mode: SchedulingMode, edit: impl FnOnce(&mut TaskTemplate)) -> Self {
        let mut fixture = Fixture::new();
        let mut leader = Leader::new(IdSource::from_seed(7));
        let source = fixture.node();
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("data"));
        edit(&mut template);
        fixture.service_with("db", mode, template);
        fixture.settle(&mut leader);
        let destination = fixture.node();
        Self {
            fixture,
            leader,
            source,
            destination,
        }
    }

    fn volume(&self) -> Arc<Volume> {
        self.fixture.state.volumes_named("data").next().unwrap().clone()
    }

    fn begin(&self) -> Result<Transaction, PlanError> {
        let state = &self.fixture.state;
        begin(
            state,
            &[self.volume()],
            state.node(self.destination).unwrap(),
            false,
        )
    }

    /// Records the result of the only step.
    fn finish(&mut self, result: &Result<(), String>) {
        let [step] = &steps(&self.fixture.state)[..] else {
            panic!("expected one step");
        };
        let transaction = step.finish(&self.fixture.state, result);
        self.fixture.transactions(vec![transaction]);
    }

    /// Returns a scenario in which the move has begun and the task has stopped.
    fn copying() -> Self {
        let mut scenario = Self::new(SchedulingMode::default(), |_| {});
        let transaction = scenario.begin().unwrap();
        scenario.fixture.transactions(vec![transaction]);
        scenario.fixture.settle(&mut scenario.leader);
        scenario
    }
}

#[test]
fn tasks_stop_for_the_copy_and_start_on_the_destination() {
    let mut scenario = Scenario::copying();
    let volume = scenario.volume();
    let fixture = &mut scenario.fixture;
    assert!(users(&fixture.state, &volume).all(|task| task.status.state.is_terminal()));
    let pending = fixture
        .state
        .tasks()
        .find_map(|task| task.plan.pending.clone())
        .unwrap();
    assert!(
        pending.to_string().contains("volume data is being moved"),
        "{pending}"
    );

    scenario.finish(&Ok(()));
    let fixture = &mut scenario.fixture;
    // A new leader continues the move.
    fixture.settle(&mut Leader::new(IdSource::from_seed(8)));
    assert_eq!(fixture.running_on(), [scenario.destination]);
    assert_eq!(fixture.state.volumes().count(), 1);
}

#[test]
fn tasks_return_to_the_source_when_the_copy_fails() {
    let mut scenario = Scenario::copying();
    scenario.finish(&Err("the disk is full".to_owned()));
    scenario.fixture.settle(&mut scenario.leader);
    assert_eq!(scenario.fixture.running_on(), [scenario.source]);
}

#[test]
fn the_volumes_of_a_service_arrive_together_or_not_at_all() {
    for outcome in ["complete", "fail", "cancel"] {
        let mut scenario = Scenario::new(SchedulingMode::default(), |template| {
            template.container.mounts.push(volume_mount("logs"))
        });
        let state = scenario.fixture.state.clone();
        let volumes: Vec<_> = state.volumes().cloned().collect();
        let start = begin(&state, &volumes, state.node(scenario.destination).unwrap(), false);
        scenario.fixture.transactions(vec![start.unwrap()]);
        scenario.fixture.settle(&mut scenario.leader);
        let mut node = scenario.source;
        match outcome {
            "complete" => {
                scenario.finish(&Ok(()));
                node = scenario.destination;
            }
            "fail" => scenario.finish(&Err("the disk is full".to_owned())),
            _ => {
                let transaction = cancel(&scenario.fixture.state, &[scenario.volume()]);
                scenario.fixture.transactions(vec![transaction]);
            }
        }
        scenario.fixture.settle(&mut scenario.leader);
        let nodes: Vec<_> = scenario
            .fixture
            .state
            .volumes()
            .map(|volume| volume.node)
            .collect();
        assert_eq!(nodes, [node; 2], "{outcome}");
        assert_eq!(scenario.fixture.running_on(), [node], "{outcome}");
    }
}

/// Returns a scenario in which `db` needs most of a node, and a function that adds a rival of the same size.
fn contested() -> (Scenario, impl Fn(&mut Scenario)) {
    let reserve = |template: &mut TaskTemplate| template.resources.reservations.memory_bytes = 6 << 30;
    let add_rival = move |scenario: &mut Scenario| {
        let mut template = TaskTemplate::default();
        reserve(&mut template);
        scenario
            .fixture
            .service_with("rival", SchedulingMode::default(), template);
        scenario.fixture.settle(&mut scenario.leader);
    };
    (Scenario::new(SchedulingMode::default(), reserve), add_rival)
}

#[test]
fn slot_claims_both_nodes_until_the_copy_ends() {
    for result in [Ok(()), Err("the disk is full".to_owned())] {
        let (mut scenario, add_rival) = contested();
        scenario.fixture.transactions(vec![scenario.begin().unwrap()]);
        add_rival(&mut scenario);
        assert_eq!(scenario.fixture.running_on(), []);
        scenario.finish(&result);
        scenario.fixture.settle(&mut scenario.leader);
        assert_eq!(scenario.fixture.running_on().len(), 2);
    }
}

#[test]
fn rejects_a_move_to_a_full_node() {
    let (mut scenario, add_rival) = contested();
    add_rival(&mut scenario);
    let error = scenario.begin().unwrap_err().message;
    assert!(error.contains("db.1 could not start again on node n2"), "{error}");
}

#[test]
fn rejects_a_move_that_would_strand_a_service() {
    let error_for =
        |mode, edit: fn(&mut TaskTemplate)| Scenario::new(mode, edit).begin().unwrap_err().message;
    let pinned = error_for(SchedulingMode::default(), |template| {
        template
            .placement
            .constraints
            .push("node.hostname==n1".to_owned())
    });
    assert!(pinned.contains("cannot run on n2"), "{pinned}");
    let partial = error_for(SchedulingMode::default(), |template| {
        template.container.mounts.push(volume_mount("logs"))
    });
    assert!(partial.contains("also mounts volume logs"), "{partial}");
    let global = error_for(SchedulingMode::Global, |_| {});
    assert!(global.contains("on every node"), "{global}");
}
