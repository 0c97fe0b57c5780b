//! The Docker API's `/distribution` route, which resolves an image tag to a digest. Also parses the registry
//! credentials in a request's `X-Registry-Auth` header.

use serde_json::json;
use shoal_proto::value::InvalidValue;
use shoal_proto::wire;

use crate::cluster::{Cluster, rpc};
use crate::registry_auth::{REGISTRY_AUTH, RegistryAuth};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};

pub(super) async fn inspect(cluster: &Cluster, request: &ApiRequest, image: &str) -> ApiResult<Response> {
    let lookup = wire::ResolveImageRequest {
        image: image.to_owned(),
        credential: credential(request, image).unwrap_or_default(),
    };
    let resolved = rpc!(cluster, resolve_image, lookup)?;
    if resolved.digest.is_empty() {
        return Err(ApiError::not_found(resolved.warning));
    }
    let platforms = resolved.platforms.iter();
    let platforms = platforms.map(|platform| json!({"architecture": platform.arch, "os": platform.os}));
    Ok(response::json(&json!({
        "Descriptor": {"digest": resolved.digest},
        "Platforms": platforms.collect::<Vec<_>>(),
    })))
}

/// Returns the credentials for the registry of `image`, or a warning if the request has some that are unusable.
pub(super) fn credential(
    request: &ApiRequest,
    image: &str,
) -> Result<Option<wire::RegistryCredential>, InvalidValue> {
    let Some(header) = request
        .headers
        .get(REGISTRY_AUTH)
        .filter(|header| !header.is_empty())
    else {
        return Ok(None);
    };
    let auth = RegistryAuth::parse(header).ok_or_else(|| {
        InvalidValue(
            "X-Registry-Auth is not JSON in base64url, so the credentials were not stored".to_owned(),
        )
    })?;
    if !auth.identity_token.is_empty() || !auth.registry_token.is_empty() {
        return Err(InvalidValue(
            "Shoal does not support identity tokens: log in with a user name and a password".to_owned(),
        ));
    }
    Ok((!auth.username.is_empty()).then(|| wire::RegistryCredential {
        host: shoal_proto::object::registry::registry_of(image).to_owned(),
        username: auth.username,
        password: auth.password,
    }))
}
