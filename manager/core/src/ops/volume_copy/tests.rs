//! Tests the choice of copies with the real leader, and nodes that consist only of their volumes.

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::volume::{CopyProblem, FoundCopy, Volume};

use super::{
    Choice, Sightings, candidates, choose, reclaim, restored, unused, unused_restore_warning, verify,
};
use crate::controllers::volume_move::steps;
use crate::controllers::volume_survey::{SurveyTrigger, survey};
use crate::dispatcher::assignment::assignments_for;
use crate::explain::ExplainContext;
use crate::fixture::{Fixture, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::ops::{PlanContext, PlanError, volume_move};
use crate::scheduler::volumes::expanded_name;
use crate::state::Transaction;

const ONE: SchedulingMode = SchedulingMode::Replicated { replicas: 1 };

struct Site {
    fixture: Fixture,
    disks: Sightings,
    service: ServiceId,
    /// The volume's name in the template.
    mount: &'static str,
}

impl Site {
    /// Returns a site with a running service, and its nodes in the order in which they get tasks.
    fn new(mode: SchedulingMode, mount: &'static str) -> (Self, [NodeId; 3]) {
        let mut fixture = Fixture::new();
        let mut nodes = [fixture.node(), fixture.node(), fixture.node()];
        nodes.sort();
        let (disks, service) = (
            nodes.map(|node| (node, Default::default())).into(),
            fixture.ids.service(fixture.now),
        );
        let mut site = Self {
            fixture,
            disks,
            service,
            mount,
        };
        site.deploy(mode);
        (site, nodes)
    }

    fn plan<T>(&mut self, plan: impl FnOnce(&mut PlanContext<'_>, &Sightings) -> T) -> T {
        let Fixture { state, ids, now, .. } = &mut self.fixture;
        *now = *now + 1;
        plan(
            &mut PlanContext {
                state,
                ids,
                now: *now,
            },
            &self.disks,
        )
    }

    fn commit(&mut self, transaction: Transaction) {
        self.fixture.transaction(|it| *it = transaction).unwrap();
    }

    fn put(&mut self, node: NodeId, name: &str, found: FoundCopy) {
        self.disks.entry(node).or_default().insert(name.to_owned(), found);
    }

    fn deploy(&mut self, mode: SchedulingMode) {
        self.deploy_with(mode, TaskTemplate::default());
    }

    fn deploy_with(&mut self, mode: SchedulingMode, mut template: TaskTemplate) {
        template.container.mounts = vec![volume_mount(self.mount)];
        for volume in unused(&self.fixture.state, &template) {
            if let Some(fresh) = self.plan(|plan, disks| reclaim(plan, &volume, disks)) {
                self.fixture.put(fresh);
            }
        }
        self.service = self.fixture.service_with("db", mode, template).id;
        self.settle();
    }

    fn remove(&mut self) {
        let now = self.fixture.now;
        self.fixture
            .edit_service(self.service, |service| service.removed_at = Some(now));
        self.settle();
    }

    /// Returns the node of each active task, with the problem that would stop its start. Creates volumes as agents do.
    fn starts(&mut self) -> Vec<(NodeId, Option<CopyProblem>)> {
        let (state, mut starts) = (&self.fixture.state, Vec::new());
        for (node, disk) in &mut self.disks {
            let assigned = assignments_for(state, *node).tasks.into_values();
            for it in assigned.filter(|it| it.task.plan.desired.wants_to_run()) {
                let name = expanded_name(state, self.mount, &it.task).unwrap();
                let expected = it.config.expected_copies.get(&name);
                let found = disk.entry(name).or_insert(FoundCopy::Missing);
                let problem = expected.and_then(|expected| expected.problem(*found));
                if (problem, *found) == (None, FoundCopy::Missing) {
                    *found = FoundCopy::Unmarked;
                }
                starts.push((*node, problem));
            }
        }
        starts
    }

    fn settle(&mut self) -> Vec<(NodeId, Option<CopyProblem>)> {
        for _ in 0..6 {
            let mut leader = Leader::new(IdSource::from_seed(self.fixture.now.as_ms()));
            self.fixture.settle(&mut leader);
            let starts = self.starts();
            let result = self.plan(survey);
            if result.transaction.is_empty() && result.marks.is_empty() {
                return starts;
            }
            self.commit(result.transaction);
            for (node, name, mark) in result.marks {
                assert!(self.disks[&node][&name].accepts(mark));
                self.put(node, &name, FoundCopy::Marked(mark));
            }
        }
        panic!("the survey does not settle");
    }

    fn record(&self) -> Volume {
        Volume::clone(
            self.fixture
                .state
                .volumes()
                .find(|volume| !volume.is_spare())
                .unwrap(),
        )
    }

    fn choose(&mut self, node: NodeId, allow_empty: bool) -> Result<(), PlanError> {
        let names = ["data".to_owned()];
        let choice = Choice {
            names: &names,
            node,
            from: None,
            allow_empty,
        };
        let transaction = self.plan(|plan, disks| choose(plan, &choice, disks))?;
        self.commit(transaction);
        Ok(())
    }

    fn restore(&mut self, node: NodeId, switch: bool) -> Option<String> {
        self.put(node, "data", FoundCopy::Filled);
        let transaction = self.plan(|plan, _| restored(plan, "data", node, switch));
        self.commit(transaction.unwrap());
        unused_restore_warning(&self.fixture.state, "data", node)
    }

    fn move_to(&mut self, node: NodeId) {
        self.copy_to(node, false);
        self.finish_step();
    }

    fn finish_step(&mut self) {
        let step = &steps(&self.fixture.state)[0];
        self.commit(step.finish(&self.fixture.state, &Ok::<_, String>(())));
    }

    /// Begins a move, and brings the files to the destination.
    fn copy_to(&mut self, node: NodeId, remove_source: bool) {
        let state = self.fixture.state.clone();
        self.commit(
            volume_move::begin(
                &state,
                &[self.record().into()],
                state.node(node).unwrap(),
                remove_source,
            )
            .unwrap(),
        );
        self.settle();
        self.put(node, "data", FoundCopy::Filled);
    }

    fn record_recovery(&mut self) {
        let mut cluster = Cluster::clone(self.fixture.state.cluster().unwrap());
        cluster.restore = Some(Restore {
            backup_at: self.fixture.now,
            restored_at: self.fixture.now,
            paused: false,
        });
        self.fixture.put(cluster);
    }

    /// Returns whether `why` prints `shoal volume use` with these flags for this node.
    fn suggests(&self, flags: &str, node: NodeId) -> bool {
        let state = &self.fixture.state;
        let command = format!(
            "shoal volume use {flags} {} data",
            state.node(node).unwrap().name()
        );
        let why = ExplainContext::new(state, self.fixture.now)
            .explain_service(self.service)
            .unwrap();
        why.fixes.iter().any(|fix| fix.commands.contains(&command))
    }
}

#[test]
fn a_vanished_or_recreated_volume_waits_for_a_choice() {
    for (found, problem, flags) in [
        (FoundCopy::Missing, CopyProblem::Missing, "--empty --node"),
        (FoundCopy::Unmarked, CopyProblem::Replaced, "--node"),
    ] {
        let (mut site, [a, ..]) = Site::new(ONE, "data");
        let before = site.record();
        assert_eq!(before.identity().data, before.id);
        site.put(a, "data", found);
        assert!(verify(&site.fixture.state, &before, &site.disks).is_err());
        assert_eq!(site.settle(), [(a, Some(problem))]);
        assert!(site.suggests(flags, a));
        assert!(site.choose(a, found != FoundCopy::Missing).is_err());
        site.choose(a, found == FoundCopy::Missing).unwrap();
        assert_eq!(site.settle(), [(a, None)]);
        assert_ne!(site.record().identity().data, before.id);
    }
}

#[test]
fn a_deploy_after_a_removal_starts_afresh_only_if_the_volume_was_deleted() {
    let (mut site, [a, ..]) = Site::new(ONE, "data");
    for found in [site.disks[&a]["data"], FoundCopy::Missing, FoundCopy::Unmarked] {
        let before = site.record().identity();
        site.remove();
        site.put(a, "data", found);
        site.deploy(ONE);
        assert_eq!(site.settle(), [(a, None)]);
        assert_eq!(
            site.record().identity().data == before.data,
            found.mark().is_some()
        );
    }
}

#[test]
fn either_mark_reveals_a_move_to_a_recovered_cluster() {
    for is_destination_up in [true, false] {
        let (mut site, [a, b, _]) = Site::new(ONE, "data");
        let (backup, source, data) = (
            site.fixture.state.clone(),
            site.disks[&a]["data"],
            site.record().id,
        );
        site.move_to(b);
        assert_eq!(site.settle(), [(b, None)]);
        assert_eq!(candidates("data", &site.disks), [b]);
        site.fixture.state = backup;
        if is_destination_up {
            site.put(a, "data", source);
        } else {
            site.disks.remove(&b);
        }
        assert_eq!(site.settle(), [(a, Some(CopyProblem::Stale))]);
        let chosen = if is_destination_up { b } else { a };
        assert!(site.suggests("--node", a) && site.suggests("--node", chosen));
        site.choose(chosen, false).unwrap();
        assert_eq!(site.starts(), [(a, (chosen != a).then_some(CopyProblem::Stale))]);
        assert_eq!(site.settle(), [(chosen, None)]);
        assert_eq!(site.record().identity().data == data, is_destination_up);
    }
}

#[test]
fn a_copy_restored_beside_the_used_one_stays_spare_until_it_is_chosen() {
    let (mut site, [a, b, c]) = Site::new(ONE, "data");
    assert_eq!(site.restore(c, true), None);
    assert_eq!(site.settle(), [(c, None)]);
    assert!(site.disks[&a]["data"].mark().unwrap().is_superseded);
    assert!(
        site.restore(b, false)
            .unwrap()
            .starts_with("service db still uses")
    );
    site.remove();
    site.deploy(ONE);
    assert_eq!(site.settle(), [(c, None)]);
    site.fixture.mark_down(c);
    site.disks.remove(&c);
    site.remove();
    site.deploy(ONE);
    assert_eq!(site.settle(), []);
    assert!(site.suggests("--node", a) && site.suggests("--node", b));
    site.choose(b, false).unwrap();
    assert_eq!(site.settle(), [(b, None)]);
}

#[test]
fn a_deploy_ignores_the_copy_that_a_restore_has_replaced() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    let status = Box::new(site.fixture.state.node(a).unwrap().status.clone());
    site.fixture.mark_down(a);
    let disk = site.disks.remove(&a).unwrap();
    assert_eq!(site.restore(b, false), None);
    assert_eq!(site.settle(), [(b, None)]);
    site.fixture
        .change(crate::state::Change::NodeStatus { node: a, status });
    site.disks.insert(a, disk);
    site.remove();
    site.deploy(ONE);
    assert_eq!(site.settle(), [(b, None)]);
}

#[test]
fn a_move_counts_as_other_data_if_its_source_cannot_be_superseded() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    site.move_to(b);
    site.fixture.mark_down(a);
    let source = site.disks.remove(&a).unwrap()["data"].mark().unwrap();
    assert_eq!(site.settle(), [(b, None)]);
    assert_ne!(site.record().identity().data, source.identity.data);
}

