//! Checks for `cluster status` whether the tasks could be rescheduled after the loss of any single node. The
//! simulation runs on a blocking thread.

use std::sync::Arc;

use shoal_core::simulate::fragile::add_lone_images;
use shoal_core::simulate::spare::{SpareCapacity, check_spare_capacity};
use shoal_proto::wire;
use tonic::Status;

use crate::api::Api;
use crate::api::read::ReadView;
use crate::rpc::error;

const FRAGILE_SERVICES_MAX: usize = 100;

pub(super) async fn check(api: &Api, view: &ReadView, stale: bool) -> Result<wire::Spare, Status> {
    let (state, now) = (Arc::clone(&view.state), api.store.leader.now());
    let result = tokio::task::spawn_blocking(move || check_spare_capacity(&state, now)).await;
    let mut result = result.map_err(error::internal)?;
    // A former leader's record is out of date.
    if !stale {
        let without_spare = api.dispatcher.image_copies.without_spare.borrow();
        add_lone_images(&view.state, &without_spare, &mut result.fragile);
    }
    Ok(to_wire(view, result))
}

fn to_wire(view: &ReadView, result: SpareCapacity) -> wire::Spare {
    let fragile = result
        .fragile
        .into_iter()
        .take(FRAGILE_SERVICES_MAX)
        .map(|entry| wire::FragileService {
            service_name: entry.service_name,
            hostname: entry.node_name,
            reason: entry.reason,
        });
    let mut message = wire::Spare {
        fragile: fragile.collect(),
        nodes: result.nodes as u64,
        checked: result.checked as u64,
        ..wire::Spare::default()
    };
    if let Some(loss) = result.loss {
        let service = view.state.service(loss.service);
        message.service_name = service.map(|service| service.name.clone()).unwrap_or_default();
        message.service_id = loss.service.to_string();
        message.node_id = loss.node.to_string();
        message.hostname = loss.node_name;
        message.task_name = loss.task_name;
        message.reason = loss.reason;
        message.bound = loss.is_pinned;
    }
    message
}
