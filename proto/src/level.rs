//! Compatibility levels.
//!
//! A level names a set of stored and transmitted fields. Releases 0.1.0 to 0.4.0 have levels 1 to 4,
//! and everything added until the next release shares [`CURRENT`]. The cluster stores its level, and managers
//! write only the fields of that level, so that older managers can read every entry.
//!
//! To add a stored field, put it last in its struct with `#[serde(default)]` and list it in [`ADDITIONS`].
//! Its default must be `None`, `false`, zero or empty. To add a variant, put it last in its enum and list it.
//! [`encode`] then omits the field at lower levels, and rejects a value that would be lost. The tests in
//! `tests/compat` fail for any other change of a stored type.

mod filter;

use serde::Serialize;

pub use filter::{EncodeError, encode, encode_named};

/// The level of release 0.1.0, and of a gRPC client that announces none.
pub const FIRST: u32 = 1;

/// The level of release 0.4.0.
pub const FOURTH: u32 = 4;

/// The level of release 0.5.0.
pub const FIFTH: u32 = 5;

/// The newest level that this build supports.
pub const CURRENT: u32 = FIFTH;

/// The level of the previous release, which is the oldest one that works together with this build.
pub const PREVIOUS: u32 = FOURTH;

/// The version of the previous release.
pub const PREVIOUS_VERSION: &str = "0.4.0";

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A field or variant that was added to a stored type after 0.1.0.
#[derive(Debug, PartialEq, Eq)]
pub struct Addition {
    /// The level that introduced it.
    pub level: u32,
    /// The name of the struct or enum, or `Enum::Variant` for a field of a variant.
    pub owner: &'static str,
    /// The name of the field or variant.
    pub member: &'static str,
    /// The user-facing name of the feature, for error messages.
    pub feature: &'static str,
}

const fn added(level: u32, owner: &'static str, member: &'static str, feature: &'static str) -> Addition {
    Addition {
        level,
        owner,
        member,
        feature,
    }
}

const RELEASES: &str = "a canary or blue-green strategy";
const BACKUPS: &str = "a backup to a bucket";
const NOTIFICATIONS: &str = "a notification";
const EARLIER_PORTS: &str = "the ports of an earlier revision";
const PRIORITY: &str = "a priority";
const INGRESS: &str = "the ingress proxy";
const DEFAULTS: &str = "the defaults of an update";
const KEPT_DATA: &str = "keeping anonymous volumes and host paths";
const ENCRYPTION: &str = "encryption between nodes";
const FIREWALL: &str = "a firewall's control of published ports";
const LISTENING: &str = "the ports on which a task listens";