#[test]
fn a_move_stays_the_same_data_if_its_source_is_lost_after_the_deletion() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    let before = site.record().identity();
    site.copy_to(b, true);
    site.finish_step();
    site.finish_step();
    site.fixture.mark_down(a);
    site.disks.remove(&a);
    assert_eq!(site.settle(), [(b, None)]);
    assert_eq!(site.record().identity().data, before.data);
}

#[test]
fn a_volume_that_is_swapped_right_after_its_move_is_not_used() {
    let (mut site, [_, b, _]) = Site::new(ONE, "data");
    site.move_to(b);
    site.put(b, "data", FoundCopy::Unmarked);
    assert_eq!(site.settle(), [(b, Some(CopyProblem::Replaced))]);
}

#[test]
fn a_move_fails_if_a_restore_wrote_to_its_destination() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    site.copy_to(b, true);
    site.restore(b, false);
    site.finish_step();
    assert_eq!(site.settle(), [(a, None)]);
}

#[test]
fn a_service_that_waits_for_a_copy_is_down_and_a_spare_ranks_last() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    site.restore(b, false);
    site.put(a, "data", FoundCopy::Missing);
    site.settle();
    let task = site.fixture.state.tasks().next().unwrap().id;
    site.fixture.report(task, a, TaskState::Failed, 1);
    site.settle();
    let why = ExplainContext::new(&site.fixture.state, site.fixture.now)
        .explain_service(site.service)
        .unwrap();
    assert!(
        why.facts
            .iter()
            .any(|fact| fact.contains("down") && fact.contains("its volume data no longer exists")),
        "{why:?}"
    );
    assert!(
        why.fixes
            .last()
            .unwrap()
            .description
            .contains("was restored from a backup"),
        "{why:?}"
    );
}

