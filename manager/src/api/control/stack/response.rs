//! Converts the result of a stack operation, such as a deploy or a rollback, to its gRPC response. The result
//! lists the change to each service, network, secret and config.

use shoal_core::ops::stack::response::{SpecNames, StackChange, StackResponse};
use shoal_proto::wire;

/// Converts the result of a stack operation that was committed at log index `index`.
pub(super) fn deployed(result: StackResponse, index: u64) -> wire::StackDeployed {
    wire::StackDeployed {
        id: result.id.to_string(),
        revision: result.revision,
        index,
        changes: result.changes.into_iter().map(change_to_wire).collect(),
        warnings: result.warnings,
        names: result.names.map(names),
        volume_groups: Vec::new(),
    }
}

/// Converts the names of the networks and the numbers of the secret and config versions that specs refer to
/// by id.
pub(super) fn names(names: SpecNames) -> wire::SpecNames {
    let (networks, versions) = (names.networks.into_iter(), names.versions.into_iter());
    wire::SpecNames {
        networks: networks.map(|(id, name)| (id.to_string(), name)).collect(),
        versions: versions.map(|(id, number)| (id.to_string(), number)).collect(),
    }
}

/// Converts the change to one object. The prediction of a dry run, `places` and `waits`, is added later.
fn change_to_wire(change: StackChange) -> wire::StackChange {
    let reverted = change
        .reverted_settings
        .into_iter()
        .map(|drift| wire::SettingDrift {
            setting: drift.setting,
            writer: drift.writer,
            changed_at_ms: drift.changed_at.as_ms(),
        });
    wire::StackChange {
        kind: change.key.kind().to_string(),
        name: change.name,
        id: change.key.id(),
        what: change.kind.to_string(),
        before: change.before.as_ref().map(Into::into),
        after: change.after.as_ref().map(Into::into),
        rolls: change.replaces_tasks,
        starts_release: change.starts_release,
        reverts_release: change.reverts_release,
        traits: Some(change.traits.into()),
        scaled_by: change.scaled_by,
        set_back: reverted.collect(),
        digest: change
            .digest
            .map(|(before, after)| wire::DigestChange { before, after }),
        drifted_by: change.drifted_by.as_ref().map(|meta| (&*meta.cause).into()),
        drifted_at_ms: change.drifted_by.map_or(0, |meta| meta.created_at.as_ms()),
        ..wire::StackChange::default()
    }
}
