//! Secret handlers. They return metadata only: a secret's content is exposed only to tasks. The logic shared
//! with configs is in `content`.

use shoal_proto::id::SecretId;
use shoal_proto::wire;
use tonic::Request;

use super::content;
use crate::api::redact::Redactor;
use crate::api::{Api, refs};
use crate::rpc::RpcResult;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListSecretsResponse> {
    let (view, secrets, users) = content::list::<SecretId, _>(api, request).await?;
    Ok(view.respond(wire::ListSecretsResponse {
        secrets,
        index: view.index(),
        users,
    }))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::Secret> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let secret = refs::content::<SecretId>(&view.state, &request.r#ref)?;
    Ok(view.respond(redactor.content(&view.state, &secret)))
}
