//! Sequences of updates and rollbacks of a service whose image is named after the port on which it listens.

use shoal_proto::id::ServiceId;
use shoal_proto::level::{self, PREVIOUS};
use shoal_proto::net::view::{EndpointState, View};
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};
use shoal_proto::object::target::Frontend as _;
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::route::Route;

use crate::dispatcher::assignment::assignments_for;
use crate::dispatcher::change_set::ChangeSet;
use crate::dispatcher::view::view_for;
use crate::fixture::Fixture;
use crate::ops::service::revise::{self, ReviseRequest, RollbackScope};
use crate::state::State;

#[derive(Debug, Clone, Copy)]
enum Step {
    Deploy(u16),
    Scale,
    Rollback(RollbackScope),
    StartTask,
    EndOldestTask,
}

use Step::{Deploy, EndOldestTask, Rollback, Scale, StartTask};

fn edited(mut spec: ServiceSpec, step: Step) -> ServiceSpec {
    if let Deploy(port) = step {
        spec.template.container.image = format!("app:{port}");
        spec.settings.routes = vec![Route::new("a.test", port)];
    } else {
        spec.settings.mode = SchedulingMode::Replicated { replicas: 5 };
    }
    spec
}

fn fixture_at(level: u32) -> Fixture {
    let mut fixture = Fixture::new();
    let cluster = Cluster::clone(fixture.state.cluster().unwrap());
    fixture.put(Cluster { level, ..cluster });
    fixture
}

/// Checks after each step that a node sends requests to some task, and only to ports that listen.
fn check(steps: &[Step]) {
    let mut fixture = fixture_at(PREVIOUS);
    let (node, host) = (fixture.node(), fixture.node());
    let network = fixture.network("net", "10.1.0.0/24");
    let web = fixture.service_on("web", 2, &[network]);
    fixture.edit_service(web.id, |web| web.settings.limit_to_level(PREVIOUS));
    let (mut set, mut running) = (assignments_for(&fixture.state, node), Vec::new());
    fixture.take_events();
    for (number, step) in (1_u8..).zip([Deploy(80), StartTask].iter().chain(steps)) {
        fixture.now = fixture.now + 1;
        let state = fixture.state.clone();
        let service = state.service(web.id).unwrap();
        let request = &mut ReviseRequest {
            state: &state,
            ids: &mut fixture.ids,
            now: fixture.now,
            writer: "ann",
        };
        let planned = match *step {
            Deploy(_) | Scale => {
                Some(revise::update(request, web.id, edited(state.spec_of(service).unwrap(), *step)).unwrap())
            }
            Rollback(scope) => revise::rollback(request, web.id, Some(2), scope).ok(),
            StartTask => {
                running.push(fixture.task_with(
                    web.with_revision(service.revision),
                    number.into(),
                    Some(host),
                    |task| {
                        task.status.state = TaskState::Running;
                        task.plan.addresses = vec![(network, [10, 1, 0, number + 50].into())];
                    },
                ));
                None
            }
            EndOldestTask if running.len() < 2 => None,
            EndOldestTask => {
                fixture.report(
                    running.remove(0),
                    host,
                    TaskState::Failed,
                    state.node(host).unwrap().status.epoch,
                );
                None
            }
        };
        fixture.transactions(planned.into_iter().map(|planned| planned.transaction).collect());
        if running.is_empty() {
            fixture.edit_service(web.id, |web| web.rollout = None);
            continue;
        }
        let batches = [std::sync::Arc::new(fixture.take_events().into())];
        let (state, case) = (&fixture.state, format!("step {number} of {steps:?}"));
        set.update(state, ChangeSet::from_batches(&batches, &set.view).as_ref());
        let view = view_for(state, node);
        assert_eq!(set.view.diff(&view), view.diff(&view), "{case}");
        assert_eq!(level::missing_at(PREVIOUS, &view), None);
        assert_eq!(level::missing_at(PREVIOUS, state.service(web.id).unwrap()), None);
        assert_ports_listen(state, &view, web.id, &case);
    }
}

fn assert_ports_listen(state: &State, view: &View, service: ServiceId, case: &str) {
    let service = &view.services[&service];
    let ready: Vec<_> = view
        .endpoints
        .iter()
        .filter(|(_, endpoint)| endpoint.state == EndpointState::Ready)
        .collect();
    assert!(!ready.is_empty(), "{case}");
    for (task, endpoint) in ready {
        let (_, port) = service.targets(endpoint).served(&service.routes)[0].target();
        let image = &state
            .template_of(state.task(*task).unwrap())
            .unwrap()
            .container
            .image;
        assert_eq!(*image, format!("app:{port}"), "{case}");
    }
}

#[test]
fn requests_reach_only_listening_ports_in_every_short_sequence() {
    let steps = [
        Deploy(80),
        Deploy(90),
        Deploy(99),
        Scale,
        Rollback(RollbackScope::Template),
        Rollback(RollbackScope::TemplateAndSettings),
        StartTask,
        EndOldestTask,
    ];
    for number in 0..steps.len().pow(3) {
        let [first, second, third] =
            [0, 1, 2].map(|digit| steps[number / steps.len().pow(digit) % steps.len()]);
        check(&[Deploy(90), StartTask, first, second, third, StartTask]);
    }
}
