//! Services, revisions and slots.
//!
//! A service spec has two parts. The settings, such as the replica count and the update policy, change in
//! place without restarting tasks. The task template is stored as an immutable revision, so changing it
//! creates a new revision and replaces the tasks.

mod port;
mod settings;
mod slot;
mod template;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::port::{HostPort, IngressPort, Protocol, RoutingPreference, addresses_overlap};
pub use self::settings::{
    DEFAULT_DRAIN_MS, EndpointMode, RestartCondition, RestartPolicy, SchedulingMode, ServiceSettings,
};
pub use self::slot::{CrashRecord, CrashStreak, SLOT_ATTEMPTS_MAX, Slot, SlotKey};
pub use self::template::{
    NetworkTarget, Placement, Platform, TaskNetwork, TaskTemplate, differs_only_in_placement, is_new_version,
    normalize_arch,
};
use crate::digest::Digest;
use crate::id::{NetworkId, RevisionId, ServiceId, StackId};
use crate::object::Meta;
use crate::object::image::RevisionImages;
use crate::object::job::{JobRun, JobRuns, JobStatus};
use crate::object::registry::{Registry, ServiceCredential, registry_of};
use crate::object::release::Release;
use crate::object::target::EarlierPorts;
use crate::object::update::{Rollout, RolloutDirection, RolloutState};
use crate::spec::dependency::Dependency;
use crate::spec::docker_api::DockerWrite;
use crate::time::Timestamp;

/// The user-supplied configuration of a service. The cluster never modifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The service's name. Unique in the cluster, ignoring case.
    pub name: String,
    /// The settings, which are updated in place.
    pub settings: ServiceSettings,
    /// The task template. Changing it creates a revision.
    pub template: TaskTemplate,
}

/// A service in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's ID. Never reused.
    pub id: ServiceId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The service's name. Immutable, and unique in the cluster ignoring case.
    pub name: String,
    /// The stack that owns the service, if any.
    pub stack: Option<StackId>,
    /// The settings, which are updated in place.
    pub settings: ServiceSettings,
    /// The last writer of each setting, keyed by setting name, such as `replicas` or `update`.
    pub setting_writers: BTreeMap<String, String>,
    /// The desired revision.
    pub revision: RevisionId,
    /// The previously desired revision, for `rollback`.
    pub previous_revision: Option<RevisionId>,
    /// The last revision that ran in all slots and passed the monitoring period.
    pub good_revision: Option<RevisionId>,
    /// Number of the newest revision.
    pub last_revision_number: u64,
    /// Settings before the last update, for `rollback --settings`.
    pub previous_settings: Option<Box<ServiceSettings>>,
    /// The update or rollback in progress, or the last one that ended.
    pub rollout: Option<Rollout>,
    /// The time of removal. A removed service remains in the state until its tasks are gone.
    pub removed_at: Option<Timestamp>,
    /// The virtual IP on each network that the service has ever used, kept until the service is deleted from
    /// the state. A service created in `dnsrr` mode has none.
    #[serde(default)]
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The job status, if the service is a job.
    #[serde(default)]
    pub job: Option<JobStatus>,
    /// The replica count to restore, or zero for a global service. Set while the service's stack is stopped.
    #[serde(default)]
    pub stopped_replicas: Option<u64>,
    /// The dependencies that the latest deployment still waits for. The leader removes each one permanently
    /// once its condition is met, so a later failure of the dependency does not block this service.
    #[serde(default)]
    pub waits_for: Vec<Dependency>,
    /// The time of each setting's last change, keyed by setting name. Settings unchanged since creation have
    /// no entry.
    #[serde(default)]
    pub settings_changed_at: BTreeMap<String, Timestamp>,
    /// The replica set that serves the traffic. A canary or blue-green release changes it, and so does each run
    /// of a scheduled job.
    #[serde(default)]
    pub live_set: u64,
    /// The state of a canary or blue-green release, from its start until its old set is stopped.
    #[serde(default)]
    pub release: Option<Box<Release>>,
    /// The settings that an automatic rollback restores: those from before the update, with every later manual
    /// change applied. `None` if the update changed no setting.
    #[serde(default)]
    pub rollback_settings: Option<Box<ServiceSettings>>,
    /// The last time that a deploy found slots in a crash loop. Failures up to this time cause no backoff.
    #[serde(default)]
    pub retried_at: Option<Timestamp>,
    /// The credentials that came with the service's deploys: the newest for each registry, and those kept for an image.
    #[serde(default)]
    pub registry_credentials: Vec<ServiceCredential>,
    /// The last write through the Docker API.
    #[serde(default)]
    pub docker_write: Option<Arc<DockerWrite>>,
    /// Present exactly if the settings have a schedule.
    #[serde(default)]
    pub runs: Option<Box<JobRuns>>,
    /// The ports of the stored revisions that do not serve the published ports and routes as the settings have them.
    #[serde(default)]
    pub earlier_ports: Vec<EarlierPorts>,
    /// The images of the stored revisions that have no digest, for a rollback.
    #[serde(default)]
    pub earlier_images: Vec<RevisionImages>,
    /// The replica set that lost its traffic when the last release ended. It becomes live again if the live set stops
    /// serving before its own tasks have stopped.
    #[serde(default)]
    pub fallback_set: Option<u64>,
    /// The TCP ports on which the good revision's tasks listened when it became good, if they reported any list.
    #[serde(default)]
    pub good_ports: Option<Vec<u16>>,
    /// The templates of the stored revisions that are older than the good one, and never became good themselves.
    #[serde(default)]
    pub skipped_templates: Vec<Digest>,
}

