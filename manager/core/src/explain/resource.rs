//! Formatting of CPU, memory and PID amounts, and of a node's shortfall in them.

use std::fmt;

use shoal_proto::spec::resources::Resources;

/// A kind of reservable node resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceKind {
    /// CPU time, in billionths of a core.
    Cpus,
    /// Memory, in bytes.
    Memory,
    /// Number of processes.
    Pids,
}

/// All kinds, in the order in which the scheduler's filters check them.
pub const RESOURCE_KINDS: [ResourceKind; 3] = [ResourceKind::Cpus, ResourceKind::Memory, ResourceKind::Pids];

/// A resource of which a node has too little for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortfall {
    pub kind: ResourceKind,
    /// The amount that the task needs.
    pub needed: u64,
    /// The unreserved amount on the node.
    pub free: u64,
    /// The node's total capacity.
    pub capacity: u64,
    /// The amount by which the node falls short.
    pub missing: u64,
}

impl ResourceKind {
    /// Returns the amount of this kind in `resources`.
    pub const fn get(self, resources: &Resources) -> u64 {
        match self {
            Self::Cpus => resources.nano_cpus,
            Self::Memory => resources.memory_bytes,
            Self::Pids => resources.pids,
        }
    }

    /// Returns a mutable reference to the amount of this kind in `resources`.
    pub const fn get_mut(self, resources: &mut Resources) -> &mut u64 {
        match self {
            Self::Cpus => &mut resources.nano_cpus,
            Self::Memory => &mut resources.memory_bytes,
            Self::Pids => &mut resources.pids,
        }
    }

    /// Formats an amount with its unit but without the resource name, such as `512 MiB`.
    pub fn format(self, amount: u64) -> String {
        match self {
            Self::Cpus => format_decimal(amount, 1_000_000_000),
            Self::Memory => format_bytes(amount),
            Self::Pids => amount.to_string(),
        }
    }

    /// Rounds down to a value that an operator would type: whole MiB, or hundredths of a core.
    pub const fn round_down(self, amount: u64) -> u64 {
        let step = match self {
            Self::Cpus => 10_000_000,
            Self::Memory => 1 << 20,
            Self::Pids => 1,
        };
        amount / step * step
    }
}

impl fmt::Display for ResourceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Cpus => "CPUs",
            Self::Memory => "memory",
            Self::Pids => "pids",
        })
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |amount| self.kind.format(amount);
        write!(
            f,
            "the task needs {} {}, but the node has {} free of {}: short by {}",
            show(self.needed),
            self.kind,
            show(self.free),
            show(self.capacity),
            show(self.missing)
        )
    }
}

/// Formats each nonzero amount, such as `512 MiB memory`.
pub(super) fn format_amounts(resources: &Resources) -> Vec<String> {
    let kinds = RESOURCE_KINDS.into_iter().filter(|kind| kind.get(resources) > 0);
    kinds
        .map(|kind| format!("{} {kind}", kind.format(kind.get(resources))))
        .collect()
}

/// Formats a size in the largest unit that does not exceed it.
fn format_bytes(amount: u64) -> String {
    const UNITS: [(u64, &str); 4] = [
        (1 << 40, "TiB"),
        (1 << 30, "GiB"),
        (1 << 20, "MiB"),
        (1 << 10, "KiB"),
    ];
    let unit = UNITS.iter().find(|(unit, _)| amount >= *unit);
    match unit {
        // Keep the decimals, because rounding would hide a small shortfall.
        Some((unit, name)) if amount.is_multiple_of(*unit) || amount / unit < 1_000 => {
            format!("{} {name}", format_decimal(amount, *unit))
        }
        Some((unit, name)) => format!("{} {name}", amount / unit),
        None => format!("{amount} bytes"),
    }
}

/// Formats `amount / unit` with at most two decimals and no trailing zeros. Rounds up, so that a nonzero
/// value never shows as zero.
fn format_decimal(amount: u64, unit: u64) -> String {
    let hundredths = (u128::from(amount) * 100).div_ceil(u128::from(unit));
    let text = format!("{}.{:02}", hundredths / 100, hundredths % 100);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::{ResourceKind, Shortfall};

    #[test]
    fn formats_a_shortfall() {
        let short = Shortfall {
            kind: ResourceKind::Memory,
            needed: 512 << 20,
            free: 128 << 20,
            capacity: 2 << 30,
            missing: 384 << 20,
        };
        assert_eq!(
            short.to_string(),
            "the task needs 512 MiB memory, but the node has 128 MiB free of 2 GiB: short by 384 MiB"
        );
    }

    #[test]
    fn formats_and_rounds_amounts() {
        assert_eq!(ResourceKind::Cpus.format(1_500_000_000), "1.5");
        assert_eq!(ResourceKind::Cpus.format(1), "0.01");
        assert_eq!(ResourceKind::Cpus.format(0), "0");
        assert_eq!(ResourceKind::Cpus.format(10_000_000_000), "10");
        assert_eq!(ResourceKind::Memory.format(3 << 29), "1.5 GiB");
        assert_eq!(ResourceKind::Memory.format(1), "1 bytes");
        assert_eq!(ResourceKind::Memory.format(0), "0 bytes");
        assert_eq!(ResourceKind::Pids.format(7), "7");
        assert_eq!(ResourceKind::Memory.round_down((5 << 20) + 7), 5 << 20);
        assert_eq!(ResourceKind::Cpus.round_down(9_999_999), 0);
    }
}
