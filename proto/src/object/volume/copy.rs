//! The identity of a copy of a volume.
//!
//! A volume's name does not identify its data: a move leaves an old copy behind, and the Engine creates a missing
//! volume empty. The node therefore keeps a [`CopyMark`] with each copy, and the cluster a [`CopyRecord`]. The agent and
//! the leader compare the two with [`ExpectedCopy::problem`].

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, VolumeId};
use crate::time::Timestamp;

/// The stored form of [`FoundCopy::Filled`].
pub const FILLED: &str = "filled";

/// The identity of one copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyIdentity {
    /// Shared by the copies that have replaced each other. The copies of two replicas have different lineages.
    pub lineage: VolumeId,
    /// Shared by the copies with one unbroken history of writes, as before and after a move. Backups record it.
    pub data: VolumeId,
    /// When the copy came into use. It orders the copies of a lineage.
    pub since: Timestamp,
}

/// The identity that a node keeps with a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyMark {
    pub identity: CopyIdentity,
    /// Whether a later copy has replaced this one. That is then known even if the later copy's node is down.
    pub is_superseded: bool,
}

/// The volume that a node has under a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FoundCopy {
    Missing,
    /// The volume exists, but it is not a plain directory that the agent can access, or the agent is too old.
    #[default]
    Unmarkable,
    Unmarked,
    /// A move or a restore wrote the files, and the volume has no identity yet.
    Filled,
    Marked(CopyMark),
}

/// The progress of giving a copy its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyStage {
    /// The volume is created if it is missing, and otherwise adopted with any mark that it has.
    New,
    /// An operator chose to start afresh, so the volume is created if it is missing.
    Empty,
    /// The existing volume is due to get the mark. Nothing tells it from a new one of the same name yet.
    Chosen,
    /// Like `Chosen`, but the volume is [`FoundCopy::Filled`] or has an earlier mark, so an unmarked one is another.
    Recognised,
    /// The node has reported the mark.
    Marked,
}

/// The reason why no task may start on a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyProblem {
    Missing,
    /// The node has another volume of the same name.
    Replaced,
    /// A later copy has been in use.
    Stale,
}

/// The cluster's knowledge of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    pub identity: CopyIdentity,
    pub stage: CopyStage,
    /// Whether the services last used other copies of this name, and not this one.
    pub is_spare: bool,
    /// The problem in the last report of the copy's own node.
    pub problem: Option<CopyProblem>,
    /// The copies on other nodes that no record describes, newest first.
    pub others: Vec<OtherCopy>,
    /// The name in the service's template, if that has placeholders.
    pub template: Option<String>,
}

/// A copy that a node has reported, and that no record describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherCopy {
    pub node: NodeId,
    pub mark: Option<CopyMark>,
    /// Whether it took the place of the recorded copy, in a period that the cluster's state has lost.
    pub is_newer: bool,
}

/// The copy on which an agent may start a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedCopy {
    pub identity: CopyIdentity,
    pub stage: CopyStage,
    /// Whether another node has a newer copy.
    pub is_disputed: bool,
}

impl CopyRecord {
    /// Creates the record of a copy that is in use and has no known problem.
    pub const fn new(identity: CopyIdentity, stage: CopyStage) -> Self {
        Self {
            identity,
            stage,
            is_spare: false,
            problem: None,
            others: Vec::new(),
            template: None,
        }
    }

    /// Returns the part of the record that the agent receives.
    pub fn expected(&self) -> ExpectedCopy {
        ExpectedCopy {
            identity: self.identity,
            stage: self.stage,
            is_disputed: self.others.iter().any(|other| other.is_newer),
        }
    }
}

impl ExpectedCopy {
    /// Returns the reason why `found` must not be used. A later mark than the expected one is accepted, because only
    /// an operator's choice on this node writes one.
    pub fn problem(&self, found: FoundCopy) -> Option<CopyProblem> {
        match (found, self.stage) {
            (FoundCopy::Missing, CopyStage::Chosen | CopyStage::Recognised | CopyStage::Marked) => {
                Some(CopyProblem::Missing)
            }
            (FoundCopy::Unmarked, CopyStage::Recognised | CopyStage::Marked)
            | (FoundCopy::Filled, CopyStage::Marked) => Some(CopyProblem::Replaced),
            (FoundCopy::Marked(mark), CopyStage::Marked) if mark.identity.since < self.identity.since => {
                Some(CopyProblem::Stale)
            }
            (FoundCopy::Marked(mark), _) if mark.is_superseded && self.due_mark(found).is_none() => {
                Some(CopyProblem::Stale)
            }
            _ => self.is_disputed.then_some(CopyProblem::Stale),
        }
    }

