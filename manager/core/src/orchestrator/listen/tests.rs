use shoal_proto::object::service::{HostPort, IngressPort, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use shoal_proto::object::update::RolloutDirection;

use super::*;
use crate::fixture::{Fixture, TestService, volume_mount};
use crate::leader::Leader;

/// A service with one replica and a published port for each of `targets`.
struct Web {
    fixture: Fixture,
    service: TestService,
}

impl Web {
    fn new(targets: &[u16]) -> Self {
        let mut fixture = Fixture::new();
        let service = fixture.service("web", 1);
        let ports = targets.iter().map(|port| IngressPort::tcp(8_000 + port, *port));
        fixture.edit_service(service.id, |web| web.settings.ingress_ports = ports.collect());
        Self { fixture, service }
    }

    /// Adds a running task, and makes its revision the good one.
    fn running(mut self, slot: u64, listening: Option<&[u16]>) -> Self {
        let (node, now, service) = (self.fixture.node(), self.fixture.now, self.service);
        self.fixture.task_with(service, slot, Some(node), |task| {
            (task.status.state, task.status.running_since) = (TaskState::Running, Some(now));
            task.status.listening = listening.map(<[u16]>::to_vec);
        });
        self.fixture
            .edit_service(service.id, |web| web.good_revision = Some(service.revision));
        self
    }

    fn update(mut self, change: impl FnOnce(&mut TaskTemplate)) -> Self {
        let mut template = TaskTemplate::clone(
            &self
                .fixture
                .state
                .revision(self.service.revision)
                .unwrap()
                .template,
        );
        change(&mut template);
        self.service.revision = self.fixture.revision(self.service.id, 2, template);
        self.fixture.begin_rollout(self.service.id, self.service.revision);
        self
    }

    fn terms(&self) -> StartTerms {
        start_terms(&self.fixture.state, self.service.revision).unwrap_or_default()
    }
}

fn new_image(template: &mut TaskTemplate) {
    template.container.image = "web:2".to_owned();
}

fn awaited(ports: &[u16], is_required: bool, are_used: bool) -> Option<AwaitedPorts> {
    Some(AwaitedPorts {
        ports: ports.to_vec(),
        is_required,
        are_used,
    })
}

#[test]
fn first_deploy_awaits_its_targets_without_requiring_them() {
    assert_eq!(
        Web::new(&[443, 80]).terms().awaited_ports,
        awaited(&[80, 443], false, false)
    );
    assert_eq!(Web::new(&[]).terms().awaited_ports, None);
}

#[test]
fn update_requires_the_ports_that_the_previous_version_used() {
    let after = |targets, used| {
        Web::new(targets)
            .running(1, used)
            .update(new_image)
            .terms()
            .awaited_ports
    };
    assert_eq!(after(&[80, 443], Some(&[80, 9090])), awaited(&[80], true, true));
    assert_eq!(after(&[], Some(&[9090])), awaited(&[], true, true));
    assert_eq!(after(&[80], Some(&[])), None);
    assert_eq!(after(&[80], None), awaited(&[80], false, false));
}

#[test]
fn new_target_is_required_only_of_a_new_program() {
    let publish = |template: &mut TaskTemplate| template.host_ports.push(HostPort::tcp(90, 90));
    let same = Web::new(&[]).running(1, Some(&[])).update(publish);
    assert_eq!(same.terms().awaited_ports, None);
    let new = Web::new(&[]).running(1, Some(&[])).update(|template| {
        publish(template);
        new_image(template);
    });
    assert_eq!(new.terms().awaited_ports, awaited(&[90], true, true));
}

#[test]
fn added_replica_awaits_the_ports_of_its_siblings() {
    let mut web = Web::new(&[]).running(1, Some(&[9090]));
    let scale = SchedulingMode::Replicated { replicas: 2 };
    web.fixture
        .edit_service(web.service.id, |web| web.settings.mode = scale);
    web.fixture
        .settle(&mut Leader::new(crate::ids::IdSource::from_seed(2)));
    let added = web
        .fixture
        .state
        .tasks_of_service(web.service.id)
        .next_back()
        .unwrap();
    assert_eq!(
        added.plan.awaited_ports.as_deref().cloned(),
        awaited(&[], false, true)
    );
    assert_eq!(added.plan.start_grace_ms, DEFAULT_PROGRESS_DEADLINE_MS);
}

#[test]
fn rollback_requires_a_port_only_of_a_version_that_never_worked() {
    let mut web = Web::new(&[]);
    let (id, first) = (web.service.id, web.service.revision);
    let digest = web.fixture.state.revision(first).unwrap().digest;
    web = web.update(new_image).running(1, Some(&[9090]));
    web.service.revision = first;
    web.fixture.begin_rollout(id, first);
    web.fixture.edit_service(id, |web| {
        web.rollout.as_mut().unwrap().direction = RolloutDirection::Rollback;
    });
    assert_eq!(web.terms().awaited_ports, awaited(&[], false, false));
    web.fixture
        .edit_service(id, |web| web.skipped_templates = vec![digest]);
    assert_eq!(web.terms().awaited_ports, awaited(&[], true, true));
}

#[test]
fn job_awaits_nothing() {
    let mut job = Web::new(&[80]);
    job.fixture.edit_service(job.service.id, |job| {
        job.settings.mode = SchedulingMode::GlobalJob
    });
    assert_eq!(job.terms(), StartTerms::default());
}

#[test]
fn start_grace_is_granted_only_where_no_other_version_can_serve() {
    let has_grace = |web: &Web| web.terms().grace_ms == DEFAULT_PROGRESS_DEADLINE_MS;
    let with_data = |template: &mut TaskTemplate| template.container.mounts.push(volume_mount("data"));
    assert!(has_grace(&Web::new(&[])));
    assert!(!has_grace(&Web::new(&[]).running(1, None).update(new_image)));
    assert!(!has_grace(
        &Web::new(&[]).running(1, None).running(2, None).update(with_data)
    ));
    let mut database = Web::new(&[]).running(1, None).update(with_data);
    assert!(has_grace(&database));
    database.fixture.edit_service(database.service.id, |database| {
        database.settings.update.failure_action = FailureAction::Rollback;
    });
    assert!(!has_grace(&database));
}

#[test]
fn declared_port_reaches_new_tasks_and_is_not_awaited() {
    let mut web = Web::new(&[]);
    web.fixture
        .edit_service(web.service.id, |web| web.settings.declares_port = true);
    let terms = web.terms();
    assert_eq!((terms.declares_port, terms.awaited_ports), (true, None));
}
