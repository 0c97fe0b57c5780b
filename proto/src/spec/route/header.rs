//! A route's edits to the headers of requests and responses.

use serde::{Deserialize, Serialize};

use super::{LIST_MAX, RouteError, check_count};

const NAME_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 4_096;

/// The headers that frame a message or control its connection.
const FRAMING: [&str; 11] = [
    "connection",
    "content-encoding",
    "content-length",
    "expect",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// The headers from which a task learns the client's address.
const CLIENT_ADDRESS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// Replaces all lines of one header.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeaderEdit {
    pub name: String,
    /// `None` removes the header.
    pub value: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    Request,
    Response,
}

impl HeaderEdit {
    /// The error never quotes the value, which may be a credential.
    pub fn validate(&self, kind: MessageKind) -> Result<(), RouteError> {
        let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        // CGI reads `_` as `-`.
        let name = self.name.to_ascii_lowercase().replace('_', "-");
        let problem = match &self.value {
            _ if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_token) => {
                "expected a name of at most 128 letters, digits and hyphens, without a colon"
            }
            _ if FRAMING.contains(&&*name) => "it frames the message, so only the proxy and the task set it",
            _ if kind == MessageKind::Request && CLIENT_ADDRESS.contains(&&*name) => {
                "it holds the client's address, so only the proxy sets it"
            }
            None if kind == MessageKind::Request && name == "host" => {
                "a request needs it, so give it a value"
            }
            Some(value) if value.contains(char::is_control) => {
                "its value has a line break or another control character; in YAML, write a long value after >-"
            }
            Some(value) if value.trim().is_empty() => "its value is empty; write null to remove the header",
            Some(value) if value.len() > VALUE_BYTES_MAX => "its value exceeds 4,096 bytes",
            _ => return Ok(()),
        };
        Err(self.error(problem))
    }

    fn error(&self, problem: &'static str) -> RouteError {
        RouteError::Header(self.name.chars().take(NAME_BYTES_MAX).collect(), problem)
    }
}

pub(super) fn validate(edits: &[HeaderEdit], kind: MessageKind) -> Result<(), RouteError> {
    check_count("headers", edits.len(), LIST_MAX)?;
    for (index, edit) in edits.iter().enumerate() {
        edit.validate(kind)?;
        if edits[..index]
            .iter()
            .any(|earlier| earlier.name.eq_ignore_ascii_case(&edit.name))
        {
            return Err(edit.error("it is listed twice; keep one"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_changes_neither_framing_nor_the_client_address() {
        let is_valid = |name: &str, value: Option<&str>| {
            let (name, value) = (name.to_owned(), value.map(str::to_owned));
            HeaderEdit { name, value }.validate(MessageKind::Request).is_ok()
        };
        assert!(is_valid("X-Forwarded-Proto", Some("https")) && is_valid("Cookie", None));
        for name in [
            "Content-Length",
            "transfer_encoding",
            "X_Forwarded_For",
            "X-Real-IP",
            "Host",
            "a b",
            "a:",
            "",
        ] {
            assert!(!is_valid(name, None), "{name}");
        }
        for value in ["a\r\nb: c", "a\n", "\0", " ", &"a".repeat(VALUE_BYTES_MAX + 1)] {
            assert!(!is_valid("X-Test", Some(value)), "{value:?}");
        }
    }
}
