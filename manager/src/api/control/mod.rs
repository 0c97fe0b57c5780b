//! The `shoal.v1.Control` gRPC service: the API that operators use through the CLI.
//!
//! The generated trait is implemented with one delegating line per method, and the handlers are grouped by
//! resource: cluster, node, service, stack, task, network, volume and so on. A handler takes one of three
//! forms:
//!
//! - A read takes a `View` of the state, which is linearizable unless the request allows stale data, and
//!   converts objects to their wire types.
//! - A write validates the request, builds an `WriteContext` from the caller and the request id, and passes a
//!   planning closure to `Api::write`. The closure may run several times, for example after a conflict, and
//!   does not run at all for a retry of a request that was already committed.
//! - A request for data that only the nodes have, such as volumes, images or resource usage, goes to the
//!   agents through the dispatcher.
//!
//! Authorization and forwarding to the leader happen before a request reaches a handler.

mod backup;
mod cluster;
mod cluster_keys;
mod config;
mod content;
mod content_users;
mod diagnosis;
mod door;
mod finding;
mod host_paths;
mod image_send;
mod images;
mod measure;
mod network;
mod node;
mod node_remove;
mod node_role;
mod rebalance;
mod registry;
mod resume;
mod secret;
mod service;
mod simulate;
mod spare;
mod stack;
mod stack_answer;
mod stack_detail;
mod stack_places;
mod stack_pull;
mod taken_ports;
mod task;
mod upgrade;
mod volume;
mod volume_copy;
mod volume_found;
mod volume_move;
mod volume_mover;
mod volume_rows;
mod why;

use std::pin::Pin;

use futures::Stream;
use tonic::{Response, Status};

use super::Api;
pub(crate) use backup::BACKUPS_MAX;
pub(super) use images::prune as prune_images;
pub(crate) use simulate::SIMULATIONS_MAX;
pub(crate) use task::{TaskProgress, ServiceOrTask, progress, row as task_row, service_or_task};
pub(super) use volume_mover::run as move_volumes;

/// Implements the `shoal.v1.Control` gRPC service.
#[derive(Clone)]
pub struct ControlService(pub(crate) Api);

pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
pub(crate) type RpcResult<T> = Result<Response<T>, Status>;