/// Every addition to a stored type. The names are the serialized ones, which differ from the Rust names where
/// a type has `#[serde(rename)]`.
pub const ADDITIONS: &[Addition] = &[
    added(2, "Assigned", "required_volumes", "a restored cluster"),
    added(2, "Cluster", "last_backup_at", "the time of the last backup"),
    added(2, "Cluster", "restore", "a restored cluster"),
    added(
        2,
        "Cluster",
        "shared_access_revoked",
        "`shoal operator revoke --shared`",
    ),
    added(2, "ClusterSpec", "allowed_host_access", "`--allow`"),
    added(
        2,
        "ClusterSpec",
        "always_resolve_images",
        "`--resolve-images always`",
    ),
    added(2, "ClusterSpec", "prune_images", "`--prune-images`"),
    added(2, "Endpoint", "is_preview", RELEASES),
    added(2, "Endpoint", "names", "a task's own DNS names"),
    added(
        2,
        "EngineOptions",
        "domain_name",
        "`domainname` without `hostname`",
    ),
    added(2, "IngressPort", "preview", RELEASES),
    added(2, "Kind", "Operator", "a named operator"),
    added(2, "NodeDescription", "full_disk", "a node's full disk"),
    added(2, "NodeDescription", "level", "an agent's level"),
    added(
        2,
        "NodeDescription",
        "network_problems",
        "a node's network problems",
    ),
    added(2, "Object", "Operator", "a named operator"),
    added(2, "ObjectKey", "Operator", "a named operator"),
    added(2, "Obstacle", "AgentTooOld", "placement by an agent's level"),
    added(2, "Obstacle", "VolumeMoving", "`shoal volume move`"),
    added(2, "Proposal", "audit", "the audit log"),
    added(2, "Reason", "ReleaseFailed", RELEASES),
    added(2, "Reason", "VolumeMoving", "`shoal volume move`"),
    added(2, "Service", "live_set", RELEASES),
    added(2, "Service", "release", RELEASES),
    added(2, "ServiceSettings", "release", RELEASES),
    added(2, "TaskPlan", "replica_set", RELEASES),
    added(2, "TaskTemplate", "docker_api", "`x-shoal.docker_api`"),
    added(2, "ViewService", "preview", RELEASES),
    added(2, "Volume", "relocation", "`shoal volume move`"),
    added(3, "Proposal", "wall_time", "the wall-clock time of events"),
    added(
        3,
        "Service",
        "registry_credentials",
        "a service's own registry credential",
    ),
    added(3, "Service", "retried_at", "a deploy's retry of failing tasks"),
    added(3, "Service", "rollback_settings", "a rollback of settings"),
    added(3, "Endpoint", "is_lost", "resetting connections to a lost task"),
    added(3, "Endpoint", "standby", "connections between standby tasks"),
    added(3, "ViewService", "stack", "name resolution by stack"),
    added(3, "NodeDescription", "host_problems", "a node's problems"),
    added(3, "NodeDescription", "restart_due", "an agent's pending restart"),
    added(3, "DockerApi", "NodeInfo", "`docker_api: node-info`"),
    added(3, "NodePlan", "docker_name", "a node's `Name`"),
    added(
        3,
        "NodePlan",
        "standalone_networks",
        "a standalone container on a node without a task on its network",
    ),
    added(
        3,
        "Service",
        "docker_write",
        "a spec as written through the Docker API",
    ),
    added(3, "GrantKind", "Host", "a `host` grant"),
    added(3, "Kind", "Certificate", INGRESS),
    added(3, "Kind", "Ingress", INGRESS),
    added(3, "Object", "Certificate", INGRESS),
    added(3, "Object", "Ingress", INGRESS),
    added(3, "ObjectKey", "Certificate", INGRESS),
    added(3, "ObjectKey", "Ingress", INGRESS),
    added(3, "ReleasePolicy", "error_rate", "a release's error rate"),
    added(3, "ServiceSettings", "routes", "a route"),
    added(3, "ViewService", "routes", "a route"),
    added(3, "ServiceSettings", "schedule", "a schedule"),
    added(3, "Service", "runs", "a schedule"),
    added(3, "ServiceSettings", "backups", BACKUPS),
    added(3, "GrantKind", "BackupTarget", BACKUPS),
    added(3, "Obstacle", "VolumeBackup", BACKUPS),
    added(3, "Reason", "VolumeBackup", BACKUPS),
    added(3, "Kind", "BackupTarget", BACKUPS),
    added(3, "Object", "BackupTarget", BACKUPS),
    added(3, "ObjectKey", "BackupTarget", BACKUPS),
    added(3, "Kind", "BackupSeries", BACKUPS),
    added(3, "Object", "BackupSeries", BACKUPS),
    added(3, "ObjectKey", "BackupSeries", BACKUPS),
    added(3, "Kind", "Notifier", NOTIFICATIONS),
    added(3, "Object", "Notifier", NOTIFICATIONS),
    added(3, "ObjectKey", "Notifier", NOTIFICATIONS),
    added(3, "Kind", "Outbox", NOTIFICATIONS),
    added(3, "Object", "Outbox", NOTIFICATIONS),
    added(3, "ObjectKey", "Outbox", NOTIFICATIONS),
    added(4, "BackupSuccess", "warnings", "a backup's warnings"),
    added(4, "BackupSeries", "protected", "protected backups"),
    added(4, "BackupTargetSpec", "min_age_ms", "`--min-age`"),
    added(4, "Volume", "copy", "the identity of a volume"),
    added(4, "Assigned", "expected_copies", "the identity of a volume"),
    added(4, "Service", "earlier_ports", EARLIER_PORTS),
    added(4, "ViewService", "earlier_ports", EARLIER_PORTS),
    added(4, "Endpoint", "earlier_ports", EARLIER_PORTS),
    added(4, "ServiceSettings", "priority", PRIORITY),
    added(4, "Reason", "Displacing", PRIORITY),
    added(4, "Reason", "Displaced", PRIORITY),
    added(4, "Obstacle", "KeptFor", PRIORITY),
    added(4, "ServiceSettings", "apart_from", "`apart_from`"),
    added(4, "Obstacle", "ApartFrom", "`apart_from`"),
    added(4, "ServiceSettings", "stays_in_place", "`rebalance: false`"),
    added(4, "ClusterSpec", "rebalance_after_ms", "`--rebalance-after`"),
    added(4, "ClusterSpec", "spare_images", "`--spare-images`"),
    added(
        4,
        "ServiceCredential",
        "kept_for",
        "an earlier registry credential",
    ),
    added(4, "Route", "sticky", "`sticky`"),
    added(4, "Route", "strip_prefix", "`strip_prefix`"),
    added(4, "Route", "redirect_from", "`redirect_from`"),
    added(4, "Route", "request_headers", "`request_headers`"),
    added(4, "Route", "response_headers", "`response_headers`"),
    added(4, "Route", "timeout_ms", "a route's `timeout`"),
    added(4, "ProxySettings", "proxy_protocol", "the PROXY protocol"),
    added(
        4,
        "ProxySettings",
        "default_certificate",
        "`--default-certificate`",
    ),
    added(4, "ProxySettings", "manual_firewall", "`--firewall manual`"),
    added(4, "NodeDescription", "ipv4", "a host's IPv4 addresses"),
    added(4, "SecretUse", "variable", "a secret in a variable"),
    added(5, "UpdateOrder", "Auto", DEFAULTS),
    added(5, "UpdateOrder", "AlwaysStopFirst", "`stop-first` in a drain"),
    added(5, "FailureAction", "Auto", DEFAULTS),
    added(5, "UpdatePolicy", "watches_first_batch", DEFAULTS),
    added(5, "TaskStatus", "listening", LISTENING),
    added(5, "TaskPlan", "awaited_ports", LISTENING),
    added(5, "Assigned", "awaited_ports", LISTENING),
    added(5, "TaskPlan", "start_grace_ms", "a task's start grace"),
    added(5, "Assigned", "start_grace_ms", "a task's start grace"),
    added(5, "TaskPlan", "trial_ms", "a task's trial"),
    added(5, "Assigned", "trial_ms", "a task's trial"),
    added(5, "TaskStatus", "is_unconfirmed", "a task's trial"),
    added(5, "TaskStatus", "left_data_unchanged", "a task's trial"),
    added(5, "RestartPolicy", "may_complete", "a service that completes"),
    added(5, "TaskStatus", "mounts", KEPT_DATA),
    added(5, "TaskPlan", "disowns_data", KEPT_DATA),
    added(5, "Volume", "origin", KEPT_DATA),
    added(5, "Volume", "is_unused", KEPT_DATA),
    added(5, "Assigned", "kept_data", KEPT_DATA),
    added(5, "ServiceSettings", "data", "`x-shoal.data`"),
    added(5, "ServiceSettings", "lease_ms", "`lease`"),
    added(5, "TaskPlan", "lease_ms", "`lease`"),
    added(5, "TaskStatus", "lease_ms", "`lease`"),
    added(5, "Assigned", "lease_ms", "`lease`"),
    added(5, "TaskPlan", "stopped_unstarted", "one writer on shared storage"),
    added(5, "ServiceSettings", "declares_port", "`expose`"),
    added(5, "TaskPlan", "declares_port", "`expose`"),
    added(5, "Assigned", "declares_port", "`expose`"),
    added(5, "TaskStatus", "image_id", "a task's image ID"),
    added(5, "TaskPlan", "image_pin", "a task's image ID"),
    added(5, "Assigned", "image_pin", "a task's image ID"),
    added(5, "Service", "earlier_images", "a task's image ID"),
    added(5, "TaskStatus", "stopped_as_faulty", "the cause of a stop"),
    added(5, "TaskStatus", "is_unexecutable", "the cause of an exit"),
    added(5, "Reason", "UnconfirmedWriter", "one writer on shared storage"),
    added(5, "Reason", "StopWaits", "the wait of a stop"),
    added(5, "Service", "fallback_set", "the fallback of a release"),
    added(5, "Service", "good_ports", "the ports of the good revision"),
    added(
        5,
        "Service",
        "skipped_templates",
        "the versions that never worked",
    ),
    added(5, "StackRevision", "commit", "the Git commit of a deploy"),
    added(5, "Slot", "crash_records", "the crashes of a template"),
    added(5, "Slot", "failed_starts", "the failed starts of a slot"),
    added(5, "DockerApi", "Limited", "`docker_api: limited`"),
    added(5, "DockerApi", "Unlimited", "a migrated service's Docker socket"),
    added(
        5,
        "Cluster",
        "operator_review",
        "the review of operators after a restore",
    ),
    added(5, "Cluster", "encryption", ENCRYPTION),
    added(5, "ClusterSpec", "force_encryption", "`--encryption`"),
    added(5, "ClusterSpec", "firewall_bypass", "`--bypass-firewall-add`"),
    added(5, "Overlay", "encryption", ENCRYPTION),
    added(5, "Overlay", "pending_encryption", ENCRYPTION),
    added(5, "Overlay", "obeys_firewall", FIREWALL),
    added(5, "Overlay", "firewall_bypass", FIREWALL),
    added(5, "Peer", "ipv4", "a peer's IPv4 addresses"),
];

