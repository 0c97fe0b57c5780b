//! Scripted simulations with a known outcome. Each tests one user-facing guarantee.
//!
//! A `World` is a simulated cluster with three managers. Managers and hosts are numbered from 0, and
//! `run_for` advances simulated time in milliseconds. After `manager_down` and `power_off`, the manager or
//! host returns by itself within 30 s. `all_running` maps each (host, task) to its running containers.

use shoal_core::invariants::check_untouched;
use shoal_core::ops::service::revise;
use shoal_proto::object::service::{SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_sim::{TraceMode, World, run};

/// Returns a settled cluster that runs one service with `replicas` replicas.
fn settled_cluster(seed: u64, hosts: usize, replicas: u64) -> World {
    let mut world = World::without_faults(seed, hosts);
    create_web(&mut world, replicas);
    world.run_for(10_000);
    world.check_settled();
    world
}

fn create_web(world: &mut World, replicas: u64) {
    let mut template = TaskTemplate::default();
    "web:1".clone_into(&mut template.container.image);
    let settings = ServiceSettings {
        mode: SchedulingMode::Replicated { replicas },
        ..ServiceSettings::default()
    };
    let spec = ServiceSpec {
        name: "web".to_owned(),
        settings,
        template,
    };
    world.submit("create", |request| revise::create(request, spec, None));
}

#[test]
fn same_seed_gives_the_same_run() {
    let seed = 4_711;
    let (untraced, traced) = (run(seed, TraceMode::Off), run(seed, TraceMode::Buffered));
    assert!(untraced.is_ok(), "{untraced:?}");
    assert_eq!(untraced, traced, "tracing does not change the run");
    let next = run(seed + 1, TraceMode::Off);
    assert_ne!(
        untraced.map(|result| result.hash),
        next.map(|result| result.hash),
        "a different seed gives a different run"
    );
}

#[test]
fn tasks_spread_evenly_on_an_idle_cluster() {
    for seed in 0..5 {
        // Use two replicas per host. With one, no choice would depend on the placements made earlier in the
        // same step.
        let world = settled_cluster(seed, 6, 12);
        let running = world.all_running();
        let hosts: Vec<usize> = running.keys().map(|(host, _)| *host).collect();
        assert_eq!(hosts, [0, 0, 1, 1, 2, 2, 3, 3, 4, 4, 5, 5], "seed {seed}");
    }
}

#[test]
fn daemon_failures_restart_no_task() {
    for seed in 0..5 {
        let mut world = settled_cluster(seed, 4, 10);
        let (running, earlier) = (world.all_running(), world.committed_state().clone());
        for round in 0..6 {
            world.lose_leader();
            world.run_for(2_500);
            world.manager_down(round % 3);
            world.agent_stop(round % 4);
            world.run_for(1_000);
            world.power_on(round % 4);
            world.run_for(25_000);
        }
        assert_eq!(world.all_running(), running, "seed {seed}");
        assert_eq!(
            check_untouched(&earlier, world.committed_state()),
            [],
            "seed {seed}"
        );
        world.check_settled();
    }
}

#[test]
fn replaces_only_the_tasks_of_a_lost_host() {
    for seed in 0..5 {
        let mut world = settled_cluster(seed, 4, 8);
        let (before, created) = (world.all_running(), world.tasks_created());
        let lost = before.keys().filter(|(host, _)| *host == 0).count();
        world.unplug(0);
        world.run_for(30_000);
        assert_eq!(world.tasks_created() - created, lost, "seed {seed}");
        let now = world.all_running();
        for (task, containers) in before.iter().filter(|((host, _), _)| *host != 0) {
            assert_eq!(
                now.get(task),
                Some(containers),
                "a task elsewhere was touched, seed {seed}"
            );
        }
        world.restore_link(0);
        world.run_for(30_000);
        assert_eq!(
            world.tasks_created() - created,
            lost,
            "a returning host creates no tasks, seed {seed}"
        );
        assert_eq!(world.all_running().len(), 8, "no duplicates remain, seed {seed}");
        world.check_settled();
    }
}

#[test]
fn recovers_from_a_total_power_loss() {
    for seed in 0..5 {
        let mut world = settled_cluster(seed, 4, 8);
        (0..3).for_each(|manager| world.manager_down(manager));
        (0..4).for_each(|host| world.power_off(host));
        world.run_for(180_000);
        assert_eq!(world.all_running().len(), 8, "seed {seed}");
        world.check_settled();
    }
}

#[test]
fn restoring_an_older_backup_keeps_newer_containers_running() {
    for seed in 0..5 {
        let mut world = World::without_faults(seed, 3);
        let backup = world.committed_state().clone();
        create_web(&mut world, 6);
        world.run_for(10_000);
        let running = world.all_running();
        assert_eq!(running.len(), 6, "seed {seed}");
        world.restore(backup);
        world.run_for(120_000);
        // Force new sessions, in which the agents report their unknown containers again.
        (0..3).for_each(|manager| world.manager_down(manager));
        world.run_for(120_000);
        assert_eq!(world.all_running(), running, "seed {seed}");
    }
}

#[test]
fn named_cases_keep_the_guarantees() {
    assert!(shoal_sim::guarantees::run_all_named());
}
