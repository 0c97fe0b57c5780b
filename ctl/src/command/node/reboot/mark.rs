//! The progress of `node reboot`, which a label on each node records. A second run thereby skips the nodes that are done,
//! tells its own drain from an operator's, and does not reboot a host while another command reboots one.

use std::collections::BTreeSet;
use std::fmt;

use shoal_client::api::NodeUpdate;
use shoal_proto::object::node::Node;
use shoal_proto::time::Timestamp;

pub(super) const LABEL: &str = "shoal.reboot";
/// A run that ended longer ago than this is not continued.
const CONTINUATION_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Mark {
    /// The command has drained the node. Its host has rebooted once it has another boot id.
    Drained {
        availability: String,
        boot_id: String,
        /// The objects that had a problem before the drain. A second run still waits for all others.
        known_problems: BTreeSet<String>,
    },
    Done(Timestamp),
}

impl Mark {
    /// Returns the mark of an unfinished run.
    pub(super) fn of(node: &Node, now: Timestamp) -> Option<Self> {
        let mark = Self::parse(node.plan.labels.get(LABEL)?)?;
        (!matches!(mark, Self::Done(at) if now.ms_since(at) > CONTINUATION_MS)).then_some(mark)
    }

    fn parse(text: &str) -> Option<Self> {
        match text.splitn(4, ':').collect::<Vec<_>>()[..] {
            [
                "drained",
                availability @ ("active" | "pause" | "drain"),
                boot_id,
                problems,
            ] => Some(Self::Drained {
                availability: availability.to_owned(),
                boot_id: boot_id.to_owned(),
                known_problems: problems.split_terminator(',').map(str::to_owned).collect(),
            }),
            ["done", ms] => Some(Self::Done(Timestamp::from_ms(ms.parse().ok()?))),
            _ => None,
        }
    }

    /// Returns the update that stores the mark, and sets the availability unless that is empty.
    pub(super) fn store(&self, availability: &str) -> NodeUpdate {
        NodeUpdate {
            availability: availability.to_owned(),
            labels_add: [(LABEL.to_owned(), self.to_string())].into(),
            ..NodeUpdate::default()
        }
    }

    /// Like [`Self::store`], but removes the mark.
    pub(super) fn removal(availability: &str) -> NodeUpdate {
        NodeUpdate {
            availability: availability.to_owned(),
            labels_rm: vec![LABEL.to_owned()],
            ..NodeUpdate::default()
        }
    }
}

impl fmt::Display for Mark {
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
    use super::{Mark, Timestamp};

    #[test]
    fn reads_what_it_writes_and_nothing_else() {
        let drained = Mark::Drained {
            availability: "pause".to_owned(),
            boot_id: "0f-1e".to_owned(),
            known_problems: ["node/h1", "route/a.example:8080"].map(str::to_owned).into(),
        };
        for mark in [drained, Mark::Done(Timestamp::from_ms(7))] {
            assert_eq!(Mark::parse(&mark.to_string()), Some(mark));
        }
        assert_eq!(Mark::parse("drained:asleep:0f-1e:"), None);
    }
}
