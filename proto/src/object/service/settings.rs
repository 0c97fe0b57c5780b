//! The settings of a service, which change in place without replacing its tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{IngressPort, TaskTemplate};
use crate::level;
use crate::object::release::ReleasePolicy;
use crate::object::update::{RolloutDirection, UpdateOrder, UpdatePolicy};
use crate::spec::backup::VolumeBackup;
use crate::spec::container::Mount;
use crate::spec::data::{DataMark, DataScope};
use crate::spec::dependency::Dependency;
use crate::spec::route::Route;
use crate::spec::schedule::JobSchedule;
use crate::spec::separation::Separation;

/// The service settings that can change without replacing tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSettings {
    /// The mode and the replica count. The kind of mode is immutable.
    pub mode: SchedulingMode,
    pub labels: BTreeMap<String, String>,
    pub update: UpdatePolicy,
    pub rollback: UpdatePolicy,
    /// The policy for replacing tasks that exit.
    pub restart: RestartPolicy,
    /// The DNS resolution mode of the service's name.
    pub endpoint: EndpointMode,
    /// The ports published on every node.
    pub ingress_ports: Vec<IngressPort>,
    /// The time that a task has to finish its open connections, after it stops receiving new ones and before
    /// it is stopped. `None` means [`DEFAULT_DRAIN_MS`].
    #[serde(default)]
    pub drain_ms: Option<u64>,
    /// The services that a deployment of this service waits for.
    #[serde(default)]
    pub depends_on: Vec<Dependency>,
    /// The number of tasks that must keep running while others are updated or moved. Zero disables the limit.
    ///
    /// If the service has no more tasks than this, one task at a time may still stop when its replacement
    /// cannot run alongside it.
    #[serde(default)]
    pub min_available: u64,
    /// The canary or blue-green policy. `None` means rolling updates.
    #[serde(default)]
    pub release: Option<Box<ReleasePolicy>>,
    #[serde(default)]
    pub routes: Vec<Route>,
    #[serde(default)]
    pub schedule: Option<Box<JobSchedule>>,
    #[serde(default)]
    pub backups: Vec<VolumeBackup>,
    /// The rank of the service's tasks when capacity is short. They may displace tasks of a lower priority.
    #[serde(default)]
    pub priority: i64,
    #[serde(default)]
    pub apart_from: Vec<Separation>,
    /// Whether rebalancing leaves the service's tasks on their nodes.
    #[serde(default)]
    pub stays_in_place: bool,
    /// The paths whose data does not tie the service to a node.
    #[serde(default)]
    pub data: Vec<DataMark>,
    /// How long a task on shared storage keeps running on a node that is cut off. Zero means no limit, and no failover.
    #[serde(default)]
    pub lease_ms: u64,
    /// Whether the Compose file declares a TCP port with `expose:`, which counts like an image's `EXPOSE`.
    #[serde(default)]
    pub declares_port: bool,
}

impl ServiceSettings {
    /// Returns the restart policy in effect. A run of a scheduled job must end, so its tasks are retried only up to
    /// an explicit limit, and their attempts never expire. A service with a port or a route never completes.
    pub fn effective_restart(&self) -> RestartPolicy {
        let mut policy = self.restart.clone();
        policy.may_complete &= !self.is_exposed();
        if self.schedule.is_some() {
            policy.window_ms = 0;
            if policy.max_attempts == 0 {
                policy.condition = RestartCondition::None;
            }
        }
        policy
    }

    /// Returns how many of `slots` keep running for `min_available`. One may always be down, or a task that cannot overlap
    /// with its replacement could never be replaced.
    pub fn min_available_of(&self, slots: u64) -> u64 {
        self.min_available.min(slots.saturating_sub(1))
    }

    /// Returns the order of an update or a rollback. A rollback without an order of its own follows the update's.
    pub const fn order(&self, direction: RolloutDirection) -> UpdateOrder {
        match (direction, self.rollback.order) {
            (RolloutDirection::Update, _) | (_, UpdateOrder::Auto) => self.update.order,
            (RolloutDirection::Rollback, order) => order,
        }
    }

    /// Replaces the defaults that a cluster of this level cannot store with the defaults of that level.
    pub const fn limit_to_level(&mut self, cluster_level: u32) {
        if cluster_level < level::FIFTH {
            self.update = self.update.at_fourth_level();
            self.rollback = self.rollback.at_fourth_level();
            self.restart.may_complete = false;
            self.declares_port = false;
        }
    }

    /// Returns whether a port, a route or a health check shows that tasks of `template` are meant to keep running.
    pub fn is_server(&self, template: &TaskTemplate) -> bool {
        let health = template.container.health.as_ref();
        self.is_exposed()
            || !template.host_ports.is_empty()
            || health.is_some_and(|health| health.test != ["NONE"])
    }

