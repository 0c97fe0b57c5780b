//! Registry credentials in the format of the Engine's `X-Registry-Auth` header.

use bollard::BollardRequest;
use bollard::auth::DockerCredentials;
use shoal_proto::object::registry::IDENTITY_TOKEN_USER;

use crate::engine::RegistryCredentials;

pub(super) fn to_engine(credentials: &RegistryCredentials) -> DockerCredentials {
    let mut auth = DockerCredentials {
        serveraddress: Some(credentials.host.clone()),
        ..DockerCredentials::default()
    };
    if credentials.username == IDENTITY_TOKEN_USER {
        auth.identitytoken = Some(credentials.password.clone());
    } else {
        auth.username = Some(credentials.username.clone());
        auth.password = Some(credentials.password.clone());
    }
    auth
}

/// Converts the header to base64url. bollard writes standard base64, and the Engine silently ignores a header
/// that contains `+` or `/`.
pub(super) fn use_base64url(mut request: BollardRequest) -> BollardRequest {
    if let Some(header) = request.headers_mut().get_mut("X-Registry-Auth")
        && let Ok(standard) = header.to_str()
        && let Ok(url_safe) = standard.replace('+', "-").replace('/', "_").parse()
    {
        *header = url_safe;
    }
    request
}
