//! Reads this workstation's registry credentials from the docker CLI's configuration.
//!
//! The sources are tried in the docker CLI's order: `DOCKER_AUTH_CONFIG`, the registry's entry in `credHelpers` or else
//! `credsStore`, and then `auths` in `config.json`.
//!
//! The `docker_credential` crate does not fit: it prefers `auths` to `credsStore`, has no fallback from a helper to
//! the file, and fails if a helper exits without reading its input.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, bail};
use serde::Deserialize;
use shoal_proto::object::registry::{IDENTITY_TOKEN_USER, registry_of};

use crate::api::RegistryCredential;
use crate::notice;

/// The key of Docker Hub in the configuration and in credential helpers.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The output of a credential helper that has no entry for a registry.
const HELPER_NOT_FOUND: &str = "credentials not found in native keychain";

/// A user name and a password. An identity token is the password of [`IDENTITY_TOKEN_USER`].
type Login = (String, String);

/// The registry settings of `config.json`. Each may be absent, `null` or empty.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DockerConfig {
    auths: Option<BTreeMap<String, AuthEntry>>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, String>>,
}

/// One entry of `auths` in `config.json`.
#[derive(Deserialize)]
struct AuthEntry {
    /// `user:password` in base64.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

/// The user has not logged in to a registry.
#[derive(Debug, thiserror::Error)]
#[error("no credentials for {host} in {path}: run `docker login {host}` or `shoal registry login {host}`")]
struct NoCredentials {
    host: String,
    path: PathBuf,
}

/// Like [`for_image`], for an image that may be public. Warns of every failure except a missing login.
pub fn optional_for_image(image: &str) -> Option<RegistryCredential> {
    match for_image(image) {
        Err(error) if !error.is::<NoCredentials>() => {
            notice::send(&format!("warning: {error:#}"));
            None
        }
        found => found.ok(),
    }
}

/// Returns the credentials for the registry of an image.
///
/// Fails when there are none, the configuration is invalid, or the credential helper fails.
pub fn for_image(image: &str) -> anyhow::Result<RegistryCredential> {
    let host = registry_of(image);
    let from_env = std::env::var("DOCKER_AUTH_CONFIG").unwrap_or_default();
    let from_env = parse(&from_env).context("DOCKER_AUTH_CONFIG is invalid")?;
    let (username, password) = match from_env.stored_login(host)? {
        Some(login) => login,
        None => login_from_file(host)?,
    };
    Ok(RegistryCredential {
        host: host.to_owned(),
        username,
        password,
    })
}

/// Finds the login through `config.json` and the credential helpers that it names.
fn login_from_file(host: &str) -> anyhow::Result<Login> {
    let path = config_file()?;
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let config = parse(&text).with_context(|| format!("cannot parse {}", path.display()))?;
    let login = config.login(host, run_helper)?;
    let host = host.to_owned();
    Ok(login.ok_or(NoCredentials { host, path })?)
}

fn config_file() -> anyhow::Result<PathBuf> {
    let env_path = |name: &str| {
        std::env::var_os(name)
            .filter(|v| !v.is_empty())
            .map(PathBuf::from)
    };
    let dir = env_path("DOCKER_CONFIG").or_else(|| {
        env_path("HOME")
            .or_else(|| env_path("USERPROFILE"))
            .map(|h| h.join(".docker"))
    });
    Ok(dir
        .ok_or_else(|| anyhow!("no home directory is set: set DOCKER_CONFIG"))?
        .join("config.json"))
}

fn parse(text: &str) -> serde_json::Result<DockerConfig> {
    if text.trim().is_empty() {
        return Ok(DockerConfig::default());
    }
    serde_json::from_str(text)
}

impl DockerConfig {
    /// Finds the login for a registry. `helper` queries the named credential helper for a key.
    fn login(
        &self,
        host: &str,
        helper: impl Fn(&str, &str) -> anyhow::Result<Option<Login>>,
    ) -> anyhow::Result<Option<Login>> {
        let key = key_of(host);
        let registry_helper = self.cred_helpers.as_ref().and_then(|helpers| helpers.get(key));
        let Some(name) = non_empty(registry_helper.or(self.creds_store.as_ref())) else {
            return self.stored_login(host);
        };
        let mut result = helper(name, key);
        // A login such as `docker login https://r.example` may be stored under that spelling.
        if let (Ok(None), Some((spelling, _))) = (&result, self.entry(host))
            && spelling != key
        {
            result = helper(name, spelling);
        }
        match result {
            Ok(Some(login)) => Ok(Some(login)),
            // If the helper fails or has no entry, use `auths`. If that has none either, return the result of
            // the helper.
            missing => self.stored_login(host)?.map_or(missing, |login| Ok(Some(login))),
        }
    }

