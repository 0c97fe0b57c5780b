//! Wire conversions for stacks, stack specs and deployment outcomes.

use super::checks::{enumeration, id, list, message, name, optional, optional_time, text};
use super::{FieldContext as _, InvalidField};
use crate::limits::{NAME_MAX, SERVICE_NAME_MAX};
use crate::object::reason::Reason;
use crate::object::service::ServiceSettings;
use crate::object::stack::{DeployOutcome, Stack, StackRevision, StackSpec};
use crate::time::Timestamp;
use crate::wire;

impl From<&StackSpec> for wire::StackSpec {
    fn from(spec: &StackSpec) -> Self {
        Self {
            name: spec.name.clone(),
            services: spec.services.iter().map(Into::into).collect(),
            networks: spec.networks.iter().map(Into::into).collect(),
            secrets: spec.secrets.iter().map(Into::into).collect(),
            configs: spec.configs.iter().map(Into::into).collect(),
            on_failure: spec.on_failure.map(|action| wire::OnFailure::from(action).into()),
        }
    }
}

impl TryFrom<wire::StackSpec> for StackSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::StackSpec) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(spec.name, NAME_MAX, "name")?,
            services: list(spec.services, "services")?,
            networks: list(spec.networks, "networks")?,
            secrets: list(spec.secrets, "secrets")?,
            configs: list(spec.configs, "configs")?,
            on_failure: spec
                .on_failure
                .map(|action| enumeration::<wire::OnFailure, _>(action, "on_failure"))
                .transpose()?,
        })
    }
}

impl From<&Stack> for wire::Stack {
    fn from(stack: &Stack) -> Self {
        Self {
            id: stack.id.to_string(),
            meta: Some((&stack.meta).into()),
            name: stack.name.clone(),
            revisions: stack.revisions.iter().map(Into::into).collect(),
            removed_at_ms: stack.removed_at.map(Timestamp::as_ms),
        }
    }
}

impl TryFrom<wire::Stack> for Stack {
    type Error = InvalidField;
    fn try_from(stack: wire::Stack) -> Result<Self, InvalidField> {
        Ok(Self {
            id: id(&stack.id, "id")?,
            meta: message(stack.meta, "meta")?,
            name: name(stack.name, NAME_MAX, "name")?,
            revisions: list(stack.revisions, "revisions")?,
            removed_at: optional_time(stack.removed_at_ms),
        })
    }
}

impl From<&StackRevision> for wire::StackRevision {
    fn from(revision: &StackRevision) -> Self {
        let services = revision.services.iter();
        let settings = revision.settings.iter();
        let names = revision.names.iter();
        Self {
            number: revision.number,
            created_at_ms: revision.created_at.as_ms(),
            by: revision.deployed_by.clone(),
            services: services
                .map(|(service, revision)| (service.to_string(), revision.to_string()))
                .collect(),
            settings: settings
                .map(|(service, settings)| (service.to_string(), settings.into()))
                .collect(),
            names: names
                .map(|(service, name)| (service.to_string(), name.clone()))
                .collect(),
            restores: revision.restores,
            on_failure: wire::OnFailure::from(revision.on_failure).into(),
            outcome: revision.outcome.as_ref().map(Into::into),
        }
    }
}

impl From<&DeployOutcome> for wire::Outcome {
    fn from(outcome: &DeployOutcome) -> Self {
        let failure = outcome.failure.as_ref();
        Self {
            state: wire::OutcomeState::from(outcome.state).into(),
            since_ms: outcome.since.as_ms(),
            service: failure.map(|(service, _)| service.clone()).unwrap_or_default(),
            reason: failure.map(|(_, reason)| reason.into()),
        }
    }
}

impl TryFrom<wire::Outcome> for DeployOutcome {
    type Error = InvalidField;
    fn try_from(outcome: wire::Outcome) -> Result<Self, InvalidField> {
        let service = text(outcome.service, "service")?;
        let reason: Option<Reason> = optional(outcome.reason, "reason")?;
        Ok(Self {
            state: enumeration::<wire::OutcomeState, _>(outcome.state, "state")?,
            since: Timestamp::from_ms(outcome.since_ms),
            failure: reason.map(|reason| (service, reason)),
        })
    }
}

impl TryFrom<wire::StackRevision> for StackRevision {
    type Error = InvalidField;
    fn try_from(revision: wire::StackRevision) -> Result<Self, InvalidField> {
        let parse_revision = |(service, revision): (String, String)| -> Result<_, InvalidField> {
            Ok((id(&service, "service")?, id(&revision, &service)?))
        };
        let parse_settings =
            |(service, settings): (String, wire::ServiceSettings)| -> Result<_, InvalidField> {
                let settings = ServiceSettings::try_from(settings).in_field(&service)?;
                Ok((id(&service, "service")?, settings))
            };
        let parse_name = |(service, service_name): (String, String)| -> Result<_, InvalidField> {
            let service_name = name(service_name, SERVICE_NAME_MAX, &service)?;
            Ok((id(&service, "service")?, service_name))
        };
        let services: Result<_, InvalidField> = revision.services.into_iter().map(parse_revision).collect();
        let settings: Result<_, InvalidField> = revision.settings.into_iter().map(parse_settings).collect();
        let names: Result<_, InvalidField> = revision.names.into_iter().map(parse_name).collect();
        Ok(Self {
            number: revision.number,
            created_at: Timestamp::from_ms(revision.created_at_ms),
            deployed_by: text(revision.by, "by")?,
            services: services.in_field("services")?,
            settings: settings.in_field("settings")?,
            names: names.in_field("names")?,
            restores: revision.restores,
            on_failure: enumeration::<wire::OnFailure, _>(revision.on_failure, "on_failure")?,
            outcome: optional(revision.outcome, "outcome")?,
        })
    }
}