/// Returns an addition that `value` uses and that `level` lacks, if there is one.
pub fn missing_at(level: u32, value: &impl Serialize) -> Option<&'static Addition> {
    if level >= CURRENT {
        return None;
    }
    match encode(&mut Vec::new(), level, value) {
        Err(EncodeError::Level(addition)) => Some(addition),
        Ok(()) | Err(EncodeError::Encoder(_) | EncodeError::Io(_)) => None,
    }
}

/// Returns the error message for a `feature` that needs a higher level than the cluster has.
pub fn upgrade_needed(feature: &str, level: u32) -> String {
    format!(
        "{feature} needs cluster level {level}: upgrade every manager, then run `shoal cluster upgrade --finish`"
    )
}

#[cfg(test)]
mod tests {
    use super::{CURRENT, EncodeError, FIRST, encode, missing_at};
    use crate::object::reason::{Obstacle, Reason};
    use crate::object::service::TaskTemplate;

    fn bytes_at(level: u32, template: &TaskTemplate) -> Result<Vec<u8>, EncodeError> {
        let mut bytes = Vec::new();
        encode(&mut bytes, level, template).map(|()| bytes)
    }

    #[test]
    fn omits_an_unused_field_below_its_level_and_decodes_its_default() {
        let template = TaskTemplate::default();
        let (old, new) = (
            bytes_at(FIRST, &template).unwrap(),
            bytes_at(CURRENT, &template).unwrap(),
        );
        assert!(old.len() < new.len());
        assert_eq!(rmp_serde::from_slice::<TaskTemplate>(&old).unwrap(), template);
        assert_eq!(missing_at(FIRST, &template), None);
    }

    #[test]
    fn rejects_a_used_field_below_its_level() {
        let mut template = TaskTemplate::default();
        // `ADDITIONS` lists this field at level 2.
        template.container.engine.domain_name = "example.com".to_owned();
        let error = bytes_at(FIRST, &template).unwrap_err().to_string();
        assert!(
            error.contains("`domainname`") && error.contains("upgrade --finish"),
            "{error}"
        );
        assert_eq!(missing_at(2, &template), None);
    }

    #[test]
    fn rejects_a_nested_variant_below_its_level() {
        let reason = Reason::NoSuitableNode(vec![(Obstacle::AgentTooOld { level: 2 }, 1)]);
        assert_eq!(missing_at(FIRST, &reason).unwrap().member, "AgentTooOld");
        assert_eq!(missing_at(FIRST, &Reason::Updated), None);
    }
}
