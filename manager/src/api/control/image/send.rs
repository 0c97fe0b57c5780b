//! Handles `SendImage`: relays an image from the client to one node's Docker Engine.

use futures::StreamExt as _;
use shoal_proto::wire::{self, bulk_down, send_image_up as up};
use tonic::{Request, Response, Status, Streaming};

use crate::api::dispatcher::Pipe;
use crate::api::write::operator;
use crate::api::{Api, RpcResult, refs};

pub(crate) async fn send(api: &Api, request: Request<Streaming<wire::SendImageUp>>) -> RpcResult<wire::Done> {
    let operator = operator(&request)?;
    let mut requests = request.into_inner();
    let Some(up::Message::Start(start)) = requests.message().await?.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message must specify the image and the target node",
        ));
    };
    let state = api.state();
    let node = refs::node(&state, &start.node)?.id;
    let load = wire::LoadImageOnNode {
        image: start.image,
        operator,
    };
    let pipe = Pipe::open(api, node, bulk_down::Message::LoadImage(load)).await?;
    let chunks = requests.map(|request| match request?.message {
        Some(up::Message::Piece(bytes)) => Ok(bytes),
        _ => Err(Status::invalid_argument(
            "messages after the first must contain image data",
        )),
    });
    pipe.upload(chunks.boxed()).await?;
    Ok(Response::new(wire::Done {
        index: state.index(),
        warnings: Vec::new(),
    }))
}
