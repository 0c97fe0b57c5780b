//! Wire conversions for services: their specs, settings, task templates, revisions and rollouts.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire. `as b & c` sends it as two fields.
//! - `where check`: validates an incoming value.
//! - `or(value)`: the default for a field that is zero or absent.
//! - In `oneofs!`, each line is `domain variant = oneof case`. `: Message { … }` is the case's payload.
//! - `nested!` lets a type with handwritten conversions be a field of other messages.

use std::collections::BTreeMap;

use super::FieldContext as _;
use super::InvalidField;
use super::checks::{Checked, duration, ensure, enumeration, if_set, valid_name};
use super::field::Convert;
use crate::limits::{NAME_MAX, REPLICAS_MAX, SERVICE_NAME_MAX};
use crate::object::job::JobStatus;
use crate::object::service::{
    NetworkTarget, Placement, RestartPolicy, Revision, SchedulingMode, Service, ServiceSettings, ServiceSpec,
    TaskNetwork, TaskTemplate,
};
use crate::object::update::{
    Approval, DEFAULT_PROGRESS_DEADLINE_MS, FailureAction, Rollout, UpdateOrder, UpdatePolicy,
};
use crate::spec::dependency::Dependency;
use crate::spec::docker_api::{DockerApi, DockerWrite};
use crate::spec::separation::Separation;
use crate::time::Timestamp;
use crate::wire;

messages! {
    ServiceSpec = ServiceSpec { name where valid_name(SERVICE_NAME_MAX), settings, template };
    ServiceSettings = ServiceSettings where check_rollback {
        rollback or(UpdatePolicy::default()),
        restart or(RestartPolicy::default()),
        mode, labels,
        update or(UpdatePolicy::default()),
        endpoint, ingress_ports,
        drain_ms where if_set(duration),
        depends_on, min_available, release, routes, schedule, backups,
        priority, apart_from, stays_in_place, data, declares_port,
        lease_ms where duration,
    };
    Separation = Separation { service where valid_name(SERVICE_NAME_MAX), across, is_preference };
    UpdatePolicy = UpdatePolicy {
        max_failure_ratio_ppm where ratio_ppm,
        parallelism,
        delay_ms where duration,
        failure_action as failure_action & is_failure_action_unset,
        monitor_ms where duration,
        order as order & is_order_unset & orders_moves,
        progress_deadline_ms or(DEFAULT_PROGRESS_DEADLINE_MS) where if_set(duration),
        pause_after, watches_first_batch,
    };
    RestartPolicy = RestartPolicy {
        condition,
        delay_ms where duration,
        max_attempts,
        window_ms where duration,
        may_complete,
    };
    TaskTemplate = TaskTemplate {
        container, resources, placement, networks, host_ports, log_driver, force_update, generic,
        docker_api as docker_api & docker_node_info & is_docker_socket_limited,
    };
    Placement = Placement {
        constraints, spread, max_replicas_per_node, platforms, max_skew,
        platforms_explicit as platforms_asked,
    };
    TaskNetwork = NetworkUse { network, aliases, driver_options };
    Service = Service {
        id, meta,
        name where valid_name(SERVICE_NAME_MAX),
        stack, settings, setting_writers, previous_settings,
        revision, previous_revision, good_revision, last_revision_number, rollout,
        removed_at as removed_at_ms,
        addresses, job, stopped_replicas, waits_for,
        settings_changed_at as settings_changed_at_ms,
        live_set, release,
        docker_write, runs,
    } withholding(rollback_settings, retried_at, registry_credentials, earlier_ports, earlier_images, fallback_set, good_ports,
        skipped_templates);
    DockerWrite = DockerWrite {
        form, previous_form, is_rollback,
        at as at_ms,
        revision_before, revision_after, replaces_tasks,
    };
    JobStatus = JobStatus { iteration, state, since as since_ms, reason };
    Revision = Revision { id, meta, service, number, digest, template };
    Rollout = Rollout {
        direction, state, from, to,
        started_at as started_at_ms,
        ended_at as ended_at_ms,
        batch_done_at as batch_done_at_ms,
        failed_slots, reason, reason_before_pause,
        approval as awaits_approval & approved_at_ms,
        resumed_at as resumed_at_ms,
        stop_first,
    };
}

oneofs! {
    SchedulingMode = mode::Kind {
        Replicated { replicas } = Replicated: Replicated { replicas where task_count },
        Global = Global: Nothing {},
        ReplicatedJob { max_concurrent, total_completions } = ReplicatedJob: ReplicatedJob {
            max_concurrent where task_count,
            total_completions where task_count,
        },
        GlobalJob = GlobalJob: Nothing {},
    }
    NetworkTarget = network_use::Network {
        Named(named) = Named(named where valid_name(NAME_MAX)),
        Cluster(cluster) = Cluster(cluster),
        Host = Host: Nothing {},
        None = None: Nothing {},
    }
}

nested!(SchedulingMode = Mode, Dependency = Dependency);

fn check_rollback(settings: &ServiceSettings) -> Checked {
    let problem = "a rollback that fails cannot be rolled back: expected pause or continue";
    let is_valid = settings.rollback.failure_action != FailureAction::Rollback;
    ensure(is_valid, || problem).in_field("rollback.failure_action")
}

fn ratio_ppm(ppm: &u32) -> Checked {
    ensure(*ppm <= 1_000_000, || {
        format!("{ppm} millionths is out of range: 0 to 1000000")
    })
}

fn task_count(count: &u64) -> Checked {
    let problem = || format!("{count} exceeds the limit of {REPLICAS_MAX} tasks per service");
    ensure(*count <= REPLICAS_MAX, problem)
}

