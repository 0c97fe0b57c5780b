//! Tests scheduled jobs from the timetable to their tasks. The job `report` is created on the minute, and is due
//! every minute.

use shoal_core::controllers::scheduled_job::Timetable;
use shoal_core::ops::PlanContext;
use shoal_core::ops::service::revise;
use shoal_core::ops::service::scheduled;
use shoal_core::ops::service::stop::{self, RunState};
use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::{RequestMode, StackCaller};
use shoal_core::schedule::PeriodicCalendar;
use shoal_core::state::Transaction;
use shoal_core::status::StatusEvaluator;
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::job::JobAction;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::object::stack::{DeployState, StackSpec};
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::spec::resources::Resources;
use shoal_proto::spec::schedule::{JobSchedule, Overlap, Schedule};

use crate::world::World;
use crate::world::agent::ImageBehavior::{self, CompleteAfter, FailAfter, NeverStops};

struct ScheduledJob {
    world: World,
    timetable: Timetable,
    spec: ServiceSpec,
}

impl ScheduledJob {
    fn new(behavior: ImageBehavior, edit: impl FnOnce(&mut ServiceSpec, &mut JobSchedule)) -> Self {
        let mut world = World::new(1);
        world.add_node("n1", Resources::default());
        world.add_node("n2", Resources::default());
        world.advance(60_000 - world.now.as_ms() % 60_000);
        let mut spec = ServiceSpec {
            name: "report".to_owned(),
            settings: Default::default(),
            template: Default::default(),
        };
        spec.settings.mode = SchedulingMode::ReplicatedJob {
            max_concurrent: 0,
            total_completions: 1,
        };
        let mut policy = JobSchedule {
            schedule: Schedule {
                cron: "* * * * *".to_owned(),
                time_zone: None,
            },
            overlap: Overlap::Skip,
            timeout_ms: None,
            deadline_ms: 30_000,
        };
        edit(&mut spec, &mut policy);
        spec.settings.schedule = Some(Box::new(policy));
        let mut job = Self {
            world,
            timetable: Timetable::default(),
            spec,
        };
        job.deploy(behavior);
        job
    }

    /// Deploys the job's stack with a new image, and checks that the deployment waits for no run.
    fn deploy(&mut self, behavior: ImageBehavior) {
        let world = &mut self.world;
        let image = format!("report:{}", world.state.index());
        world.image_behaviors.insert(image.clone(), behavior);
        self.spec.template.container.image = image;
        let request = DeployRequest {
            spec: &StackSpec {
                name: "shop".to_owned(),
                services: vec![self.spec.clone()],
                ..StackSpec::default()
            },
            prune: Prune::Services,
            caller: StackCaller {
                writer: "ann",
                cause: &Cause::default(),
                mode: RequestMode::Apply,
            },
            commit: None,
        };
        let mut plan = PlanContext {
            state: &world.state,
            ids: &mut world.ids,
            now: world.now,
        };
        let planned = deploy(&mut plan, &request).expect("a valid stack");
        world.apply(vec![planned.transaction]);
        world.settle();
        let state = world
            .state
            .stacks()
            .find_map(|stack| Some(stack.revisions.last()?.outcome.as_ref()?.state));
        assert_eq!(state, Some(DeployState::Converged));
    }

    /// Lets time pass, and returns the states in the history.
    fn after(&mut self, seconds: u64) -> String {
        let world = &mut self.world;
        for _ in 0..seconds {
            world.advance(1_000);
            for job in self
                .timetable
                .step(&world.state, &PeriodicCalendar(60_000), world.now, world.now)
            {
                let mut transaction = Transaction::new();
                transaction.put(job);
                world.apply(vec![transaction]);
            }
        }
        world.settle();
        let history = self.service().runs.expect("a scheduled job").history;
        Vec::from_iter(history.iter().map(|run| run.state.to_string())).join(" ")
    }

    fn service(&self) -> Service {
        self.world.service_named("report")
    }

    /// Returns the run of each running task.
    fn running(&self) -> Vec<u64> {
        self.world
            .running(self.service().id)
            .iter()
            .map(|task| task.plan.replica_set)
            .collect()
    }

    fn health(&self) -> HealthState {
        let status = StatusEvaluator::new(&self.world.state, self.world.now).service(&self.service().into());
        status.health.health.state
    }

    /// Returns whether the request was accepted.
    fn steer(&mut self, action: JobAction) -> bool {
        let (id, wall) = (self.service().id, self.world.now);
        self.world
            .operator(|request| scheduled::steer(request, id, action, wall))
            .is_some()
    }
}

