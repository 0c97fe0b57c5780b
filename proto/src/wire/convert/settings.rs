//! Wire conversions for service specs and their settings.

use super::checks::{duration_ms, enumeration, list, map, message, name};
use super::{FieldContext as _, InvalidField};
use crate::limits::{REPLICAS_MAX, SERVICE_NAME_MAX};
use crate::object::service::{RestartPolicy, SchedulingMode, ServiceSettings, ServiceSpec};
use crate::object::update::{FailureAction, UpdatePolicy};
use crate::spec::dependency::Dependency;
use crate::wire::{self, mode};

impl From<&ServiceSpec> for wire::ServiceSpec {
    fn from(spec: &ServiceSpec) -> Self {
        Self {
            name: spec.name.clone(),
            settings: Some((&spec.settings).into()),
            template: Some((&spec.template).into()),
        }
    }
}

impl TryFrom<wire::ServiceSpec> for ServiceSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::ServiceSpec) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(spec.name, SERVICE_NAME_MAX, "name")?,
            settings: message(spec.settings, "settings")?,
            template: message(spec.template, "template")?,
        })
    }
}

impl From<&ServiceSettings> for wire::ServiceSettings {
    fn from(settings: &ServiceSettings) -> Self {
        Self {
            mode: Some((&settings.mode).into()),
            labels: settings.labels.clone(),
            update: Some((&settings.update).into()),
            rollback: Some((&settings.rollback).into()),
            restart: Some((&settings.restart).into()),
            endpoint: wire::EndpointMode::from(settings.endpoint).into(),
            ingress_ports: settings.ingress_ports.iter().map(Into::into).collect(),
            drain_ms: settings.drain_ms,
            min_available: settings.min_available,
            depends_on: settings.depends_on.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::ServiceSettings> for ServiceSettings {
    type Error = InvalidField;
    fn try_from(settings: wire::ServiceSettings) -> Result<Self, InvalidField> {
        let rollback = policy(settings.rollback, "rollback")?;
        if rollback.failure_action == FailureAction::Rollback {
            let problem = "a rollback that fails cannot be rolled back: expected pause or continue";
            return Err(InvalidField::new("rollback.failure_action", problem));
        }
        let restart = settings
            .restart
            .map(RestartPolicy::try_from)
            .transpose()
            .in_field("restart")?;
        Ok(Self {
            mode: message(settings.mode, "mode")?,
            labels: map(settings.labels, "labels")?,
            update: policy(settings.update, "update")?,
            rollback,
            restart: restart.unwrap_or_default(),
            endpoint: enumeration::<wire::EndpointMode, _>(settings.endpoint, "endpoint")?,
            ingress_ports: list(settings.ingress_ports, "ingress_ports")?,
            drain_ms: settings
                .drain_ms
                .map(|drain| duration_ms(drain, "drain_ms"))
                .transpose()?,
            depends_on: list(settings.depends_on, "depends_on")?,
            min_available: settings.min_available,
        })
    }
}

fn policy(value: Option<wire::UpdatePolicy>, field: &str) -> Result<UpdatePolicy, InvalidField> {
    let policy = value.map(UpdatePolicy::try_from).transpose().in_field(field)?;
    Ok(policy.unwrap_or_default())
}

impl From<&SchedulingMode> for wire::Mode {
    fn from(value: &SchedulingMode) -> Self {
        let kind = match value {
            SchedulingMode::Replicated { replicas } => {
                mode::Kind::Replicated(wire::Replicated { replicas: *replicas })
            }
            SchedulingMode::Global => mode::Kind::Global(wire::Nothing {}),
            SchedulingMode::ReplicatedJob {
                max_concurrent,
                total_completions,
            } => mode::Kind::ReplicatedJob(wire::ReplicatedJob {
                max_concurrent: *max_concurrent,
                total_completions: *total_completions,
            }),
            SchedulingMode::GlobalJob => mode::Kind::GlobalJob(wire::Nothing {}),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::Mode> for SchedulingMode {
    type Error = InvalidField;
    fn try_from(value: wire::Mode) -> Result<Self, InvalidField> {
        let bounded = |count: u64, field: &str| match count {
            0..=REPLICAS_MAX => Ok(count),
            _ => Err(InvalidField::new(
                field,
                format!("{count} exceeds the limit of {REPLICAS_MAX} tasks per service"),
            )),
        };
        Ok(match value.kind {
            None => Self::default(),
            Some(mode::Kind::Replicated(value)) => Self::Replicated {
                replicas: bounded(value.replicas, "replicas")?,
            },
            Some(mode::Kind::Global(_)) => Self::Global,
            Some(mode::Kind::ReplicatedJob(value)) => Self::ReplicatedJob {
                max_concurrent: bounded(value.max_concurrent, "max_concurrent")?,
                total_completions: bounded(value.total_completions, "total_completions")?,
            },
            Some(mode::Kind::GlobalJob(_)) => Self::GlobalJob,
        })
    }
}

impl From<&Dependency> for wire::Dependency {
    fn from(dependency: &Dependency) -> Self {
        Self {
            service: dependency.service.clone(),
            condition: wire::Condition::from(dependency.condition).into(),
            optional: !dependency.required,
            restart: dependency.restart,
        }
    }
}

impl TryFrom<wire::Dependency> for Dependency {
    type Error = InvalidField;
    fn try_from(dependency: wire::Dependency) -> Result<Self, InvalidField> {
        Ok(Self {
            service: name(dependency.service, SERVICE_NAME_MAX, "service")?,
            condition: enumeration::<wire::Condition, _>(dependency.condition, "condition")?,
            required: !dependency.optional,
            restart: dependency.restart,
        })
    }
}
