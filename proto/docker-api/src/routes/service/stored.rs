//! Converts a stored service to the Docker API's JSON, including `PreviousSpec` and `UpdateStatus`.
//!
//! Swarm keeps one previous spec, and every update replaces it. Shoal keeps the task template, whose versions
//! are *revisions*, apart from the *settings*, such as the replica count. It changes each only when it
//! differs. A write through the Docker API records which of the two it touched, if any. For any other change, the
//! times of the two show it.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use shoal_proto::object::service::{Revision, SchedulingMode, Service, ServiceSettings, ServiceSpec};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::object::{Actor, Cause};
use shoal_proto::spec::docker_api::DockerWrite;
use shoal_proto::time::Timestamp;

use crate::cluster::{Cluster, from_wire, get_request, rpc};
use crate::json::json_objects;
use crate::list::to_page;
use crate::response::{ApiError, ApiResult};
use crate::routes::SwarmObject;
use crate::routes::network::Networks;
use crate::spec::{form, model, write};
use crate::time::rfc3339;

/// A page of `GET /services`.
pub struct ServicePage {
    /// The services, in the order of the list.
    pub services: Vec<StoredService>,
    /// The networks on which they have virtual IPs.
    pub networks: Networks,
}

impl ServicePage {
    /// Serializes the services as a JSON array.
    pub fn to_json(&self, insert_defaults: bool) -> Vec<u8> {
        to_page(
            self.services
                .iter()
                .map(|service| service.to_json(&self.networks, insert_defaults)),
        )
    }
}

/// A service with its current and its previous revision.
pub struct StoredService {
    pub service: Arc<Service>,
    /// The revision that `service.revision` names.
    pub revision: Arc<Revision>,
    /// The revision that `service.previous_revision` names.
    pub previous_revision: Option<Arc<Revision>>,
    /// `None` unless the client requested the task counts.
    pub status: Option<ServiceStatus>,
}

/// The values that the last update replaced. `None` stands for a part that it did not change.
pub(super) struct Undo<'a> {
    pub(super) revision: Option<&'a Revision>,
    pub(super) settings: Option<&'a ServiceSettings>,
    /// The spelling of the replaced spec.
    pub(super) form: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServiceJson {
    spec: model::ServiceSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_spec: Option<model::ServiceSpec>,
    endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_status: Option<ServiceStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_status: Option<Value>,
}

/// The task counts of a service.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceStatus {
    pub running_tasks: u64,
    /// The tasks that should be running.
    pub desired_tasks: u64,
    /// The tasks of a job that have succeeded.
    pub completed_tasks: u64,
}

json_objects! {
    struct Endpoint {
        "Spec" spec: model::EndpointSpec,
        "Ports" ports: Vec<model::Port>,
        "VirtualIPs" virtual_ips: Vec<VirtualIp>,
    }

    struct VirtualIp {
        "NetworkID" network: String,
        "Addr" address: String,
    }
}

impl StoredService {
    pub(crate) async fn fetch(cluster: &Cluster, name_or_id: &str) -> ApiResult<Self> {
        let detail = rpc!(cluster, get_service, get_request(name_or_id))?;
        let service: Service = from_wire(detail.row.unwrap_or_default().service)?;
        // Shoal keeps a removed service until its tasks have stopped.
        if service.removed_at.is_some() {
            return Err(ApiError::not_found(format!("service {name_or_id:?} not found")));
        }
        let previous_revision = detail.previous_revision.map(Revision::try_from).transpose()?;
        Ok(Self {
            service: Arc::new(service),
            revision: Arc::new(from_wire(detail.revision)?),
            previous_revision: previous_revision.map(Arc::new),
            status: None,
        })
    }

    pub(super) fn spec(&self) -> ServiceSpec {
        ServiceSpec {
            name: self.service.name.clone(),
            settings: self.service.settings.clone(),
            template: self.revision.template.as_ref().clone(),
        }
    }

    /// Returns the spelling of the current spec, or an empty string if no Docker client has written it.
    pub(super) fn form(&self) -> &str {
        match &self.service.docker_write {
            Some(write) if self.is_automatic_rollback() && write.revision_after < self.revision.number => {
                &write.previous_form
            }
            Some(write) => &write.form,
            None => "",
        }
    }

    /// Returns the oldest version on which a client may base an update.
    ///
    /// The leader raises the version when it marks the first revision as good, some seconds after the tasks have
    /// started. Swarm makes no such write, so its clients do not expect one.
    pub(super) fn oldest_current_version(&self) -> u64 {
        let Service { meta, rollout, .. } = &*self.service;
        // A reconcile step has the default cause, and changes the spec only in a rollout.
        let has_kept_spec = *meta.cause == Cause::default() && rollout.is_none();
        meta.version.saturating_sub(has_kept_spec.into())
    }

    /// Returns whether the leader created the current revision, to undo a failed update.
    fn is_automatic_rollback(&self) -> bool {
        let mut rollout = self.service.rollout.iter();
        self.revision.meta.cause.actor == Actor::Leader
            && rollout.any(|rollout| rollout.direction == RolloutDirection::Rollback)
    }

    /// Returns the last write through the Docker API, unless the spec has changed since.
    fn last_write(&self) -> Option<&DockerWrite> {
        self.service.docker_write.as_deref().filter(|write| {
            write.revision_after == self.revision.number && self.settings_changed_at() <= Some(write.at)
        })
    }