impl From<&SchedulingMode> for wire::Mode {
    fn from(mode: &SchedulingMode) -> Self {
        Self { kind: mode.to_wire() }
    }
}

impl TryFrom<wire::Mode> for SchedulingMode {
    type Error = InvalidField;
    fn try_from(mode: wire::Mode) -> Result<Self, InvalidField> {
        match mode.kind {
            None => Ok(Self::default()),
            kind => Self::from_wire(kind, "kind"),
        }
    }
}

impl From<&Dependency> for wire::Dependency {
    fn from(dependency: &Dependency) -> Self {
        Self {
            service: dependency.service.clone(),
            condition: dependency.condition.to_wire(),
            optional: !dependency.required,
            restart: dependency.restart,
        }
    }
}

impl TryFrom<wire::Dependency> for Dependency {
    type Error = InvalidField;
    fn try_from(dependency: wire::Dependency) -> Result<Self, InvalidField> {
        valid_name(SERVICE_NAME_MAX)(&dependency.service).in_field("service")?;
        Ok(Self {
            service: dependency.service,
            condition: Convert::from_wire(dependency.condition, "condition")?,
            required: !dependency.optional,
            restart: dependency.restart,
        })
    }
}

/// Sent as three fields, so that an older peer reads the values that it lacks as the default.
impl Convert<(Option<i32>, bool, Option<bool>)> for Option<DockerApi> {
    fn to_wire(&self) -> (Option<i32>, bool, Option<bool>) {
        match self {
            None => (None, false, None),
            Some(DockerApi::Off) => (Some(wire::DockerApi::Off.into()), false, None),
            Some(DockerApi::ReadOnly) => (Some(wire::DockerApi::ReadOnly.into()), false, None),
            Some(DockerApi::NodeInfo) => (None, true, None),
            Some(DockerApi::Limited) => (None, false, Some(true)),
            Some(DockerApi::Unlimited) => (None, false, Some(false)),
        }
    }

    fn from_wire(
        (access, node_info, is_limited): (Option<i32>, bool, Option<bool>),
        field: &str,
    ) -> Result<Self, InvalidField> {
        let Some(access) = access else {
            let limit = is_limited.map(|is_limited| {
                if is_limited {
                    DockerApi::Limited
                } else {
                    DockerApi::Unlimited
                }
            });
            return Ok(node_info.then_some(DockerApi::NodeInfo).or(limit));
        };
        Ok(Some(match enumeration::<wire::DockerApi>(access, field)? {
            wire::DockerApi::Off => DockerApi::Off,
            wire::DockerApi::ReadOnly => DockerApi::ReadOnly,
        }))
    }
}

/// Sent as the fields `failure_action` and `is_failure_action_unset`.
impl Convert<(i32, bool)> for FailureAction {
    fn to_wire(&self) -> (i32, bool) {
        let action = match self {
            Self::Pause | Self::Auto => wire::FailureAction::Pause,
            Self::Continue => wire::FailureAction::Continue,
            Self::Rollback => wire::FailureAction::Rollback,
        };
        (action.into(), *self == Self::Auto)
    }

    fn from_wire((action, is_unset): (i32, bool), field: &str) -> Result<Self, InvalidField> {
        Ok(match enumeration(action, field)? {
            wire::FailureAction::Pause if is_unset => Self::Auto,
            wire::FailureAction::Pause => Self::Pause,
            wire::FailureAction::Continue => Self::Continue,
            wire::FailureAction::Rollback => Self::Rollback,
        })
    }
}

/// Sent as the fields `order`, `is_order_unset` and `orders_moves`.
impl Convert<(i32, bool, bool)> for UpdateOrder {
    fn to_wire(&self) -> (i32, bool, bool) {
        let order = match self {
            Self::StartFirst => wire::UpdateOrder::StartFirst,
            Self::Auto | Self::StopFirst | Self::StopFirstInUpdates => wire::UpdateOrder::StopFirst,
        };
        (order.into(), *self == Self::Auto, *self == Self::StopFirst)
    }

    fn from_wire(
        (order, is_unset, orders_moves): (i32, bool, bool),
        field: &str,
    ) -> Result<Self, InvalidField> {
        Ok(match enumeration(order, field)? {
            wire::UpdateOrder::StartFirst => Self::StartFirst,
            wire::UpdateOrder::StopFirst if is_unset => Self::Auto,
            wire::UpdateOrder::StopFirst if orders_moves => Self::StopFirst,
            wire::UpdateOrder::StopFirst => Self::StopFirstInUpdates,
        })
    }
}

/// Sent as the fields `awaits_approval` and `approved_at_ms`.
impl Convert<(bool, Option<u64>)> for Approval {
    fn to_wire(&self) -> (bool, Option<u64>) {
        match self {
            Self::NotRequested => (false, None),
            Self::Pending => (true, None),
            Self::Approved(at) => (false, Some(at.as_ms())),
        }
    }

    fn from_wire((is_pending, approved_at_ms): (bool, Option<u64>), _: &str) -> Result<Self, InvalidField> {
        Ok(match approved_at_ms {
            _ if is_pending => Self::Pending,
            Some(ms) => Self::Approved(Timestamp::from_ms(ms)),
            None => Self::NotRequested,
        })
    }
}

impl Convert<BTreeMap<String, u64>> for BTreeMap<String, Timestamp> {
    fn to_wire(&self) -> BTreeMap<String, u64> {
        self.iter().map(|(name, at)| (name.clone(), at.as_ms())).collect()
    }

    fn from_wire(times: BTreeMap<String, u64>, _: &str) -> Result<Self, InvalidField> {
        let convert = |(name, ms)| (name, Timestamp::from_ms(ms));
        Ok(times.into_iter().map(convert).collect())
    }
}
