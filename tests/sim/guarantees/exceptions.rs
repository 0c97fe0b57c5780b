//! The exceptions to the guarantees. Each is something that the operator asked for, or that no scheduler could avoid.
//!
//! An exception applies only where a check would otherwise fail, and is then counted. Its condition reads the simulated
//! world, the case's settings and the operator's commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use clap::ValueEnum;

const PAGE: &str = include_str!("../../../deploy/guide/run/guarantees.md");

/// The exceptions of one check.
pub(super) trait ListedException: ValueEnum + Copy + Ord + Debug {
    /// Returns the exception's sentence in the guide.
    fn sentence(self) -> &'static str;
}

/// An exception to G1 to G6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Exception {
    ScaledToZero,
    Interrupted,
    UpdateWithoutOverlap,
    OtherNodesDown,
    DrainWithoutOverlap,
    OutOfTraffic,
    ContinuedAfterFailure,
    FitsNoNode,
    Displaced,
    ProvenVersion,
    DrainInRollback,
    ScaledDown,
    OutOfAttempts,
    UpdateFailed,
    TooRecent,
}

impl ListedException for Exception {
    fn sentence(self) -> &'static str {
        match self {
            Self::ScaledToZero => "You scale the service to zero.",
            Self::Interrupted => "You pass `--interrupt`.",
            Self::UpdateWithoutOverlap => {
                "An update or rollback replaces all replicas at once, and they cannot overlap with their replacements."
            }
            Self::OtherNodesDown => "You update a global service while its other nodes are down.",
            Self::DrainWithoutOverlap => {
                "You drain the node of a last replica that is global or cannot overlap with its replacement."
            }
            Self::OutOfTraffic => {
                "A release has kept the replica out of traffic, or has moved its traffic to another."
            }
            Self::ContinuedAfterFailure => "A task has failed in an update with `failure_action: continue`.",
            Self::FitsNoNode => "You choose a placement that fits no node, and nothing may roll it back.",
            Self::Displaced => "A service with a higher priority needs the place.",
            Self::ProvenVersion => {
                "You return to a version that once served in every replica for the monitor period."
            }
            Self::DrainInRollback => {
                "You drain a node during a rollback, so its replica moves with the earlier version."
            }
            Self::ScaledDown => {
                "You scale down during an update, which removes the replica that the delay was to watch."
            }
            Self::OutOfAttempts => "A replica's own failures have used up `max_attempts`.",
            Self::UpdateFailed => "A fault has failed an update, because it looks like a bad version.",
            Self::TooRecent => {
                "A replica or node has started or failed too recently for the managers to know."
            }
        }
    }
}

/// An exception to G7.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum DataException {
    Chosen,
    Removed,
    Accepted,
    FilesDeleted,
    Unreported,
    Uninformed,
    ReturnedInTime,
    NoTrace,
    RanThroughRecovery,
}

impl ListedException for DataException {
    fn sentence(self) -> &'static str {
        match self {
            Self::Chosen => "You choose or restore a copy that lacks the latest writes.",
            Self::Removed => {
                "You remove the service's volume, or deploy a removed stack whose volume is gone."
            }
            Self::Accepted => "You accept a backup in place of the earlier ones.",
            Self::FilesDeleted => "Files inside a volume are deleted or replaced, which may be on purpose.",
            Self::Unreported => "A new volume is deleted before its node can report it.",
            Self::Uninformed => "A node starts a task before it learns that you have replaced its copy.",
            Self::ReturnedInTime => {
                "A lost node returns before a task is known to run on the copy that you restored without `--use`."
            }
            Self::NoTrace => "No reachable node of a recovered cluster has a trace of the newest copy.",
            Self::RanThroughRecovery => {
                "A task has run through a recovery, and the newer copy was started afresh or is gone."
            }
        }
    }
}

/// The number of cases or stories that used each exception.
#[derive(Debug)]
pub(super) struct ExceptionCounts<E = Exception>(BTreeMap<E, usize>);

impl<E> Default for ExceptionCounts<E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<E: ListedException> ExceptionCounts<E> {
    pub(super) fn add(&mut self, used: &BTreeSet<E>) {
        for exception in used {
            *self.0.entry(*exception).or_default() += 1;
        }
    }

    pub(super) fn print(&self) {
        for exception in E::value_variants() {
            let count = self.0.get(exception).copied().unwrap_or_default();
            println!("{count:>8}  {exception:?}");
        }
    }

    /// Prints the exceptions that no case has used or that the guide lacks. Returns whether there are none.
    pub(super) fn are_all_justified(&self) -> bool {
        let mut are_justified = true;
        for exception in E::value_variants() {
            if !self.0.contains_key(exception) {
                println!("no named case needs the exception {exception:?}: remove it, or add its case");
                are_justified = false;
            }
            if !PAGE.contains(exception.sentence()) {
                println!("guarantees.md lacks the sentence: {}", exception.sentence());
                are_justified = false;
            }
        }
        are_justified
    }
}
