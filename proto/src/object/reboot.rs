//! The progress of `node reboot`, which a label on each node records.
//!
//! The leader reads the label to end the command's drain once the host has booted, even if the command has exited. A second
//! run reads it to skip the nodes that are done, and to not reboot a host while another command reboots one.
//!
//! | label | written by | when |
//! | --- | --- | --- |
//! | `drained:active:BOOT_ID:` | the command | before it drains an active node |
//! | `drained:active::` | the leader or the command | the host has booted, and the node is active again |
//! | `done:TIME` | the command | the cluster is healthy |

use std::collections::BTreeSet;
use std::fmt;

use crate::object::node::{Availability, Node, NodePlan, NodeState};
use crate::time::Timestamp;

pub const LABEL: &str = "shoal.reboot";
/// A run that ended longer ago than this is not continued.
const CONTINUATION_MS: u64 = 24 * 3_600_000;

/// The value of a node's [`LABEL`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebootMark {
    /// The command has drained the node, and has not yet seen a healthy cluster after the reboot.
    Drained {
        /// The operator's setting, to which the node returns.
        availability: Availability,
        /// The host's boot id before the reboot. Empty once the drain has ended.
        boot_id: String,
        /// The objects that had a problem before the drain. A second run still waits for all others.
        known_problems: BTreeSet<String>,
    },
    Done(Timestamp),
}

impl RebootMark {
    /// Returns the mark of an unfinished run.
    pub fn of(node: &Node, now: Timestamp) -> Option<Self> {
        let mark = Self::read(&node.plan)?;
        (!matches!(mark, Self::Done(at) if now.ms_since(at) > CONTINUATION_MS)).then_some(mark)
    }

    /// Returns the mark and the availability that a node gets once its host has booted, or `None` if the plan awaits no boot.
    pub fn after_boot(plan: &NodePlan) -> Option<(Self, Availability)> {
        let Self::Drained {
            availability,
            boot_id,
            known_problems,
        } = Self::read(plan)?
        else {
            return None;
        };
        // A manager of 0.4.0 does not record an operator's change in the mark.
        let availability = match plan.availability {
            Availability::Drain => availability,
            changed => changed,
        };
        let mark = Self::Drained {
            availability,
            boot_id: String::new(),
            known_problems,
        };
        (!boot_id.is_empty()).then_some((mark, availability))
    }

    fn read(plan: &NodePlan) -> Option<Self> {
        Self::parse(plan.labels.get(LABEL)?)
    }

    fn parse(text: &str) -> Option<Self> {
        match text.splitn(4, ':').collect::<Vec<_>>()[..] {
            ["drained", availability, boot_id, problems] => Some(Self::Drained {
                availability: [Availability::Active, Availability::Pause, Availability::Drain]
                    .into_iter()
                    .find(|known| known.to_string() == availability)?,
                boot_id: boot_id.to_owned(),
                known_problems: problems.split_terminator(',').map(str::to_owned).collect(),
            }),
            ["done", ms] => Some(Self::Done(Timestamp::from_ms(ms.parse().ok()?))),
            _ => None,
        }
    }
}

/// Returns the node without the drain of `node reboot`, if its agent has reported a new boot.
pub fn returned_node(node: &Node) -> Option<Node> {
    let RebootMark::Drained { boot_id, .. } = RebootMark::read(&node.plan)? else {
        return None;
    };
    if node.status.state != NodeState::Ready || node.status.boot_id == boot_id {
        return None;
    }
    let (mark, availability) = RebootMark::after_boot(&node.plan)?;
    let mut next = node.clone();
    next.plan.availability = availability;
    next.plan.labels.insert(LABEL.to_owned(), mark.to_string());
    Some(next)
}

/// Records the plan's availability as the operator's setting, so that the end of an unfinished reboot does not undo it.
pub fn keep_availability(plan: &mut NodePlan) {
    if let Some(RebootMark::Drained {
        boot_id,
        known_problems,
        ..
    }) = RebootMark::read(plan)
    {
        let mark = RebootMark::Drained {
            availability: plan.availability,
            boot_id,
            known_problems,
        };
        plan.labels.insert(LABEL.to_owned(), mark.to_string());
    }
}

impl fmt::Display for RebootMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drained {
                availability,
                boot_id,
                known_problems,
            } => {
                let problems = Vec::from_iter(known_problems.iter().map(String::as_str)).join(",");
                write!(f, "drained:{availability}:{boot_id}:{problems}")
            }
            Self::Done(at) => write!(f, "done:{}", at.ms_since(Timestamp::ZERO)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LABEL, RebootMark, returned_node};
    use crate::id::NodeId;
    use crate::object::Meta;
    use crate::object::node::Availability::{Active, Drain, Pause};
    use crate::object::node::NodeState::{Down, Ready};
    use crate::object::node::{Node, NodePlan, NodeStatus};
    use crate::time::Timestamp;

    #[test]
    fn reads_what_it_writes_and_nothing_else() {
        let drained = RebootMark::Drained {
            availability: Pause,
            boot_id: "0f-1e".to_owned(),
            known_problems: ["node/h1", "route/a.example:8080"].map(str::to_owned).into(),
        };
        for mark in [drained, RebootMark::Done(Timestamp::from_ms(7))] {
            assert_eq!(RebootMark::parse(&mark.to_string()), Some(mark));
        }
        assert_eq!(RebootMark::parse("drained:asleep:0f-1e:"), None);
    }

    #[test]
    fn new_boot_restores_the_operators_availability_once() {
        for (label, availability, state, expected) in [
            ("drained:active:old:", Drain, Ready, Some(Active)),
            ("drained:pause:old:", Drain, Ready, Some(Pause)),
            ("drained:drain:old:", Drain, Ready, Some(Drain)),
            ("drained:active:old:", Pause, Ready, Some(Pause)),
            ("drained:active:old:", Drain, Down, None),
            ("drained:active:current:", Drain, Ready, None),
            ("drained:active::", Drain, Ready, None),
            ("done:7", Drain, Ready, None),
        ] {
            let node = Node {
                id: NodeId::new(Timestamp::from_ms(1), 1),
                meta: Meta::default(),
                plan: NodePlan {
                    availability,
                    labels: [(LABEL.to_owned(), label.to_owned())].into(),
                    ..NodePlan::default()
                },
                status: NodeStatus {
                    state,
                    boot_id: "current".to_owned(),
                    ..NodeStatus::default()
                },
            };
            let returned = returned_node(&node);
            let restored = returned.as_ref().map(|next| next.plan.availability);
            assert_eq!(restored, expected, "{label}");
            assert_eq!(returned.as_ref().and_then(returned_node), None, "{label}");
        }
    }
}
