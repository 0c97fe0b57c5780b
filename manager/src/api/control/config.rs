//! Config handlers. Unlike a secret, a config is returned with its content. The logic shared with secrets is
//! in `content`.

use shoal_core::state::{ObjectKey, State};
use shoal_proto::id::ConfigId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::wire;
use tonic::{Request, Status};

use super::content;
use crate::api::redact::Redactor;
use crate::api::{Api, refs};
use crate::rpc::RpcResult;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListConfigsResponse> {
    let (view, configs, users) = content::list::<ConfigId, _>(api, request).await?;
    Ok(view.respond(wire::ListConfigsResponse {
        configs,
        index: view.index(),
        users,
    }))
}

/// Returns a config with the content of its latest version. The content is left empty if the caller's role
/// may not read it.
pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::ConfigDetail> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let config = refs::content::<ConfigId>(&view.state, &request.r#ref)?;
    let hidden = redactor.hides(&view.state, &ObjectKey::Config(config.id));
    let data = if hidden {
        Vec::new()
    } else {
        current_bytes(&view.state, &config.versions)?
    };
    Ok(view.respond(wire::ConfigDetail {
        config: Some(redactor.content(&view.state, &config)),
        data,
        hidden,
    }))
}

/// Returns the content of the latest version.
fn current_bytes(state: &State, versions: &[ContentVersion]) -> Result<Vec<u8>, Status> {
    let current = versions
        .last()
        .ok_or_else(|| Status::internal("the config has no version"))?;
    let blob = state.blob(&current.digest).filter(|blob| blob.is_complete());
    let blob =
        blob.ok_or_else(|| Status::internal(format!("the bytes of version {} are missing", current.id)))?;
    Ok(blob.bytes.0.to_vec())
}
