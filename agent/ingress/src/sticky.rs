//! The cookie that keeps a client on one task (pure).
//!
//! Its value is a hash of the task's id, so every proxy reads it alike, and it reveals no address. For a task of a canary,
//! a hash of the service's id follows. If the task goes, the client moves to another one of the same version. A forged
//! value matches neither hash, and so leads to a task of the live set.

use http::header::COOKIE;
use http::{HeaderMap, HeaderValue};
use sha2::{Digest as _, Sha256};
use shoal_proto::ingress::proxy::RoutedService;

/// The task that serves a client, and its set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Affinity {
    /// The [`token`] of the task's id.
    pub(crate) task: u64,
    pub(crate) is_preview: bool,
}

pub(crate) fn token(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    digest[..8]
        .iter()
        .fold(0, |token, byte| token << 8 | u64::from(*byte))
}

/// The cookie of one service. Its routes share it, so a client's pages and sockets reach the same task.
pub(crate) struct StickyCookie {
    /// The cookie's name and `=`.
    prefix: String,
    preview_suffix: String,
}

impl StickyCookie {
    pub(crate) fn new(service: &RoutedService) -> Self {
        Self {
            prefix: format!("shoal_{:08x}=", token(&service.name) >> 32),
            preview_suffix: format!("-{:016x}", token(&service.id.to_string())),
        }
    }

    pub(crate) fn read(&self, headers: &HeaderMap) -> Option<Affinity> {
        let lines = headers.get_all(COOKIE).into_iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(self.prefix.as_bytes()))?;
        let value = String::from_utf8_lossy(value);
        let preview = value.strip_suffix(&self.preview_suffix);
        Some(Affinity {
            task: u64::from_str_radix(preview.unwrap_or(&value), 16).unwrap_or_default(),
            is_preview: preview.is_some(),
        })
    }

    /// Returns the value of `Set-Cookie`. The cookie grants no access, so another site's page may send it too.
    pub(crate) fn write(&self, affinity: Affinity, is_https: bool) -> HeaderValue {
        let suffix = if affinity.is_preview {
            &*self.preview_suffix
        } else {
            ""
        };
        let flags = if is_https { "; Secure; SameSite=None" } else { "" };
        let cookie = format!(
            "{}{:016x}{suffix}; Path=/; HttpOnly{flags}",
            self.prefix, affinity.task
        );
        HeaderValue::try_from(cookie).expect("the cookie is ASCII")
    }
}
