//! Wire conversions for the cluster spec. The `Cluster` object contains keys, so it has no wire form.

use std::ops::RangeInclusive;

use super::InvalidField;
use super::checks::{duration_ms, enumeration, message, subnet, subnets};
use crate::net::subnet::Subnet;
use crate::object::cluster::{ADDRESS_POOLS_MAX, ClusterSpec, default_content_history_limit};
use crate::wire;

impl From<&ClusterSpec> for wire::ClusterSpec {
    fn from(spec: &ClusterSpec) -> Self {
        Self {
            heartbeat_period_ms: spec.heartbeat_period_ms,
            heartbeat_misses: spec.heartbeat_misses,
            engine_grace_ms: spec.engine_grace_ms,
            ack_timeout_ms: spec.ack_timeout_ms,
            task_history_limit: spec.task_history_limit,
            revision_history_limit: spec.revision_history_limit,
            certificate_lifetime_ms: spec.certificate_lifetime_ms,
            log_driver: Some((&spec.log_driver).into()),
            evictions_per_minute: spec.evictions_per_minute,
            address_pools: spec.address_pools.iter().map(ToString::to_string).collect(),
            address_pool_prefix: spec.address_pool_prefix.into(),
            overlay_subnet: spec.overlay_subnet.to_string(),
            content_history_limit: spec.content_history_limit,
            privileged: wire::Privileged::from(spec.privileged).into(),
            always_resolve_images: spec.always_resolve_images,
            prune_images: spec.prune_images,
        }
    }
}

const HOUR_MS: u64 = 3_600_000;

/// The allowed prefix lengths of a network's subnet, from 32,767 task addresses down to 31.
const PREFIXES: RangeInclusive<u32> = 16..=26;

fn within(value: u64, range: RangeInclusive<u64>, field: &str) -> Result<u64, InvalidField> {
    if range.contains(&value) {
        return Ok(value);
    }
    let problem = format!("{value} is out of range: {} to {}", range.start(), range.end());
    Err(InvalidField::new(field, problem))
}

fn within_u32(value: u32, range: RangeInclusive<u32>, field: &str) -> Result<u32, InvalidField> {
    let wide = u64::from(*range.start())..=u64::from(*range.end());
    within(value.into(), wide, field).map(|_| value)
}

/// The address settings, which must be validated together.
struct Addressing {
    pools: Vec<Subnet>,
    prefix: u8,
    overlay: Subnet,
}

impl Addressing {
    /// Parses and validates the address settings. Fields that an older client omits get their defaults.
    fn from_spec(spec: &wire::ClusterSpec) -> Result<Self, InvalidField> {
        let default = ClusterSpec::default();
        let pools = match spec.address_pools.as_slice() {
            [] => default.address_pools,
            value => subnets(value, ADDRESS_POOLS_MAX, "address_pools")?,
        };
        let prefix = match spec.address_pool_prefix {
            0 => default.address_pool_prefix,
            value => within_u32(value, PREFIXES, "address_pool_prefix")? as u8,
        };
        let overlay = match spec.overlay_subnet.as_str() {
            "" => default.overlay_subnet,
            value => subnet(value, "overlay_subnet")?,
        };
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
        Ok(Self {
            pools,
            prefix,
            overlay,
        })
    }
}

impl TryFrom<wire::ClusterSpec> for ClusterSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::ClusterSpec) -> Result<Self, InvalidField> {
        let Addressing {
            pools: address_pools,
            prefix: address_pool_prefix,
            overlay: overlay_subnet,
        } = Addressing::from_spec(&spec)?;
        let lifetime = 2 * HOUR_MS..=10 * 365 * 24 * HOUR_MS;
        Ok(Self {
            heartbeat_period_ms: within(spec.heartbeat_period_ms, 100..=60_000, "heartbeat_period_ms")?,
            heartbeat_misses: within_u32(spec.heartbeat_misses, 1..=100, "heartbeat_misses")?,
            engine_grace_ms: duration_ms(spec.engine_grace_ms, "engine_grace_ms")?,
            ack_timeout_ms: duration_ms(spec.ack_timeout_ms, "ack_timeout_ms")?,
            task_history_limit: within_u32(spec.task_history_limit, 0..=1_000, "task_history_limit")?,
            revision_history_limit: within_u32(
                spec.revision_history_limit,
                2..=1_000,
                "revision_history_limit",
            )?,
            certificate_lifetime_ms: within(
                spec.certificate_lifetime_ms,
                lifetime,
                "certificate_lifetime_ms",
            )?,
            log_driver: message(spec.log_driver, "log_driver")?,
            evictions_per_minute: spec.evictions_per_minute,
            address_pools,
            address_pool_prefix,
            overlay_subnet,
            content_history_limit: match spec.content_history_limit {
                0 => default_content_history_limit(),
                limit => within_u32(limit, 1..=1_000, "content_history_limit")?,
            },
            privileged: enumeration::<wire::Privileged, _>(spec.privileged, "privileged")?,
            always_resolve_images: spec.always_resolve_images,
            prune_images: spec.prune_images,
        })
    }
}