    /// Returns the values that the last update replaced. As in Swarm, there are none after an automatic rollback.
    pub(super) fn undo_last_change(&self) -> Option<Undo<'_>> {
        let settings_changed_at = self.settings_changed_at();
        let (revision, settings) = (
            self.previous_revision.as_deref(),
            self.service.previous_settings.as_deref(),
        );
        if let Some(write) = self.last_write() {
            return (write.revision_before > 0).then(|| Undo {
                revision: revision.filter(|_| write.revision_before != write.revision_after),
                settings: settings.filter(|_| settings_changed_at == Some(write.at)),
                form: &write.previous_form,
            });
        }
        let template_changed_at = Some(self.revision.meta.created_at);
        if self.is_automatic_rollback() && settings_changed_at <= template_changed_at {
            return None;
        }
        let undo = Undo {
            revision: revision.filter(|_| template_changed_at >= settings_changed_at),
            settings: settings.filter(|_| settings_changed_at >= template_changed_at),
            form: self.form(),
        };
        (undo.revision.is_some() || undo.settings.is_some()).then_some(undo)
    }

    fn settings_changed_at(&self) -> Option<Timestamp> {
        self.service.settings_changed_at.values().max().copied()
    }

    pub(super) fn to_json(&self, networks: &Networks, insert_defaults: bool) -> SwarmObject<ServiceJson> {
        let service = &self.service;
        let mut spec = write::service_spec(&service.name, &service.settings, &self.revision.template);
        let endpoint = spec.endpoint.clone().unwrap_or_default();
        form::restore(&mut spec, self.form(), insert_defaults);
        let virtual_ips = service.addresses.iter().filter_map(|&(network, address)| {
            Some(VirtualIp {
                network: network.to_string(),
                address: networks.cidr(network, address)?,
            })
        });
        let job_status = service.job.as_ref().map(|_| {
            json!({
                "JobIteration": {"Index": self.revision.number},
                "LastExecution": rfc3339(self.revision.meta.created_at),
            })
        });
        let fields = ServiceJson {
            endpoint: Endpoint {
                ports: endpoint.ports.clone(),
                spec: endpoint,
                virtual_ips: virtual_ips.collect(),
            },
            spec,
            previous_spec: self.previous_spec(insert_defaults),
            update_status: self.update_status(),
            service_status: self.service_status(),
            job_status,
        };
        SwarmObject::new(service.id, &service.meta, fields)
    }

    fn previous_spec(&self, insert_defaults: bool) -> Option<model::ServiceSpec> {
        let undo = self.undo_last_change()?;
        let mut spec = write::service_spec(
            &self.service.name,
            undo.settings.unwrap_or(&self.service.settings),
            &undo.revision.unwrap_or(&self.revision).template,
        );
        form::restore(&mut spec, undo.form, insert_defaults);
        Some(spec)
    }

    fn service_status(&self) -> Option<ServiceStatus> {
        let mut status = self.status?;
        // For a global job, Swarm counts only the tasks that have yet to complete.
        if self.service.settings.mode == SchedulingMode::GlobalJob {
            status.desired_tasks = status.desired_tasks.saturating_sub(status.completed_tasks);
        }
        Some(status)
    }

    /// Returns the last write if no rollout has had work to do since.
    fn write_without_rollout(&self) -> Option<&DockerWrite> {
        self.last_write().filter(|write| {
            let is_idle = |rollout: &Rollout| {
                rollout.state == RolloutState::Completed
                    && (write.revision_before != write.revision_after || rollout.ended_at <= Some(write.at))
            };
            !write.replaces_tasks && self.service.rollout.as_ref().is_none_or(is_idle)
        })
    }

    fn update_status(&self) -> Option<Value> {
        // Swarm has no status for an update that replaces no task. The docker CLI then waits for the tasks to run.
        if let Some(write) = self.write_without_rollout() {
            let at = rfc3339(write.at);
            let status = json!({
                "State": "rollback_completed", "StartedAt": at, "CompletedAt": at, "Message": "rollback completed",
            });
            return (write.is_rollback && self.service.job.is_none()).then_some(status);
        }
        let rollout = self.service.rollout.as_ref()?;
        // Swarm clears the status at each update. If a finished one stayed, `docker service scale` would not wait.
        let is_outdated =
            rollout.state == RolloutState::Completed && self.settings_changed_at() > rollout.ended_at;
        if is_outdated || self.service.job.is_some() {
            return None;
        }
        let message = match (&rollout.reason, rollout.direction, rollout.state) {
            (_, RolloutDirection::Update, RolloutState::Completed) => "update completed".to_owned(),
            (_, RolloutDirection::Rollback, RolloutState::Completed) => "rollback completed".to_owned(),
            (Some(reason), ..) => reason.to_string(),
            (None, ..) => "update in progress".to_owned(),
        };
        let mut status = json!({
            "State": rollout_state_name(rollout),
            "StartedAt": rfc3339(rollout.started_at),
            "Message": message,
        });
        if let Some(ended_at) = rollout
            .ended_at
            .filter(|_| rollout.state == RolloutState::Completed)
        {
            status["CompletedAt"] = rfc3339(ended_at).into();
        }
        Some(status)
    }
}

pub(crate) const fn rollout_state_name(rollout: &Rollout) -> &'static str {
    match (rollout.direction, rollout.state) {
        (RolloutDirection::Update, RolloutState::Running) => "updating",
        (RolloutDirection::Update, RolloutState::Paused) => "paused",
        (RolloutDirection::Update, RolloutState::Completed) => "completed",
        (RolloutDirection::Rollback, RolloutState::Running) => "rollback_started",
        (RolloutDirection::Rollback, RolloutState::Paused) => "rollback_paused",
        (RolloutDirection::Rollback, RolloutState::Completed) => "rollback_completed",
    }
}