#[test]
fn a_recovered_cluster_does_not_start_empty_in_place_of_a_moved_volume() {
    for is_destination_up in [true, false] {
        let (mut site, [a, b, _]) = Site::new(ONE, "data");
        let backup = site.fixture.state.clone();
        site.move_to(b);
        site.settle();
        site.fixture.state = backup;
        site.record_recovery();
        site.put(a, "data", FoundCopy::Missing);
        let expected = if is_destination_up {
            site.remove();
            site.commit(super::removed(&site.fixture.state, "data", a));
            (b, None)
        } else {
            site.fixture.mark_down(b);
            site.disks.remove(&b);
            site.remove();
            (a, Some(CopyProblem::Missing))
        };
        site.deploy(ONE);
        assert_eq!(site.settle(), [expected]);
    }
}

#[test]
fn each_slot_has_a_copy_of_its_own() {
    let three = || SchedulingMode::Replicated { replicas: 3 };
    for (mode, mount) in [
        (SchedulingMode::Global, "data"),
        (three(), "data"),
        (SchedulingMode::Global, "data_{{.Node.Platform.OS}}"),
        (three(), "data_{{.Task.Slot}}"),
    ] {
        let (mut site, [a, b, c]) = Site::new(mode, mount);
        site.disks.insert(b, Default::default());
        assert_eq!(
            site.settle(),
            [(a, None), (b, Some(CopyProblem::Missing)), (c, None)],
            "{mount}"
        );
    }
}

