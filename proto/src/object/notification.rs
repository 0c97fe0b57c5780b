//! Notifiers, and the queue of messages that the leader sends to them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::object::Meta;
use crate::sensitive::Sensitive;
use crate::time::Timestamp;

/// A receiver of messages, and the progress of their delivery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notifier {
    pub meta: Meta,
    pub name: String,
    pub spec: NotifierSpec,
    /// The key of a JSON notifier's signatures: `whsec_` and Base64.
    pub signing_secret: Option<Sensitive>,
    /// The sequence number of the last message that was delivered or dropped.
    pub cursor: u64,
    /// The number of messages up to `cursor` that the receiver did not get.
    pub dropped: u64,
    /// A wall-clock time. Heartbeats are not recorded.
    pub last_sent_at: Option<Timestamp>,
    pub failure: Option<DeliveryFailure>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifierSpec {
    pub kind: NotifierKind,
    pub url: Sensitive,
    /// Lets reasons quote tasks, health checks and the Engine.
    pub task_output: bool,
    /// The roots of a private CA. `None` means those of the host.
    pub roots_pem: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierKind {
    #[default]
    Json,
    Slack,
    Discord,
    Ntfy,
    /// An outside monitor, which receives regular requests and no messages.
    Heartbeat,
}

impl fmt::Display for NotifierKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Heartbeat => "heartbeat",
        })
    }
}

/// The failed requests since the last success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    /// A wall-clock time.
    pub since: Timestamp,
    pub reason: String,
}

/// A singleton that exists while a notifier receives messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    pub meta: Meta,
    pub reported: Vec<Incident>,
    /// The messages that some notifier has yet to receive, oldest first.
    pub queue: Vec<Notification>,
    pub last_sequence: u64,
}

/// A problem that has been reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    pub subject: IncidentSubject,
    /// Whether the subject was reported as down, and not only as degraded.
    pub is_down: bool,
    /// The cluster time at which the problem began.
    pub since: Timestamp,
    /// The name of the dead node whose message covers the problem.
    pub node: Option<String>,
    /// How often the problem has returned soon after a recovery.
    pub relapses: u32,
    /// The cluster time of the recovery. The incident stays for a while, to detect a relapse.
    pub resolved_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IncidentSubject {
    /// The kind of a [`Problem`](super::health::Problem), or `job` or `deploy`.
    pub kind: String,
    pub name: String,
}

/// A message, before it is put in a notifier's format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub sequence: u64,
    /// A wall-clock time.
    pub at: Timestamp,
    /// The kind and state of the first item, such as `node.down`.
    pub event: String,
    pub title: String,
    pub items: Vec<NotificationItem>,
    /// The number of further items, which did not fit.
    pub omitted: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationItem {
    pub subject: IncidentSubject,
    /// Such as `down`, `failed` or `recovered`.
    pub state: String,
    /// Quotes no task, health check, command or Engine.
    pub reason: String,
    /// The reason with such quotes, if it differs and a notifier has `task_output`.
    pub full_reason: Option<String>,
}
