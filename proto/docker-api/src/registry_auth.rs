//! The `X-Registry-Auth` header, which holds registry credentials as JSON in base64url.

use data_encoding::BASE64URL_NOPAD;
use http::HeaderValue;

use crate::json::{self, json_objects};

/// The header's name. No other header of a client reaches the manager.
pub(crate) const REGISTRY_AUTH: &str = "x-registry-auth";

json_objects! {
    struct RegistryAuth {
        "username" username: String,
        "password" password: String,
        "identitytoken" identity_token: String,
        "registrytoken" registry_token: String,
    }
}

impl RegistryAuth {
    pub(crate) fn parse(header: &HeaderValue) -> Option<Self> {
        let encoded = header.to_str().ok()?.trim_end_matches('=');
        let decoded = BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?;
        Some(json::parse(&decoded).ok()?.0)
    }
}

/// Returns the header with only its credentials. Without credentials, dockerode sends a whole service spec in it.
pub(crate) fn compact(header: &HeaderValue) -> HeaderValue {
    let encode = |auth: RegistryAuth| {
        HeaderValue::try_from(BASE64URL_NOPAD.encode(&serde_json::to_vec(&auth).ok()?)).ok()
    };
    RegistryAuth::parse(header)
        .and_then(encode)
        .unwrap_or_else(|| header.clone())
}

#[cfg(test)]
mod tests {
    use super::{BASE64URL_NOPAD, HeaderValue, compact};

    #[test]
    fn compact_header_has_only_the_credentials() {
        let header = |json: &str| HeaderValue::try_from(BASE64URL_NOPAD.encode(json.as_bytes())).unwrap();
        assert_eq!(
            compact(&header(
                r#"{"Username": "ann", "password": "1", "TaskTemplate": {"Runtime": "container"}}"#
            )),
            header(r#"{"username":"ann","password":"1"}"#)
        );
    }
}