impl Service {
    /// Returns the run of a scheduled job that has not ended.
    pub fn active_run(&self) -> Option<&JobRun> {
        self.runs.as_ref()?.latest().filter(|run| run.state.is_active())
    }

    /// Returns the revision for new tasks. A run of a scheduled job keeps the one that it started with.
    pub fn task_revision(&self) -> RevisionId {
        let run = self.active_run().and(self.job.as_ref());
        run.map_or(self.revision, |job| job.iteration)
    }

    /// Returns whether `stack stop` has stopped the service.
    pub fn is_stopped(&self) -> bool {
        (self.stopped_replicas.is_some() && self.settings.mode.scale().unwrap_or(0) == 0)
            || self.runs.as_ref().is_some_and(|runs| runs.is_stopped)
    }

    /// Returns whether the service is stopped or scaled to zero.
    pub fn wants_no_replicas(&self) -> bool {
        self.settings.mode.scale() == Some(0) || self.is_stopped()
    }

    /// Returns whether the service has no replicas because it was stopped or scaled after `since`.
    pub fn is_emptied_since(&self, since: Timestamp) -> bool {
        let scaled_at = self.settings_changed_at.get("replicas");
        self.wants_no_replicas() && scaled_at.is_some_and(|at| *at > since)
    }

    /// Returns the last good revision if it `differs`, and otherwise the previous one. A revision differs if it is
    /// still stored and its template is not the current one.
    pub fn default_rollback_target(&self, differs: impl Fn(RevisionId) -> bool) -> Option<RevisionId> {
        // During a release, the old set is the target even if an earlier revision was the last to be marked good.
        let good = self.old_set_revision().or(self.good_revision);
        good.filter(|id| differs(*id)).or(self.previous_revision)
    }

    /// Returns whether a rollback is paused with failures of its own.
    pub fn has_failed_rollback(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| {
            (rollout.direction, rollout.state) == (RolloutDirection::Rollback, RolloutState::Paused)
                && rollout.failed_slots > 0
        })
    }

    /// Returns whether a failed rollback began at the good revision, to which another rollback would return.
    pub fn has_failed_to_leave_good_revision(&self) -> bool {
        self.has_failed_rollback() && self.rollout.as_ref().map(|rollout| rollout.from) == self.good_revision
    }

    /// Returns the revision that the abort of a rolling update restores: the last good one if it `differs`, or else
    /// the one from which the update started.
    pub fn abort_target(&self, differs: impl Fn(RevisionId) -> bool) -> Option<RevisionId> {
        let from = self.rollout.as_ref().map(|rollout| rollout.from);
        self.good_revision.into_iter().chain(from).find(|id| differs(*id))
    }

    /// Returns the service's own credential for the registry of `image`.
    pub fn credential_for(&self, image: &str) -> Option<&ServiceCredential> {
        let mut credentials = self.registry_credentials.iter();
        credentials.find(|own| own.kept_for.is_none() && own.registry.host == registry_of(image))
    }

    /// Returns the earlier credentials that may still pull `image`.
    pub fn credentials_kept_for<'s>(&'s self, image: &'s str) -> impl Iterator<Item = &'s Arc<Registry>> {
        let credentials = self.registry_credentials.iter();
        credentials
            .filter(move |own| own.kept_for.as_deref() == Some(image))
            .map(|own| &own.registry)
    }
}

/// One immutable revision of a service's template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The revision's ID. Never reused.
    pub id: RevisionId,
    /// The version, which is always 1, and the cause of the revision's creation.
    pub meta: Meta,
    /// The service that owns the revision.
    pub service: ServiceId,
    /// The sequence number within the service, starting at 1.
    pub number: u64,
    /// The template's digest. Templates with equal digests are the same revision.
    pub digest: Digest,
    /// The template, shared by all tasks of the revision.
    pub template: Arc<TaskTemplate>,
}
