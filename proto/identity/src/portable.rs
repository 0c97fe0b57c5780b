//! An operator's credentials and manager addresses as one line of text, for a CI system's secret store.

use std::str::FromStr;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::certificate::{Certificate, TrustedRoots};
use super::credentials::{Credentials, LiveCredentials};
use super::key::PrivateKey;

const PREFIX: &str = "SHOALCRED-1-";

/// Everything that a client needs to connect to a cluster.
#[derive(Debug, Clone)]
pub struct PortableCredential {
    /// The certificate, its key and the trusted roots.
    pub credentials: LiveCredentials,
    /// The `host:port` of the managers.
    pub managers: Vec<String>,
}

/// A failure to parse a credential. The error omits the input, which contains a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCredential {
    /// The input is a join token.
    #[error(
        "this is a token for `shoal context create`; print a credential with `shoal operator token NAME --credential`"
    )]
    Token,
    /// The input does not start like a credential.
    #[error("expected {PREFIX}…, as `shoal operator add NAME --credential` prints it")]
    Format,
    /// The content cannot be decoded.
    #[error("the credential is damaged: check that all of it was copied")]
    Damaged,
}

/// The encoded form. The first three fields are PEM.
#[derive(Serialize, Deserialize, Zeroize)]
struct Parts {
    roots: String,
    certificate: String,
    key: String,
    managers: Vec<String>,
}

impl PortableCredential {
    /// Returns the text form, which contains the private key.
    pub fn reveal(&self) -> Zeroizing<String> {
        let credentials = self.credentials.load();
        let parts = Zeroizing::new(Parts {
            roots: credentials.roots().to_pem(),
            certificate: credentials.certificate().to_pem(),
            key: credentials.key().to_pem().to_string(),
            managers: self.managers.clone(),
        });
        let json = Zeroizing::new(serde_json::to_vec(&*parts).expect("strings are valid JSON"));
        Zeroizing::new(PREFIX.to_owned() + &BASE64URL_NOPAD.encode(&json))
    }

    fn decode(encoded: &str) -> Option<Self> {
        let json = Zeroizing::new(BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?);
        let parts: Zeroizing<Parts> = Zeroizing::new(serde_json::from_slice(&json).ok()?);
        let credentials = Credentials::new(
            TrustedRoots::from_pem(&parts.roots).ok()??,
            Certificate::from_pem(&parts.certificate).ok()?,
            PrivateKey::from_pem(&parts.key).ok()?,
        );
        Some(Self {
            credentials: LiveCredentials::new(credentials.ok()?),
            managers: parts.managers.clone(),
        })
    }
}

impl FromStr for PortableCredential {
    type Err = InvalidCredential;

    /// Ignores whitespace, which secret stores and terminals may add.
    fn from_str(text: &str) -> Result<Self, InvalidCredential> {
        let text = Zeroizing::new(text.split_whitespace().collect::<String>());
        match text.strip_prefix(PREFIX) {
            Some(encoded) => Self::decode(encoded).ok_or(InvalidCredential::Damaged),
            None if text.starts_with("SHOAL-") => Err(InvalidCredential::Token),
            None => Err(InvalidCredential::Format),
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::OperatorId;
    use shoal_proto::time::Timestamp;

    use super::{InvalidCredential, PortableCredential};
    use crate::testing::TestCa;
    use crate::{LiveCredentials, Subject};

    #[test]
    fn parsing_accepts_line_breaks_and_rejects_truncation() {
        let subject = Subject::NamedOperator(OperatorId::new(Timestamp::from_ms(1), 1));
        let credential = PortableCredential {
            credentials: LiveCredentials::new(TestCa::new(1).issue(subject)),
            managers: vec!["h1:4600".to_owned()],
        };
        let text = credential.reveal();
        let wrapped = format!("{}\r\n{}\n", &text[..76], &text[76..]);
        let parsed: PortableCredential = wrapped.parse().unwrap();
        assert_eq!(parsed.credentials.load().identity().subject, subject);
        assert_eq!(parsed.managers, credential.managers);
        for (text, expected) in [
            (&text[..text.len() - 4], InvalidCredential::Damaged),
            ("SHOAL-1-x-operator-y", InvalidCredential::Token),
            ("hunter2", InvalidCredential::Format),
        ] {
            assert_eq!(text.parse::<PortableCredential>().unwrap_err(), expected);
        }
    }
}
