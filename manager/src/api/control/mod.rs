//! `shoal.v1.Control`: what operators ask. The door has one line per method; each thing's handlers are in its own file.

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
pub(crate) use task::{Progress, Runs, progress, row as task_row, service_or_task};
pub(super) use volume_mover::run as move_volumes;

/// Serves operators.
#[derive(Clone)]
pub struct ControlService(pub(crate) Api);

pub(crate) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
pub(crate) type Answer<T> = Result<Response<T>, Status>;