#[test]
fn an_agent_without_marks_causes_no_wait() {
    let (mut site, [a, ..]) = Site::new(ONE, "data");
    site.put(a, "data", FoundCopy::Unmarkable);
    assert_eq!(site.settle(), [(a, None)]);
    assert_eq!(verify(&site.fixture.state, &site.record(), &site.disks), Ok(()));
}

#[test]
fn only_a_change_triggers_a_survey() {
    let (mut site, nodes) = Site::new(ONE, "data");
    let surveyed = SurveyTrigger::new(&site.fixture.state);
    site.fixture.service("web", 3);
    site.fixture.settle(&mut Leader::new(IdSource::from_seed(7)));
    assert!(
        SurveyTrigger::new(&site.fixture.state)
            .nodes_since(&surveyed)
            .is_empty()
    );
    site.restore(nodes[1], true);
    assert_eq!(
        SurveyTrigger::new(&site.fixture.state).nodes_since(&surveyed),
        nodes.into()
    );
}

#[test]
fn a_constraint_does_not_choose_a_spare_copy() {
    for replicas in [1, 2] {
        let (mut site, [_, b, _]) = Site::new(ONE, "data");
        site.restore(b, false);
        site.remove();
        let mut template = TaskTemplate::default();
        template.placement.constraints = vec![format!("node.id=={b}")];
        site.deploy_with(SchedulingMode::Replicated { replicas }, template);
        assert_eq!(site.settle(), []);
        assert!(site.suggests("--node", b));
        site.choose(b, false).unwrap();
        assert!(site.settle().contains(&(b, None)));
    }
}

#[test]
fn a_task_on_a_stale_copy_is_reported_and_stops_if_it_predates_a_recovery() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    let task = site.fixture.state.tasks().next().unwrap().id;
    let mut newer = site.disks[&a]["data"].mark().unwrap();
    newer.identity.since = newer.identity.since + 1;
    site.put(b, "data", FoundCopy::Marked(newer));
    site.settle();
    assert!(site.fixture.get_task(task).plan.desired.wants_to_run());
    let why = ExplainContext::new(&site.fixture.state, site.fixture.now)
        .explain_service(site.service)
        .unwrap();
    assert!(
        why.facts.concat().contains("its volume data is a stale copy"),
        "{why:?}"
    );
    site.record_recovery();
    site.settle();
    assert!(!site.fixture.get_task(task).plan.desired.wants_to_run());
    assert!(site.suggests("--node", b));
}

#[test]
fn a_volume_on_which_no_task_has_started_supersedes_no_other() {
    let (mut site, [a, b, _]) = Site::new(ONE, "data");
    let (first, left) = (site.record(), site.disks[&a]["data"]);
    site.remove();
    let mut removal = Transaction::default();
    removal.delete(first);
    site.commit(removal);
    site.put(b, "data", FoundCopy::Unmarked);
    let id = site.plan(|plan, _| plan.ids.volume(plan.now));
    site.fixture.put(Volume {
        is_unused: true,
        ..Volume::new(id, "data", b, site.service)
    });
    site.settle();
    assert_eq!(site.disks[&a]["data"], left);

    site.fixture.put(Volume {
        is_unused: false,
        ..site.record()
    });
    site.settle();
    assert!(site.disks[&a]["data"].mark().unwrap().is_superseded);
}
