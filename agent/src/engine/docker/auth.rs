//! Registry credentials in the format of the Engine's `X-Registry-Auth` header.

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
