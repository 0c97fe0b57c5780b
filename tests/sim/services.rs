//! The services of the simulated workload. They cover every mode, and most add a feature that complicates
//! scheduling or updates. All other settings are random.

use shoal_proto::object::release::{ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::{
    HostPort, IngressPort, Placement, RestartCondition, RestartPolicy, SchedulingMode, ServiceSettings,
    ServiceSpec, TaskTemplate,
};
use shoal_proto::object::update::{FailureAction, UpdateOrder, UpdatePolicy};
use shoal_proto::spec::container::{ContainerSpec, HealthCheck, Mount, MountKind};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::spec::generic::{Quantity, ResourceRequest, ResourceRequests};
use shoal_proto::spec::hook::{Hook, Hooks};
use shoal_proto::spec::resources::{ResourceSpec, Resources};

use crate::params::MEMORY_UNIT_BYTES;
use crate::world::World;

/// An image that crashes shortly after it starts.
pub(crate) const BAD_IMAGE: &str = "bad:1";
/// An image that runs for a few seconds and usually exits successfully.
pub(crate) const JOB_IMAGE: &str = "job:1";
/// The images that every node has.
pub(crate) const IMAGES: [&str; 4] = ["web:1", "web:2", BAD_IMAGE, JOB_IMAGE];
/// The images used by services that are not jobs.
pub(crate) const SERVICE_IMAGES: [&str; 3] = ["web:1", "web:2", BAD_IMAGE];

/// A service that operators create at the start, and recreate whenever it is removed.
struct ServicePreset {
    name: &'static str,
    mode: SchedulingMode,
    customize: fn(&mut ServiceSpec),
}

/// The names are arbitrary, and the function in each row gives the service its feature. `transient.rs` relies
/// on the health check of `entry` and the hook of `steady`.
static SERVICES: [ServicePreset; 17] = [
    preset("plain", replicated(4), stops_first),
    preset("eager", replicated(4), starts_first),
    preset("store", replicated(2), has_a_volume),
    preset("twins", replicated(1), has_two_volumes),
    preset("door", replicated(3), has_a_host_port),
    preset("cards", replicated(3), needs_a_gpu),
    preset("even", replicated(6), is_evenly_spread),
    preset("steady", replicated(4), has_min_available),
    preset("later", replicated(2), |spec| depends_on(spec, "plain")),
    preset("canary", replicated(3), is_a_canary),
    preset("colours", replicated(2), is_blue_green),
    preset("everywhere", SchedulingMode::Global, |_| {}),
    preset("somewhere", SchedulingMode::Global, avoids_a_zone),
    preset("entry", SchedulingMode::Global, is_published),
    preset("batch", job(2, 8), |_| {}),
    preset("burst", job(0, 4), |_| {}),
    preset("sweep", SchedulingMode::GlobalJob, |_| {}),
];

/// The services of the stack. The last is omitted from some deploys.
static STACK_SERVICES: [ServicePreset; 3] = [
    preset("shop_db", replicated(1), stops_first),
    preset("shop_web", replicated(2), |spec| depends_on(spec, "shop_db")),
    preset("shop_mail", replicated(1), |_| {}),
];

const fn preset(name: &'static str, mode: SchedulingMode, customize: fn(&mut ServiceSpec)) -> ServicePreset {
    ServicePreset {
        name,
        mode,
        customize,
    }
}

const fn replicated(replicas: u64) -> SchedulingMode {
    SchedulingMode::Replicated { replicas }
}

const fn job(max_concurrent: u64, total_completions: u64) -> SchedulingMode {
    SchedulingMode::ReplicatedJob {
        max_concurrent,
        total_completions,
    }
}

fn stops_first(spec: &mut ServiceSpec) {
    spec.settings.update.order = UpdateOrder::StopFirst;
}

fn starts_first(spec: &mut ServiceSpec) {
    spec.settings.update.order = UpdateOrder::StartFirst;
    spec.template.container.hooks = one_hook();
}

fn has_a_volume(spec: &mut ServiceSpec) {
    spec.template.container.mounts.push(volume("data"));
}

fn has_two_volumes(spec: &mut ServiceSpec) {
    let volumes = ["data", "more"].map(volume);
    spec.template.container.mounts.extend(volumes);
}

fn has_a_host_port(spec: &mut ServiceSpec) {
    spec.template.host_ports.push(HostPort::tcp(8_080, 80));
}

fn needs_a_gpu(spec: &mut ServiceSpec) {
    let request = ResourceRequest::new(Quantity::Count(1));
    spec.template.generic.insert("gpu".to_owned(), request);
}

fn is_evenly_spread(spec: &mut ServiceSpec) {
    spec.template.placement.spread = vec!["node.labels.zone".to_owned()];
    spec.template.placement.max_skew = 1;
}

fn has_min_available(spec: &mut ServiceSpec) {
    spec.settings.min_available = 3;
    spec.template.container.hooks = one_hook();
}

fn depends_on(spec: &mut ServiceSpec, other: &str) {
    let dependency = Dependency::on(other, Condition::Healthy);
    spec.settings.depends_on.push(dependency);
}

fn avoids_a_zone(spec: &mut ServiceSpec) {
    spec.template.placement.constraints = vec!["node.labels.zone!=b".to_owned()];
}

fn is_published(spec: &mut ServiceSpec) {
    spec.template.container.health = Some(health_check());
    spec.settings.ingress_ports = vec![IngressPort::tcp(0, 80)];
}

fn is_a_canary(spec: &mut ServiceSpec) {
    is_published(spec);
    let step = |weight, pause_ms| ReleaseStep { weight, pause_ms };
    spec.settings.release = Some(Box::new(ReleasePolicy {
        steps: vec![step(10, Some(1_000)), step(60, None)],
        ..ReleasePolicy::new(Strategy::Canary)
    }));
}

fn is_blue_green(spec: &mut ServiceSpec) {
    let mut policy = ReleasePolicy::new(Strategy::BlueGreen);
    policy.steps[0].pause_ms = Some(1_000);
    policy.keep_old_ms = 15_000;
    spec.settings.release = Some(Box::new(policy));
}

fn volume(name: &str) -> Mount {
    Mount {
        destination: format!("/{name}"),
        read_only: false,
        kind: MountKind::volume(name),
    }
}

fn one_hook() -> Hooks {
    let hook = Hook {
        argv: vec!["warm-up".to_owned()],
        ..Hook::default()
    };
    Hooks {
        post_start: vec![hook],
        ..Hooks::default()
    }
}

fn health_check() -> HealthCheck {
    HealthCheck {
        test: vec!["CMD".to_owned(), "true".to_owned()],
        ..HealthCheck::default()
    }
}

impl World {
    /// Returns a new random spec for the first workload service that does not exist.
    pub(crate) fn missing_service(&mut self) -> Option<ServiceSpec> {
        let state = self.leader_state()?;
        let missing = SERVICES
            .iter()
            .find(|preset| state.service_named(preset.name).is_none());
        missing.map(|preset| self.random_spec(preset))
    }

    /// Returns random service specs for one deploy of the stack.
    pub(crate) fn stack_services(&mut self) -> Vec<ServiceSpec> {
        let count = STACK_SERVICES.len() - usize::from(self.chance(50));
        // Sometimes all services are blue-green, so that the stack switches in one log entry.
        let switches_as_one = self.chance(35);
        let build_spec = |preset| {
            let mut spec = self.random_spec(preset);
            if switches_as_one {
                is_blue_green(&mut spec);
            }
            if self.chance(15) {
                BAD_IMAGE.clone_into(&mut spec.template.container.image);
            }
            spec
        };
        STACK_SERVICES[..count].iter().map(build_spec).collect()
    }

    fn random_spec(&mut self, preset: &ServicePreset) -> ServiceSpec {
        let mode = preset.mode.clone();
        let (mut update, mut rollback) = (self.random_update_policy(), self.random_update_policy());
        rollback.failure_action = FailureAction::Pause;
        let mut template = self.random_template(&mode);
        if mode.is_job() {
            (update, rollback) = (UpdatePolicy::default(), UpdatePolicy::default());
            JOB_IMAGE.clone_into(&mut template.container.image);
        }
        self.use_content(&mut template);
        let settings = ServiceSettings {
            mode,
            update,
            rollback,
            restart: self.random_restart_policy(),
            ..ServiceSettings::default()
        };
        let mut spec = ServiceSpec {
            name: preset.name.to_owned(),
            settings,
            template,
        };
        (preset.customize)(&mut spec);
        spec
    }

    fn random_restart_policy(&mut self) -> RestartPolicy {
        let conditions = [
            RestartCondition::Any,
            RestartCondition::Any,
            RestartCondition::OnFailure,
            RestartCondition::None,
        ];
        RestartPolicy {
            delay_ms: self.between(0, 3) * 1_000,
            condition: self.pick(&conditions).unwrap_or_default(),
            max_attempts: self.pick(&[0, 0, 0, 1, 3]).unwrap_or_default(),
            window_ms: self.pick(&[0, 10_000]).unwrap_or_default(),
            may_complete: false,
        }
    }

    /// Returns a random, realistic update policy.
    pub(crate) fn random_update_policy(&mut self) -> UpdatePolicy {
        let actions = [
            FailureAction::Pause,
            FailureAction::Continue,
            FailureAction::Rollback,
            FailureAction::Auto,
        ];
        let orders = [
            UpdateOrder::StartFirst,
            UpdateOrder::StopFirst,
            UpdateOrder::StopFirstInUpdates,
            UpdateOrder::Auto,
        ];
        UpdatePolicy {
            parallelism: self.between(0, 3),
            delay_ms: self.between(0, 2) * 500,
            failure_action: self.pick(&actions).unwrap_or_default(),
            monitor_ms: self.between(0, 3) * 1_000,
            max_failure_ratio_ppm: self.pick(&[0, 0, 0, 400_000]).unwrap_or_default(),
            order: self.pick(&orders).unwrap_or_default(),
            progress_deadline_ms: self.pick(&[0, 20_000, 600_000]).unwrap_or_default(),
            ..UpdatePolicy::default()
        }
    }

    fn random_template(&mut self, mode: &SchedulingMode) -> TaskTemplate {
        let container = ContainerSpec {
            image: "web:1".to_owned(),
            health: self.chance(40).then(health_check),
            ..ContainerSpec::default()
        };
        let reservations = Resources {
            memory_bytes: self.between(0, 4) * MEMORY_UNIT_BYTES,
            ..Resources::default()
        };
        let resources = ResourceSpec {
            reservations,
            ..ResourceSpec::default()
        };
        TaskTemplate {
            container,
            resources,
            placement: self.random_placement(mode),
            generic: self.random_licences(),
            ..TaskTemplate::default()
        }
    }

    fn random_placement(&mut self, mode: &SchedulingMode) -> Placement {
        let global = matches!(mode, SchedulingMode::Global | SchedulingMode::GlobalJob);
        Placement {
            max_replicas_per_node: if self.chance(20) && !global {
                self.between(1, 3)
            } else {
                0
            },
            spread: if self.chance(25) {
                vec!["node.labels.zone".to_owned()]
            } else {
                Vec::new()
            },
            ..Placement::default()
        }
    }

    fn random_licences(&mut self) -> ResourceRequests {
        if !self.chance(10) {
            return ResourceRequests::new();
        }
        let count = self.between(1, 2);
        ResourceRequests::from([("licence".to_owned(), ResourceRequest::new(Quantity::Count(count)))])
    }
}
