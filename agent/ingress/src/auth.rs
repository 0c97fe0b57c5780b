//! Basic authentication.
//!
//! Any client can cause a bcrypt check, so the checks run on at most half of the cores, and clients take turns. A
//! password that was accepted once needs no further check, and so never waits behind wrong ones.

use std::sync::{LazyLock, Mutex};

use http::HeaderMap;
use http::header::AUTHORIZATION;
use sha2::{Digest, Sha256};
use shoal_proto::spec::route::{PasswordFileError, parse_passwords};
use tokio::sync::Semaphore;

use crate::client::Client;
use crate::limits::PASSWORD_QUEUE_TIMEOUT;
use crate::lock;
use crate::refusal::Refusal;

static BCRYPT_THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1)))
});

/// A parsed password file.
pub(crate) struct Passwords {
    pub(crate) source: String,
    users: Vec<User>,
}

struct User {
    name: String,
    hash: String,
    /// A fast digest of the last accepted password. Its salt is `hash`, so a comparison's duration reveals nothing.
    accepted: Mutex<Option<[u8; 32]>>,
}

impl Passwords {
    pub(crate) fn parse(source: String) -> Result<Self, PasswordFileError> {
        let user = |(name, hash): (&str, &str)| User {
            name: name.to_owned(),
            hash: hash.to_owned(),
            accepted: Mutex::default(),
        };
        let users = parse_passwords(&source)?.into_iter().map(user).collect();
        Ok(Self { source, users })
    }

    pub(crate) async fn check(&self, headers: &HeaderMap, client: &Client) -> Result<(), Refusal> {
        let (name, password) = credentials(headers).ok_or(Refusal::Unauthenticated)?;
        let user = self.users.iter().find(|user| user.name.as_bytes() == name);
        // An unknown user takes as long as a wrong password.
        let hash = user
            .or(self.users.first())
            .ok_or(Refusal::NoPasswordFile)?
            .hash
            .clone();
        let digest = Some(
            Sha256::new()
                .chain_update(&hash)
                .chain_update(&password)
                .finalize()
                .into(),
        );
        let is_accepted = || user.is_some_and(|user| *lock(&user.accepted) == digest);
        if is_accepted() {
            return Ok(());
        }
        let queue = async { (client.password_turn.lock().await, BCRYPT_THREADS.acquire().await) };
        let (_turn, thread) = tokio::time::timeout(PASSWORD_QUEUE_TIMEOUT, queue)
            .await
            .map_err(|_| Refusal::TooManyRequests)?;
        if is_accepted() {
            return Ok(());
        }
        let verdict = tokio::task::spawn_blocking(move || {
            // The check runs on if the client disconnects, and must keep its permit.
            let _thread = thread;
            bcrypt::verify(password, &hash)
        });
        let (Some(user), Ok(Ok(true))) = (user, verdict.await) else {
            return Err(Refusal::Unauthenticated);
        };
        *lock(&user.accepted) = digest;
        Ok(())
    }
}

/// Returns the user and the password. Tasks may rely on the user's name, so a second header is an error.
fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut lines = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded) = lines.next()?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || lines.next().is_some() {
        return None;
    }
    let decoded = data_encoding::BASE64.decode(encoded.trim().as_bytes()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some((parts.next()?.to_vec(), parts.next()?.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_accepted_password_skips_the_queue() {
        let passwords = Passwords::parse(format!("ops:{}", bcrypt::hash("right", 4).unwrap())).unwrap();
        let client = Client::default();
        let check = async |login: &str| {
            let value = format!("Basic {}", data_encoding::BASE64.encode(login.as_bytes()));
            passwords
                .check(
                    &HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]),
                    &client,
                )
                .await
        };
        assert_eq!(check("ops:right").await, Ok(()));
        assert_eq!(check("other:right").await, Err(Refusal::Unauthenticated));
        let _turn = client.password_turn.lock().await;
        assert_eq!(check("ops:right").await, Ok(()));
        assert_eq!(check("ops:wrong").await, Err(Refusal::TooManyRequests));
    }
}
