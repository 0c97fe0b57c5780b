//! Tries registry credentials in order, and then none. An expired credential must not block a public image.

use super::{EngineError, EngineResult, RegistryCredentials};

/// Calls `request` with each credential, and then with none, until the registry does not deny it.
///
/// Returns the first denial if every attempt is denied, and any other error at once.
pub async fn with_each_credential<'a, T, F: Future<Output = EngineResult<T>>>(
    credentials: &'a [RegistryCredentials],
    request: impl Fn(Option<&'a RegistryCredentials>) -> F,
) -> EngineResult<T> {
    let mut denial = None;
    for attempt in 0..=credentials.len() {
        match request(credentials.get(attempt)).await {
            Err(error) if is_denial(&error) => denial = denial.or(Some(error)),
            result => return result,
        }
    }
    Err(denial.expect("every attempt was denied, and there is at least one"))
}

fn is_denial(error: &EngineError) -> bool {
    let (EngineError::Rejected(message) | EngineError::NotFound(message)) = error else {
        return false;
    };
    shoal_proto::object::registry::is_denial(message)
}

#[cfg(test)]
mod tests {
    use super::{EngineError, EngineResult, RegistryCredentials, with_each_credential};

    /// Tries the users `own` and `shared` against a registry that accepts only `accepted`, and otherwise returns `error`.
    async fn pull(accepted: &str, error: &str) -> EngineResult<String> {
        let credentials = ["own", "shared"].map(|username| RegistryCredentials {
            host: "registry.example".to_owned(),
            username: username.to_owned(),
            password: "password".to_owned(),
        });
        let request = |credential: Option<&RegistryCredentials>| {
            let user = credential
                .map_or("anonymous", |credential| &credential.username)
                .to_owned();
            let error = EngineError::Rejected(format!("{error} for {user}"));
            std::future::ready(if user == accepted { Ok(user) } else { Err(error) })
        };
        with_each_credential(&credentials, request).await
    }

    #[tokio::test]
    async fn denial_tries_the_next_credential_and_then_none() {
        for user in ["own", "shared", "anonymous"] {
            assert_eq!(pull(user, "403 Forbidden").await.unwrap(), user);
        }
        assert_eq!(
            pull("nobody", "denied").await.unwrap_err().to_string(),
            "denied for own"
        );
    }

    #[tokio::test]
    async fn unreachable_registry_is_tried_once() {
        let error = pull("shared", "connection refused").await.unwrap_err();
        assert_eq!(error.to_string(), "connection refused for own");
    }
}