    /// Returns whether written anonymous volumes outlive their tasks: the service has one replica, which no release runs
    /// beside another.
    pub const fn keeps_anonymous_volumes(&self) -> bool {
        self.mode.is_single() && !self.mode.is_job() && self.release.is_none()
    }

    /// Returns whether the service runs one task at a time when it is updated in this `order`. `start-first` and a release
    /// strategy state that two tasks may overlap.
    pub fn is_exclusive(&self, order: UpdateOrder) -> bool {
        self.mode.is_single() && order != UpdateOrder::StartFirst && self.release.is_none()
    }

    /// Returns whether a mount writes to shared storage. For a host path without a mark, `is_on_network` decides.
    pub fn shares_storage(&self, mount: &Mount, is_on_network: impl FnOnce(&str) -> bool) -> bool {
        let is_shared = |path| match self.data_scope(&mount.destination) {
            Some(scope) => scope == DataScope::Shared,
            None => is_on_network(path),
        };
        mount.may_be_shared() && mount.host_path().is_none_or(is_shared)
    }

    /// Returns the scope with which an operator has marked a path in the container.
    pub fn data_scope(&self, path: &str) -> Option<DataScope> {
        let mut marks = self.data.iter();
        let mark = marks.find(|mark| std::path::Path::new(&mark.path) == std::path::Path::new(path));
        mark.map(|mark| mark.scope)
    }

    /// Returns whether an exit with code 0 leaves a port or a route without a task, because the policy restarts none.
    pub fn is_down_after_exit(&self) -> bool {
        self.is_exposed() && !self.mode.is_job() && self.restart.condition != RestartCondition::Any
    }

    /// Returns whether any node may forward connections from outside the cluster to the tasks.
    pub fn is_exposed(&self) -> bool {
        !self.ingress_ports.is_empty() || !self.routes.is_empty()
    }
}

/// The default connection drain time, in milliseconds.
pub const DEFAULT_DRAIN_MS: u64 = 2_000;

/// The scheduling mode of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Mode")]
pub enum SchedulingMode {
    /// A fixed number of tasks on any suitable nodes.
    Replicated {
        /// The number of tasks.
        replicas: u64,
    },
    /// One task on every suitable node.
    Global,
    /// A job that runs until a fixed number of tasks have completed.
    ReplicatedJob {
        /// The maximum number of tasks that run at once. Zero means no limit.
        max_concurrent: u64,
        /// The number of tasks that must complete.
        total_completions: u64,
    },
    /// A job that completes once on every suitable node.
    GlobalJob,
}

impl Default for SchedulingMode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl SchedulingMode {
    /// Returns whether the tasks run to completion.
    pub const fn is_job(&self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Returns whether at most one task runs at a time.
    pub const fn is_single(&self) -> bool {
        match *self {
            Self::Replicated { replicas } => replicas <= 1,
            Self::ReplicatedJob {
                max_concurrent,
                total_completions,
            } => max_concurrent == 1 || total_completions <= 1,
            Self::Global | Self::GlobalJob => false,
        }
    }

    /// Returns the count that `scale` sets: the replicas, or a job's total completions. Returns `None` for
    /// global modes.
    pub const fn scale(&self) -> Option<u64> {
        match *self {
            Self::Replicated { replicas } => Some(replicas),
            Self::ReplicatedJob {
                total_completions, ..
            } => Some(total_completions),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// Returns this mode scaled to `count`, or `None` for global modes.
    pub const fn scaled(&self, count: u64) -> Option<Self> {
        match *self {
            Self::Replicated { .. } => Some(Self::Replicated { replicas: count }),
            Self::ReplicatedJob { max_concurrent, .. } => Some(Self::ReplicatedJob {
                max_concurrent,
                total_completions: count,
            }),
            Self::Global | Self::GlobalJob => None,
        }
    }
}

/// The policy for replacing tasks that exit. The defaults match Swarm's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    /// The exits that trigger a restart.
    pub condition: RestartCondition,
    /// The delay before the replacement starts.
    pub delay_ms: u64,
    /// The maximum number of attempts per slot within the window. Zero means no limit.
    pub max_attempts: u64,
    /// The window in which attempts are counted. Zero means that attempts never expire.
    pub window_ms: u64,
    /// Whether the Compose file has neither `restart:` nor `deploy:`, so that a task which exits with 0 may be complete.
    #[serde(default)]
    pub may_complete: bool,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay_ms: 5_000,
            max_attempts: 0,
            window_ms: 0,
            may_complete: false,
        }
    }
}

/// The task exits that trigger a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart after a non-zero exit code or a failure to start.
    OnFailure,
    /// Restart after any exit.
    #[default]
    Any,
}

/// The DNS resolution mode of a service's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// The name resolves to a stable virtual IP.
    #[default]
    Vip,
    /// The name resolves to the addresses of the tasks.
    DnsRoundRobin,
}
