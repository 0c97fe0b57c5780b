//! Handles `SendImage`: relays an image from the client to one node's Docker Engine.

use futures::StreamExt as _;
use shoal_proto::wire::{self, bulk_down, send_image_up as up};
use tonic::{Request, Response, Status, Streaming};

use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::dispatcher::{Pipe, with_only_tag};
use crate::names::actor_name;
use crate::rpc::RpcResult;

pub(crate) async fn send(api: &Api, request: Request<Streaming<wire::SendImageUp>>) -> RpcResult<wire::Done> {
    let (caller, mut requests) = split_request(request)?;
    let Some(up::Message::Start(start)) = requests.message().await?.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message must specify the image and the target node",
        ));
    };
    let state = api.state();
    let node = refs::node(&state, &start.node)?.id;
    let action = format!("image send --node {} {}", start.node, start.image);
    api.authorize(&state, &caller, &action, |permissions| {
        permissions.check_shipped_image(&start.image)
    })?;
    api.auditor
        .record_access(&caller, &action, &format!("image {}", start.image))
        .await;
    let load = wire::LoadImageOnNode {
        image: start.image.clone(),
        operator: actor_name(&caller.actor()),
        is_referenced: false,
    };
    let pipe = Pipe::open(&api.dispatcher, node, bulk_down::Message::LoadImage(load)).await?;
    let chunks = requests.map(|request| match request?.message {
        Some(up::Message::Piece(bytes)) => Ok(bytes),
        _ => Err(Status::invalid_argument(
            "messages after the first must contain image data",
        )),
    });
    // A deployer's archive must not move the tags of other images.
    let chunks = match caller.restricted() {
        Some(_) => with_only_tag(chunks.boxed(), start.image),
        None => chunks.boxed(),
    };
    pipe.upload(chunks).await?;
    Ok(Response::new(wire::Done {
        index: state.index(),
        warnings: Vec::new(),
    }))
}