#[test]
fn each_instant_runs_one_task_and_adds_no_revision() {
    let mut job = ScheduledJob::new(CompleteAfter(5_000), |_, _| {});
    assert_eq!(job.after(59), "");
    assert_eq!((job.world.names.len(), job.health()), (0, HealthState::Healthy));
    assert_eq!(job.after(62), "complete running");
    assert_eq!(job.after(23 * 60 + 10), ["complete"; 20].join(" "));
    assert_eq!(
        (job.world.names.len(), job.service().last_revision_number),
        (25, 1)
    );
}

#[test]
fn a_failed_run_ends_and_degrades_the_job_until_one_completes() {
    let mut job = ScheduledJob::new(FailAfter(2_000), |_, _| {});
    assert_eq!(job.after(121), "failed running");
    assert_eq!((job.world.names.len(), job.health()), (2, HealthState::Degraded));
    job.deploy(CompleteAfter(2_000));
    assert_eq!(job.after(70), "failed failed complete");
    assert_eq!(job.health(), HealthState::Healthy);
}

#[test]
fn each_run_has_its_own_attempts() {
    let mut job = ScheduledJob::new(FailAfter(2_000), |spec, _| spec.settings.restart.max_attempts = 2);
    assert_eq!(job.after(170), "failed failed");
    assert_eq!(job.world.names.len(), 6);
}

#[test]
fn a_long_run_outlasts_a_deploy_and_skips_instants() {
    let mut job = ScheduledJob::new(CompleteAfter(150_000), |_, _| {});
    assert_eq!(job.after(70), "running");
    job.deploy(FailAfter(1_000));
    assert!(!job.steer(JobAction::Run));
    assert_eq!(job.after(180), "complete skipped failed");
    assert_eq!(job.service().runs.unwrap().history[1].instants, 2);
}

#[test]
fn a_deploy_repairs_a_run_that_fits_on_no_node() {
    let mut job = ScheduledJob::new(CompleteAfter(1_000), |spec, _| {
        spec.template.placement.constraints = vec!["node.hostname==n3".to_owned()];
    });
    assert_eq!(job.after(70), "running");
    assert_eq!(job.health(), HealthState::Degraded);
    job.spec.template.placement.constraints.clear();
    job.deploy(CompleteAfter(1_000));
    assert_eq!(job.after(10), "complete");
}

#[test]
fn a_replacement_waits_until_the_old_task_has_stopped() {
    for (behavior, history, run) in [
        (CompleteAfter(90_000), "replaced running", 2),
        (NeverStops, "replaced starting", 1),
    ] {
        let mut job = ScheduledJob::new(behavior, |_, policy| policy.overlap = Overlap::Replace);
        assert_eq!(job.after(130), history);
        assert_eq!(job.running(), [run]);
    }
}

#[test]
fn a_job_that_hangs_is_degraded() {
    for overlap in [Overlap::Skip, Overlap::Replace] {
        let mut job = ScheduledJob::new(CompleteAfter(900_000), |_, policy| policy.overlap = overlap);
        job.after(190);
        assert_eq!(job.health(), HealthState::Healthy);
        job.after(60);
        assert_eq!(job.health(), HealthState::Degraded);
    }
}

#[test]
fn a_timeout_holds_across_an_election() {
    let mut job = ScheduledJob::new(CompleteAfter(90_000), |_, policy| {
        policy.timeout_ms = Some(20_000)
    });
    assert_eq!(job.after(79), "running");
    job.world.change_leader();
    assert_eq!(job.after(2), "failed");
    assert!(job.running().is_empty());
}

#[test]
fn an_outage_is_followed_by_one_run_within_the_deadline() {
    for (outage_ms, history) in [(190_000, "complete"), (220_000, "missed")] {
        let mut job = ScheduledJob::new(CompleteAfter(1_000), |_, _| {});
        job.world.advance(outage_ms);
        assert_eq!(job.after(10), history);
    }
}

#[test]
fn a_suspension_outlasts_a_deploy_and_allows_manual_runs() {
    let mut job = ScheduledJob::new(CompleteAfter(1_000), |_, _| {});
    assert!(job.steer(JobAction::Suspend));
    job.deploy(CompleteAfter(1_000));
    assert!(job.steer(JobAction::Run));
    assert_eq!(job.after(130), "complete");
    assert!(job.steer(JobAction::Resume));
    assert_eq!(job.after(60), "complete complete");
}