    /// Returns the mark that `found` has yet to get.
    pub fn due_mark(&self, found: FoundCopy) -> Option<CopyMark> {
        let mark = CopyMark {
            identity: self.identity,
            is_superseded: false,
        };
        let is_due = match self.stage {
            CopyStage::New => matches!(found, FoundCopy::Unmarked | FoundCopy::Filled),
            CopyStage::Empty | CopyStage::Chosen => found.accepts(mark),
            CopyStage::Recognised => found != FoundCopy::Unmarked && found.accepts(mark),
            CopyStage::Marked => false,
        };
        is_due.then_some(mark)
    }
}

impl FoundCopy {
    pub const fn mark(self) -> Option<CopyMark> {
        match self {
            Self::Marked(mark) => Some(mark),
            Self::Missing | Self::Unmarkable | Self::Unmarked | Self::Filled => None,
        }
    }

    /// Returns the stage of a record that is about to give this volume a later identity.
    pub const fn stage_when_chosen(self) -> CopyStage {
        match self {
            Self::Missing => CopyStage::Empty,
            Self::Unmarkable | Self::Unmarked => CopyStage::Chosen,
            Self::Filled | Self::Marked(_) => CopyStage::Recognised,
        }
    }

    /// Returns whether `mark` may be written. Marks only advance, so a delayed request has no effect.
    pub fn accepts(self, mark: CopyMark) -> bool {
        match self {
            Self::Missing | Self::Unmarkable => false,
            Self::Unmarked => !mark.is_superseded,
            Self::Filled => true,
            Self::Marked(old) => {
                (old.identity.since, old.is_superseded) < (mark.identity.since, mark.is_superseded)
            }
        }
    }

    /// Decodes an existing volume's mark, which is absent if it can have none. A damaged mark counts as no mark.
    pub fn from_text(text: Option<&str>) -> Self {
        match text {
            None => Self::Unmarkable,
            Some(FILLED) => Self::Filled,
            Some(text) => text.parse().map_or(Self::Unmarked, Self::Marked),
        }
    }

    /// Returns the input of [`Self::from_text`].
    pub fn to_text(self) -> Option<String> {
        match self {
            Self::Missing | Self::Unmarkable => None,
            Self::Unmarked => Some(String::new()),
            Self::Filled => Some(FILLED.to_owned()),
            Self::Marked(mark) => Some(mark.to_string()),
        }
    }
}

/// Completes a sentence that begins with the volume.
impl fmt::Display for CopyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "no longer exists",
            Self::Replaced => "was deleted and created again",
            Self::Stale => "is a stale copy",
        })
    }
}

/// Nodes store this form, so a later release may only append words.
impl fmt::Display for CopyMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CopyIdentity { lineage, data, since } = self.identity;
        let status = if self.is_superseded {
            "superseded"
        } else {
            "current"
        };
        write!(f, "{lineage} {data} {} {status}", since.as_ms())
    }
}

/// The text is not a [`CopyMark`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid mark of a volume")]
pub struct InvalidMark;

impl FromStr for CopyMark {
    type Err = InvalidMark;

    fn from_str(text: &str) -> Result<Self, InvalidMark> {
        let words: Vec<&str> = text.split_whitespace().take(4).collect();
        let [lineage, data, since, status @ ("current" | "superseded")] = words[..] else {
            return Err(InvalidMark);
        };
        let identity = CopyIdentity {
            lineage: lineage.parse().map_err(|_| InvalidMark)?,
            data: data.parse().map_err(|_| InvalidMark)?,
            since: Timestamp::from_ms(since.parse().map_err(|_| InvalidMark)?),
        };
        Ok(Self {
            identity,
            is_superseded: status == "superseded",
        })
    }
}
