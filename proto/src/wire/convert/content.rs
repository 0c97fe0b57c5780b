//! Wire conversions for secrets, configs and volumes.

use super::InvalidField;
use super::checks::{digest, id, list, map, message, name, optional_id, optional_time, text};
use crate::limits::NAME_MAX;
use crate::object::config::Config;
use crate::object::content::{ContentForm, ContentVersion};
use crate::object::secret::Secret;
use crate::object::stack::ContentSpec;
use crate::object::volume::{Relocation, RelocationState, Volume};
use crate::time::Timestamp;
use crate::wire;

macro_rules! contents {
    ($($kind:ident),+) => {$(
        impl From<&$kind> for wire::$kind {
            fn from(content: &$kind) -> Self {
                Self {
                    id: content.id.to_string(),
                    meta: Some((&content.meta).into()),
                    stack: content.stack.map(|stack| stack.to_string()),
                    name: content.name.clone(),
                    labels: content.labels.clone(),
                    versions: content.versions.iter().map(Into::into).collect(),
                }
            }
        }

        impl TryFrom<wire::$kind> for $kind {
            type Error = InvalidField;
            fn try_from(content: wire::$kind) -> Result<Self, InvalidField> {
                Ok(Self {
                    id: id(&content.id, "id")?,
                    meta: message(content.meta, "meta")?,
                    stack: optional_id(content.stack, "stack")?,
                    name: name(content.name, NAME_MAX, "name")?,
                    labels: map(content.labels, "labels")?,
                    versions: list(content.versions, "versions")?,
                })
            }
        }
    )+};
}

contents!(Secret, Config);

impl From<&ContentVersion> for wire::ContentVersion {
    fn from(version: &ContentVersion) -> Self {
        Self {
            id: version.id.to_string(),
            number: version.number,
            digest: version.digest.to_string(),
            size_bytes: version.size_bytes,
            created_at_ms: version.created_at.as_ms(),
            template: version.form.is_template(),
        }
    }
}

impl TryFrom<wire::ContentVersion> for ContentVersion {
    type Error = InvalidField;
    fn try_from(version: wire::ContentVersion) -> Result<Self, InvalidField> {
        Ok(Self {
            id: id(&version.id, "id")?,
            number: version.number,
            digest: digest(&version.digest, "digest")?,
            size_bytes: version.size_bytes,
            created_at: Timestamp::from_ms(version.created_at_ms),
            form: ContentForm::from_template_flag(version.template),
        })
    }
}

impl From<&ContentSpec> for wire::ContentSpec {
    fn from(spec: &ContentSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            digest: spec.digest.to_string(),
            template: spec.form.is_template(),
        }
    }
}

impl TryFrom<wire::ContentSpec> for ContentSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::ContentSpec) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(spec.name, NAME_MAX, "name")?,
            labels: map(spec.labels, "labels")?,
            digest: digest(&spec.digest, "digest")?,
            form: ContentForm::from_template_flag(spec.template),
        })
    }
}

impl From<&Volume> for wire::Volume {
    fn from(volume: &Volume) -> Self {
        Self {
            id: volume.id.to_string(),
            meta: Some((&volume.meta).into()),
            name: volume.name.clone(),
            node: volume.node.to_string(),
            service: volume.service.to_string(),
            restored_at_ms: volume.restored_at.map(Timestamp::as_ms),
            relocation: volume.relocation.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<wire::Volume> for Volume {
    type Error = InvalidField;
    fn try_from(volume: wire::Volume) -> Result<Self, InvalidField> {
        Ok(Self {
            id: id(&volume.id, "id")?,
            meta: message(volume.meta, "meta")?,
            name: text(volume.name, "name")?,
            node: id(&volume.node, "node")?,
            service: id(&volume.service, "service")?,
            restored_at: optional_time(volume.restored_at_ms),
            relocation: volume
                .relocation
                .map(Relocation::try_from)
                .transpose()
                .map_err(|error| error.within("relocation"))?,
        })
    }
}

impl From<&Relocation> for wire::Relocation {
    fn from(relocation: &Relocation) -> Self {
        Self {
            from: relocation.from.to_string(),
            to: relocation.to.to_string(),
            remove_source: relocation.remove_source,
            removing_source: relocation.state == RelocationState::RemovingSource,
            error: match &relocation.state {
                RelocationState::Failed(error) => Some(error.clone()),
                RelocationState::Copying | RelocationState::RemovingSource => None,
            },
        }
    }
}

impl TryFrom<wire::Relocation> for Relocation {
    type Error = InvalidField;
    fn try_from(relocation: wire::Relocation) -> Result<Self, InvalidField> {
        Ok(Self {
            from: id(&relocation.from, "from")?,
            to: id(&relocation.to, "to")?,
            remove_source: relocation.remove_source,
            state: match relocation.error {
                Some(error) => RelocationState::Failed(text(error, "error")?),
                None if relocation.removing_source => RelocationState::RemovingSource,
                None => RelocationState::Copying,
            },
        })
    }
}