    /// Returns the registry's entry in `auths`. Keys may have a scheme and a path.
    fn entry(&self, host: &str) -> Option<(&String, &AuthEntry)> {
        let auths = self.auths.as_ref()?;
        let is_for_host = |key: &str| {
            let address = key.split_once("://").map_or(key, |(_, address)| address);
            let name = address.split_once('/').map_or(address, |(name, _)| name);
            name == host || (host == "docker.io" && name == "index.docker.io")
        };
        let exact = auths.get_key_value(key_of(host));
        exact.or_else(|| auths.iter().find(|(key, _)| is_for_host(key)))
    }

    /// Returns the login stored in `auths`, without running a credential helper.
    fn stored_login(&self, host: &str) -> anyhow::Result<Option<Login>> {
        let Some((_, entry)) = self.entry(host) else {
            return Ok(None);
        };
        if let Some(token) = non_empty(entry.identitytoken.as_ref()) {
            return Ok(non_empty_login(IDENTITY_TOKEN_USER, token));
        }
        if let Some(auth) = non_empty(entry.auth.as_ref()) {
            return decode(auth).with_context(|| format!("the stored credentials for {host} are invalid"));
        }
        match (&entry.username, &entry.password) {
            (Some(username), Some(password)) => Ok(non_empty_login(username, password)),
            _ => Ok(None),
        }
    }
}

/// Returns the key under which the docker CLI stores the credentials for `host`.
fn key_of(host: &str) -> &str {
    if host == "docker.io" { DOCKER_HUB_KEY } else { host }
}

fn non_empty(text: Option<&String>) -> Option<&str> {
    text.map(String::as_str).filter(|text| !text.is_empty())
}

/// Drops a login with an empty part, which the managers would reject.
fn non_empty_login(username: &str, password: &str) -> Option<Login> {
    (!username.is_empty() && !password.is_empty()).then(|| (username.to_owned(), password.to_owned()))
}

/// Decodes an `auth` field.
fn decode(auth: &str) -> anyhow::Result<Option<Login>> {
    // `base64` wraps long output, and the docker CLI ignores the line breaks.
    let auth = auth.replace(['\r', '\n'], "");
    let bytes = data_encoding::BASE64
        .decode(auth.as_bytes())
        .context("not base64")?;
    let text = String::from_utf8(bytes).context("not UTF-8")?;
    let (username, password) = text.split_once(':').context("expected user:password")?;
    Ok(non_empty_login(username, password.trim_end_matches('\0')))
}

/// Runs `docker-credential-NAME get`, which reads the key from standard input.
fn run_helper(name: &str, key: &str) -> anyhow::Result<Option<Login>> {
    let program = format!("docker-credential-{name}");
    let mut child = Command::new(&program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A helper may exit without reading its input, so ignore write errors and rely on its exit status.
        let _ = stdin.write_all(key.as_bytes());
    }
    let output = child
        .wait_with_output()
        .with_context(|| format!("cannot read the output of {program}"))?;
    if !output.status.success() {
        // Helpers print their errors to standard output.
        let message = String::from_utf8_lossy(&output.stdout);
        if message.trim() == HELPER_NOT_FOUND {
            return Ok(None);
        }
        bail!(
            "{program} failed for {key} ({}): {}",
            output.status,
            message.trim()
        );
    }
    let response: HelperResponse =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{program} returned invalid JSON"))?;
    Ok(non_empty_login(&response.username, &response.secret))
}

#[cfg(test)]
mod tests {
    use super::parse;

