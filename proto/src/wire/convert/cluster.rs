//! Wire conversions for the cluster spec. The `Cluster` object contains keys, so it has no wire form.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `where check`: validates an incoming value.
//! - `or(value)`: the default for a field that is zero or absent.

use std::collections::BTreeSet;

use super::InvalidField;
use super::checks::{Checked, duration, in_range, max_entries};
use super::field::Convert;
use crate::object::cluster::{
    ADDRESS_POOLS_MAX, ClusterSpec, HEARTBEAT_PERIOD_MAX_MS, default_content_history_limit,
};
use crate::object::grant::{GRANTS_MAX, Grant};
use crate::wire;

const HOUR_MS: u64 = 3_600_000;

// A client may omit the fields that have a default.
messages! {
    ClusterSpec = ClusterSpec where check_spec {
        address_pools or(Self::default().address_pools) where max_entries::<String>(ADDRESS_POOLS_MAX),
        // From 32,767 task addresses per network down to 31.
        address_pool_prefix or(Self::default().address_pool_prefix) where in_range(16..=26),
        overlay_subnet or(Self::default().overlay_subnet),
        heartbeat_period_ms where in_range(100..=HEARTBEAT_PERIOD_MAX_MS),
        heartbeat_misses where in_range(1..=100),
        engine_grace_ms where duration,
        ack_timeout_ms where duration,
        task_history_limit where in_range(0..=1_000),
        revision_history_limit where in_range(2..=1_000),
        certificate_lifetime_ms where in_range(2 * HOUR_MS..=10 * 365 * 24 * HOUR_MS),
        log_driver, evictions_per_minute,
        content_history_limit or(default_content_history_limit()) where in_range(1..=1_000),
        privileged, always_resolve_images, prune_images,
        rebalance_after_ms where duration, spare_images, force_encryption, firewall_bypass,
        allowed_host_access where max_entries::<String>(GRANTS_MAX),
    };
}

/// A prefix length.
impl Convert<u32> for u8 {
    fn to_wire(&self) -> u32 {
        (*self).into()
    }

    fn from_wire(length: u32, field: &str) -> Result<Self, InvalidField> {
        Self::try_from(length).map_err(|error| InvalidField::new(field, error.to_string()))
    }
}

impl Convert<Vec<String>> for BTreeSet<Grant> {
    fn to_wire(&self) -> Vec<String> {
        self.iter().map(Grant::to_string).collect()
    }

    fn from_wire(grants: Vec<String>, field: &str) -> Result<Self, InvalidField> {
        let parsed: Result<Self, _> = grants.iter().map(|text| text.parse::<Grant>()).collect();
        parsed.map_err(|error| InvalidField::new(field, error.to_string()))
    }
}

/// Checks that the allow-list holds only host access, and that the addressing is valid.
fn check_spec(spec: &ClusterSpec) -> Checked {
    let mut allowed = spec.allowed_host_access.iter();
    if let Some(grant) = allowed.find(|grant| !grant.kind.is_host_access()) {
        let problem = format!(
            "{grant} is not host access: give it to a deployer with `shoal operator update NAME {}`",
            grant.to_flag()
        );
        return Err(InvalidField::new("allowed_host_access", problem));
    }
    check_addressing(spec)
}

/// Checks that each address pool fits at least one subnet, that the pools are disjoint, and that the overlay
/// subnet has a supported size.
fn check_addressing(spec: &ClusterSpec) -> Checked {
    let (pools, prefix, overlay) = (&spec.address_pools, spec.address_pool_prefix, spec.overlay_subnet);
    for (index, pool) in pools.iter().enumerate() {
        let field = || format!("address_pools[{index}]");
        if pool.subnet_count(prefix) == 0 {
            let problem = format!("{pool} is too small for a /{prefix} subnet (address_pool_prefix)");
            return Err(InvalidField::new(field(), problem));
        }
        if let Some(other) = pools[..index].iter().find(|other| other.overlaps(*pool)) {
            let problem = format!("{pool} overlaps {other}: address pools must not overlap");
            return Err(InvalidField::new(field(), problem));
        }
    }
    if !(8..=24).contains(&overlay.prefix()) {
        let problem = format!("{overlay} is out of range: /8 to /24");
        return Err(InvalidField::new("overlay_subnet", problem));
    }
    Ok(())
}