#[test]
fn a_stopped_stack_runs_nothing() {
    let mut job = ScheduledJob::new(CompleteAfter(900_000), |_, _| {});
    let id = job.service().id;
    assert_eq!(job.after(70), "running");
    job.world
        .operator(|request| stop::set_run_state(request, id, RunState::Stopped, &[]));
    assert_eq!(job.after(60), "stopped");
    assert!(job.running().is_empty() && !job.steer(JobAction::Run));
    job.world
        .operator(|request| stop::set_run_state(request, id, RunState::Started, &[]));
    assert_eq!(job.after(60), "stopped running");
}

#[test]
fn a_restored_cluster_runs_nothing_while_it_is_paused() {
    let mut job = ScheduledJob::new(CompleteAfter(1_000), |_, _| {});
    for (paused, history) in [(true, ""), (false, "complete complete")] {
        let mut cluster = Cluster::clone(job.world.state.cluster().unwrap());
        cluster.restore = Some(Restore {
            backup_at: Default::default(),
            restored_at: Default::default(),
            paused,
        });
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        job.world.apply(vec![transaction]);
        assert_eq!(job.after(70), history);
        assert_eq!(job.steer(JobAction::Run), !paused);
    }
}

#[test]
fn a_lost_node_does_not_block_the_later_runs_of_a_global_job() {
    let mut job = ScheduledJob::new(CompleteAfter(5_000), |spec, _| {
        spec.settings.mode = SchedulingMode::GlobalJob
    });
    job.after(62);
    assert_eq!(job.running(), [1, 1]);
    job.world.disconnect("n2");
    assert_eq!(job.after(70), "failed complete");
}

#[test]
fn a_job_that_loses_its_schedule_runs_unless_it_has_completed() {
    for (seconds, started) in [(1, 1), (70, 0)] {
        let mut job = ScheduledJob::new(CompleteAfter(5_000), |_, _| {});
        job.after(seconds);
        let service = job.service();
        let mut spec = job.world.state.spec_of(&service).unwrap();
        spec.settings.schedule = None;
        job.world
            .operator(|request| revise::update(request, service.id, spec))
            .unwrap();
        job.world.advance(1_000);
        assert_eq!(job.running().len(), started, "after {seconds} s");
    }
}

#[test]
fn a_service_does_not_wait_for_a_scheduled_job() {
    let ScheduledJob {
        mut world, mut spec, ..
    } = ScheduledJob::new(CompleteAfter(5_000), |_, _| {});
    (spec.name, spec.settings) = ("web".to_owned(), Default::default());
    spec.settings
        .depends_on
        .push(Dependency::on("report", Condition::Completed));
    world
        .operator(|request| revise::create(request, spec, None))
        .unwrap();
    world.advance(1_000);
    assert_eq!(world.running(world.service_named("web").id).len(), 1);
}

#[test]
fn run_outlasts_a_short_registry_outage_but_fails_in_a_long_one() {
    let mut job = ScheduledJob::new(CompleteAfter(5_000), |spec, _| {
        spec.settings.restart.max_attempts = 1
    });
    let mut after = |behavior, seconds| {
        let image = job.spec.template.container.image.clone();
        job.world.image_behaviors.insert(image, behavior);
        job.after(seconds)
    };
    assert_eq!(after(CompleteAfter(5_000), 110), "complete");
    assert_eq!(after(ImageBehavior::PullFails, 40), "complete running");
    assert_eq!(after(CompleteAfter(5_000), 20), "complete complete");
    let history = after(ImageBehavior::PullFails, 720);
    assert!(history.starts_with("complete complete failed"), "{history}");
}

#[test]
fn no_run_starts_beside_one_that_may_still_write_to_shared_storage() {
    let mut job = ScheduledJob::new(CompleteAfter(600_000), |spec, policy| {
        let mut kind = MountKind::volume("data");
        if let MountKind::Volume { driver_options, .. } = &mut kind {
            driver_options.insert("type".to_owned(), "nfs".to_owned());
        }
        spec.template.container.mounts.push(Mount {
            destination: "/data".to_owned(),
            read_only: false,
            kind,
        });
        policy.timeout_ms = Some(90_000);
    });
    job.after(61);
    let node = job.world.running(job.service().id)[0].plan.node.unwrap();
    let name = job.world.nodes[&node].clone();
    job.world.disconnect(&name);
    for _ in 0..20 {
        job.after(10);
        assert_eq!(job.running(), [1]);
    }
    job.world.reconnect(&name, crate::world::agent::Rebooted::No);
    job.after(1);
    assert_eq!(job.running(), [2]);
}
