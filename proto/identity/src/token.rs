//! Join tokens: `SHOAL-1-<digest of the root certificate>-<role>-<secret>`.
//!
//! The joining host verifies the manager's root certificate against the digest before it sends the secret.
//! This module only formats and parses tokens; the managers generate and verify the secrets.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

use data_encoding::{Encoding, Specification};
use zeroize::Zeroizing;

use super::subject::Role;
use shoal_proto::digest::Digest;

/// The length of a token's secret, in bytes.
pub const SECRET_LEN: usize = 20;
const PREFIX: &str = "SHOAL-1";

/// A failure to parse a join token. The error omits the input, which may contain most of a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    /// The input does not have the format of a join token.
    #[error(
        "not a join token: expected SHOAL-1-<digest>-<role>-<secret>, as `shoal cluster join-token` prints it"
    )]
    Format,
    /// The input is a Docker Swarm token.
    #[error("this is a docker swarm token; get a Shoal token with `shoal cluster join-token`")]
    SwarmToken,
    /// The token uses the format of a newer Shoal release.
    #[error("the join token has a newer format than this version supports (1): upgrade this host first")]
    NewerFormat,
    /// The named part of the token is malformed.
    #[error("the join token's {0} is malformed: check that the whole token was copied")]
    MalformedPart(&'static str),
}

/// A join token. Only `reveal` returns its full text; `Debug` omits the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    root: Digest,
    role: Role,
    secret: Zeroizing<[u8; SECRET_LEN]>,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({}, {})", self.root, self.role)
    }
}

impl JoinToken {
    /// Builds a token from its parts.
    pub fn new(root: Digest, role: Role, secret: [u8; SECRET_LEN]) -> Self {
        Self {
            root,
            role,
            secret: Zeroizing::new(secret),
        }
    }

    /// Returns the digest of the expected root certificate.
    pub const fn root(&self) -> Digest {
        self.root
    }

    /// Returns the role that the token grants.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Returns the secret. Compare it only in constant time.
    pub fn secret(&self) -> &[u8; SECRET_LEN] {
        &self.secret
    }

    /// Returns the full token, including the secret. Show it to the operator, or send it only after the root
    /// digest has been verified.
    pub fn reveal(&self) -> Zeroizing<String> {
        let root = base32().encode(self.root.as_bytes());
        let secret = base32().encode(&*self.secret);
        Zeroizing::new(format!("{PREFIX}-{root}-{}-{secret}", self.role))
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let text = text.trim();
        if text.starts_with("SWMTKN-") {
            return Err(InvalidToken::SwarmToken);
        }
        let parts: Vec<&str> = text.split('-').collect();
        let &[name, version, root, role, secret] = parts.as_slice() else {
            return Err(InvalidToken::Format);
        };
        if name != "SHOAL" {
            return Err(InvalidToken::Format);
        }
        if version != "1" {
            return Err(if version.parse::<u32>().is_ok_and(|v| v > 1) {
                InvalidToken::NewerFormat
            } else {
                InvalidToken::Format
            });
        }
        Ok(Self {
            root: Digest::from_bytes(decode(root).ok_or(InvalidToken::MalformedPart("digest"))?),
            role: role.parse().map_err(|_| InvalidToken::MalformedPart("role"))?,
            secret: Zeroizing::new(decode(secret).ok_or(InvalidToken::MalformedPart("secret"))?),
        })
    }
}

fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    base32().decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Returns the token alphabet: lowercase base32 without ambiguous characters or padding.
fn base32() -> &'static Encoding {
    static BASE32: OnceLock<Encoding> = OnceLock::new();
    BASE32.get_or_init(|| {
        let mut spec = Specification::new();
        spec.symbols.push_str("0123456789abcdefghjkmnpqrstvwxyz");
        spec.encoding().expect("32 distinct symbols are an encoding")
    })
}

#[cfg(test)]
mod tests {
    use super::{InvalidToken, JoinToken};
    use crate::Role;
    use shoal_proto::digest::Digest;

    fn token() -> JoinToken {
        JoinToken::new(Digest::of(b"root"), Role::Worker, [7; 20])
    }

    #[test]
    fn token_round_trips() {
        let text = token().reveal();
        assert!(text.starts_with("SHOAL-1-"));
        assert_eq!(text.parse::<JoinToken>().unwrap(), token());
        assert_eq!(format!(" {}\n", *text).parse::<JoinToken>().unwrap(), token());
    }

    #[test]
    fn rejects_a_truncated_token_and_hides_the_secret() {
        let text = token().reveal();
        let error = text[..text.len() - 3].parse::<JoinToken>().unwrap_err();
        assert_eq!(error, InvalidToken::MalformedPart("secret"));
        // The prefix and the root digest take the first 60 characters.
        assert!(!format!("{:?}", token()).contains(&text[60..]));
    }

    #[test]
    fn distinguishes_other_token_formats() {
        assert_eq!(
            "SWMTKN-1-a-b".parse::<JoinToken>().unwrap_err(),
            InvalidToken::SwarmToken
        );
        assert_eq!(
            "SHOAL-2-a-worker-b".parse::<JoinToken>().unwrap_err(),
            InvalidToken::NewerFormat
        );
        assert_eq!("hello".parse::<JoinToken>().unwrap_err(), InvalidToken::Format);
    }
}
