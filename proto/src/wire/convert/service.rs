//! Wire conversions for stored services, revisions and job status.

use std::sync::Arc;

use super::InvalidField;
use super::checks::{
    digest, enumeration, id, list, map, message, name, optional, optional_id, optional_time,
};
use super::network::{addresses_from_wire, addresses_to_wire};
use crate::limits::SERVICE_NAME_MAX;
use crate::object::job::JobStatus;
use crate::object::service::{Revision, Service, ServiceSettings};
use crate::time::Timestamp;
use crate::wire;

impl From<&Service> for wire::Service {
    fn from(service: &Service) -> Self {
        let changed = service.settings_changed_at.iter();
        Self {
            id: service.id.to_string(),
            meta: Some((&service.meta).into()),
            name: service.name.clone(),
            stack: service.stack.map(|stack| stack.to_string()),
            settings: Some((&service.settings).into()),
            setting_writers: service.setting_writers.clone(),
            revision: service.revision.to_string(),
            previous_revision: service.previous_revision.map(|revision| revision.to_string()),
            good_revision: service.good_revision.map(|revision| revision.to_string()),
            last_revision_number: service.last_revision_number,
            previous_settings: service.previous_settings.as_deref().map(Into::into),
            rollout: service.rollout.as_ref().map(Into::into),
            removed_at_ms: service.removed_at.map(Timestamp::as_ms),
            addresses: addresses_to_wire(&service.addresses),
            job: service.job.as_ref().map(Into::into),
            stopped_replicas: service.stopped_replicas,
            waits_for: service.waits_for.iter().map(Into::into).collect(),
            settings_changed_at_ms: changed.map(|(name, time)| (name.clone(), time.as_ms())).collect(),
        }
    }
}

impl TryFrom<wire::Service> for Service {
    type Error = InvalidField;
    fn try_from(service: wire::Service) -> Result<Self, InvalidField> {
        let previous: Option<ServiceSettings> = optional(service.previous_settings, "previous_settings")?;
        let changed = service.settings_changed_at_ms.into_iter();
        Ok(Self {
            id: id(&service.id, "id")?,
            meta: message(service.meta, "meta")?,
            name: name(service.name, SERVICE_NAME_MAX, "name")?,
            stack: optional_id(service.stack, "stack")?,
            settings: message(service.settings, "settings")?,
            setting_writers: map(service.setting_writers, "setting_writers")?,
            revision: id(&service.revision, "revision")?,
            previous_revision: optional_id(service.previous_revision, "previous_revision")?,
            good_revision: optional_id(service.good_revision, "good_revision")?,
            last_revision_number: service.last_revision_number,
            previous_settings: previous.map(Box::new),
            rollout: optional(service.rollout, "rollout")?,
            removed_at: optional_time(service.removed_at_ms),
            addresses: addresses_from_wire(service.addresses)?,
            job: optional(service.job, "job")?,
            stopped_replicas: service.stopped_replicas,
            waits_for: list(service.waits_for, "waits_for")?,
            settings_changed_at: changed.map(|(name, ms)| (name, Timestamp::from_ms(ms))).collect(),
        })
    }
}

impl From<&JobStatus> for wire::JobStatus {
    fn from(job: &JobStatus) -> Self {
        Self {
            iteration: job.iteration.to_string(),
            state: wire::JobState::from(job.state).into(),
            since_ms: job.since.as_ms(),
            reason: job.reason.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<wire::JobStatus> for JobStatus {
    type Error = InvalidField;
    fn try_from(job: wire::JobStatus) -> Result<Self, InvalidField> {
        Ok(Self {
            iteration: id(&job.iteration, "iteration")?,
            state: enumeration::<wire::JobState, _>(job.state, "state")?,
            since: Timestamp::from_ms(job.since_ms),
            reason: optional(job.reason, "reason")?,
        })
    }
}

impl From<&Revision> for wire::Revision {
    fn from(revision: &Revision) -> Self {
        Self {
            id: revision.id.to_string(),
            meta: Some((&revision.meta).into()),
            service: revision.service.to_string(),
            number: revision.number,
            digest: revision.digest.to_string(),
            template: Some(revision.template.as_ref().into()),
        }
    }
}

impl TryFrom<wire::Revision> for Revision {
    type Error = InvalidField;
    fn try_from(revision: wire::Revision) -> Result<Self, InvalidField> {
        Ok(Self {
            id: id(&revision.id, "id")?,
            meta: message(revision.meta, "meta")?,
            service: id(&revision.service, "service")?,
            number: revision.number,
            digest: digest(&revision.digest, "digest")?,
            template: Arc::new(message(revision.template, "template")?),
        })
    }
}