    /// Returns `user:password`. The mock helper `empty` has no entries; the others return their name and the key.
    fn login(config: &str, host: &str) -> Option<String> {
        let helper = |name: &str, key: &str| match name {
            "broken" => anyhow::bail!("the helper failed"),
            "empty" => Ok(None),
            _ => Ok(Some((name.to_owned(), key.to_owned()))),
        };
        let result = parse(config).unwrap().login(host, helper).unwrap();
        result.map(|(username, password)| format!("{username}:{password}"))
    }

    #[test]
    fn keys_may_have_a_scheme_and_a_path() {
        // The `auth` value is `ci:hunter2` in base64.
        let config = |key| format!(r#"{{"auths": {{"{key}": {{"auth": "Y2k6aHVudGVyMg=="}}}}}}"#);
        for key in [
            "r.example",
            "https://r.example/",
            "http://r.example/v2/",
            "r.example/v1",
        ] {
            assert_eq!(login(&config(key), "r.example").unwrap(), "ci:hunter2", "{key}");
            assert_eq!(login(&config(key), "r.example:5000"), None, "{key}");
        }
        for key in ["https://index.docker.io/v1/", "index.docker.io", "docker.io"] {
            assert_eq!(login(&config(key), "docker.io").unwrap(), "ci:hunter2", "{key}");
        }
    }

    #[test]
    fn entries_may_hold_fields_or_an_identity_token() {
        // In base64, `Y2k6` is `ci:`, and `Y2k6aHVudGVyMg==` is `ci:hunter2`.
        for (entry, expected) in [
            (
                r#"{"auth": "", "username": "ci", "password": "pw"}"#,
                Some("ci:pw"),
            ),
            (
                r#"{"auth": "Y2k6aHVu\ndGVyMg==", "identitytoken": ""}"#,
                Some("ci:hunter2"),
            ),
            (
                r#"{"auth": "Y2k6", "identitytoken": "made-up"}"#,
                Some("<token>:made-up"),
            ),
            (r#"{"auth": "Y2k6"}"#, None),
            ("{}", None),
        ] {
            let config = format!(r#"{{"auths": {{"r.example": {entry}}}}}"#);
            assert_eq!(login(&config, "r.example").as_deref(), expected, "{entry}");
        }
    }

    #[test]
    fn helpers_take_precedence_and_the_file_is_the_fallback() {
        let auths = r#""auths": {"r.example": {"username": "file", "password": "pw"}}"#;
        for (settings, expected) in [
            (r#""credsStore": "store""#, "store:r.example"),
            (
                r#""credsStore": "store", "credHelpers": {"r.example": "helper"}"#,
                "helper:r.example",
            ),
            (
                r#""credsStore": "store", "credHelpers": {"r.example": ""}"#,
                "file:pw",
            ),
            (r#""credsStore": "empty""#, "file:pw"),
            (r#""credsStore": "broken""#, "file:pw"),
            (r#""credsStore": "", "credHelpers": null"#, "file:pw"),
        ] {
            let config = format!("{{{auths}, {settings}}}");
            assert_eq!(login(&config, "r.example").unwrap(), expected, "{settings}");
        }
    }

    #[test]
    fn uses_the_credential_store_without_an_auths_entry() {
        let result = login(r#"{"credsStore": "store"}"#, "docker.io");
        assert_eq!(result.unwrap(), "store:https://index.docker.io/v1/");
    }

    #[test]
    fn empty_config_has_no_credentials() {
        for config in ["", "{}", r#"{"auths": null}"#, r#"{"credsStore": "empty"}"#] {
            assert_eq!(login(config, "r.example"), None, "{config}");
        }
    }
}
