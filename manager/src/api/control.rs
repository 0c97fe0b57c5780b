//! The `shoal.v1.Control` gRPC service: the API that operators use through the CLI.
//!
//! `handler` maps each gRPC method to a function in the module of its resource: cluster, node, service,
//! stack, task, network, volume and so on. A handler takes one of three forms:
//!
//! - A read takes a `ReadView` of the state, which is linearizable unless the request allows stale data, and
//!   converts objects to their wire types.
//! - A write validates the request, builds a `WriteContext` from the caller and the request id, and passes a
//!   planning closure to `Api::write`. The closure may run several times, for example after a conflict, and
//!   does not run at all for a retry of a request that was already committed.
//! - A request for data that only the nodes have, such as volumes, images or resource usage, goes to the
//!   agents through the dispatcher, which holds the agents' sessions.
//!
//! Authorization and forwarding to the leader happen before a request reaches a handler.

mod access_log;
mod audit;
mod backup;
mod backup_target;
mod certificate;
mod cluster;
mod config;
mod content;
mod docker;
mod firewall;
mod handler;
mod image;
mod ingress;
mod job;
mod member;
mod network;
mod node;
mod notifier;
mod operator;
mod rebalance;
pub(crate) mod registry;
mod release;
mod secret;
mod service;
mod simulate;
mod stack;
mod standby;
mod task;
mod volume;
mod why;

use super::Api;
pub(crate) use cluster::backup::BACKUPS_MAX;
pub(crate) use simulate::SIMULATIONS_MAX;
pub(crate) use task::{ServiceOrTask, TaskProgress, progress, row as task_row, service_or_task};

/// Implements the `shoal.v1.Control` gRPC service.
#[derive(Clone)]
pub(crate) struct ControlService(pub(crate) Api);
