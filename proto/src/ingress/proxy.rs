//! The protocol between an agent and its proxy: one JSON value per line, on a Unix socket of the agent.
//!
//! The proxy connects, and reconnects after an agent restart. The two can be of different releases during an upgrade,
//! so a new field needs a default, and both sides skip a line that they cannot parse.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{ClosedPort, IngressUpdate, TaskResponses};
use crate::id::{ServiceId, TaskId};
use crate::object::target::TargetPorts;
use crate::spec::route::Route;

/// The path at which a load balancer checks the proxy.
pub const HEALTH_PATH: &str = "/.well-known/shoal/health";

/// The upper bounds of the buckets of [`RouteTraffic::durations`], in milliseconds.
pub const DURATION_BUCKETS_MS: [u64; 10] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000];

/// The time that open requests and streams get when a task or a proxy stops, in milliseconds.
pub const REQUEST_DRAIN_MS: u64 = 30_000;

/// The time for which a leaving node still serves while its health path fails, in milliseconds.
pub const BALANCER_NOTICE_MS: u64 = 10_000;

/// Replaces the proxy's configuration. The first command on a connection stands alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyCommand {
    pub sequence: u64,
    /// `None` if it is unchanged.
    pub update: Option<IngressUpdate>,
    pub services: Vec<RoutedService>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedService {
    pub id: ServiceId,
    pub name: String,
    pub routes: Vec<Route>,
    /// The ready tasks of the live set.
    pub live: Vec<RoutedTask>,
    /// The ready new tasks of a release that is not promoted yet.
    pub preview: Vec<RoutedTask>,
    /// The percentage of requests for `preview`. At zero, those tasks are not even a fallback.
    pub preview_weight: u32,
    /// The ports of earlier revisions, to which tasks refer.
    #[serde(default)]
    pub earlier_ports: Vec<TargetPorts>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedTask {
    pub id: TaskId,
    pub address: Ipv4Addr,
    /// An index into [`RoutedService::earlier_ports`]. `None` if the task listens on the routes' own ports.
    #[serde(default)]
    pub earlier_ports: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyEvent {
    /// New requests follow the command with this sequence number.
    Applied(u64),
    /// The requests since the last such event. Sent every second in which there were any, or a port was closed.
    Traffic {
        routes: Vec<RouteTraffic>,
        /// Only the tasks of the watched services.
        tasks: Vec<TaskResponses>,
        /// Replaces the previous list.
        closed_ports: Vec<ClosedPort>,
    },
    /// The threads that serve requests are running. Sent on connecting, and then every second.
    Heartbeat,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTraffic {
    pub service: String,
    /// The route's host and path.
    pub route: String,
    /// The number of responses of each class, from 1xx to 5xx.
    pub responses: [u64; 5],
    /// The number of responses by the time until their headers. The last bucket has no upper bound.
    pub durations: [u64; DURATION_BUCKETS_MS.len() + 1],
    pub duration_sum_us: u64,
}
