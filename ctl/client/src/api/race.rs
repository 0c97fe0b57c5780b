//! Staggered connection attempts, as in Happy Eyeballs. The next address is dialled as soon as an attempt
//! fails or a short delay passes, and the first success wins.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

/// Delay before the next attempt starts, so that a powered-off host does not hold up the others. Earlier
/// attempts keep running, so a slow but live host can still win.
pub(super) const ATTEMPT_DELAY: Duration = Duration::from_millis(100);
/// A longer delay for SSH, where a login takes several round trips and servers limit their rate.
pub(super) const SSH_ATTEMPT_DELAY: Duration = Duration::from_secs(1);
/// A shorter delay for shell completion. Seven managers are all dialled within 200 ms.
pub(super) const FAST_ATTEMPT_DELAY: Duration = Duration::from_millis(30);

/// Dials the addresses in order, and returns the first one to succeed with its result, or else every error.
pub(super) async fn dial_first<T, E, F>(
    addresses: Vec<String>,
    attempt_delay: Duration,
    dial: impl Fn(String) -> F,
) -> Result<(String, T), Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut attempts = JoinSet::new();
    let mut remaining = addresses.into_iter();
    let mut errors = Vec::new();
    loop {
        if let Some(address) = remaining.next() {
            let attempt = dial(address.clone());
            attempts.spawn(async move { Ok((address, attempt.await?)) });
        }
        match timeout(attempt_delay, attempts.join_next()).await {
            Ok(Some(joined)) => {
                match joined.expect("a connection attempt is not cancelled and does not panic") {
                    Ok(outcome) => return Ok(outcome),
                    Err(reason) => errors.push(reason),
                }
            }
            Ok(None) => return Err(errors),
            Err(_elapsed) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::{ATTEMPT_DELAY, dial_first};

    fn addresses(all: &[&str]) -> Vec<String> {
        all.iter().map(|address| (*address).to_owned()).collect()
    }

    /// A fake dialler. `good` connects at once and `slow` after a second. `unresponsive` fails after three
    /// seconds, and any other address at once.
    async fn fake_dial(address: String) -> Result<u32, String> {
        match address.as_str() {
            "unresponsive" => sleep(Duration::from_secs(3)).await,
            "slow" => sleep(Duration::from_secs(1)).await,
            _ => {}
        }
        match address.as_str() {
            "good" | "slow" => Ok(7),
            _ => Err(format!("{address} is unreachable")),
        }
    }

    #[tokio::test]
    async fn unresponsive_managers_add_little_delay() {
        let start = Instant::now();
        let outcome = dial_first(
            addresses(&["unresponsive", "refusing", "unresponsive", "good"]),
            ATTEMPT_DELAY,
            fake_dial,
        )
        .await;
        assert_eq!(outcome, Ok(("good".to_owned(), 7)));
        assert!(
            start.elapsed() < Duration::from_millis(1_000),
            "{:?}",
            start.elapsed()
        );
    }

    #[tokio::test]
    async fn slow_attempt_succeeds_after_the_others_fail() {
        let outcome = dial_first(addresses(&["slow", "refusing"]), ATTEMPT_DELAY, fake_dial).await;
        assert_eq!(outcome, Ok(("slow".to_owned(), 7)));
    }

    #[tokio::test]
    async fn reports_every_error_when_all_attempts_fail() {
        let outcome = dial_first(addresses(&["refusing", "unresponsive"]), ATTEMPT_DELAY, fake_dial).await;
        let reasons = ["refusing is unreachable", "unresponsive is unreachable"];
        assert_eq!(outcome, Err(addresses(&reasons)));
        assert_eq!(
            dial_first(Vec::new(), ATTEMPT_DELAY, fake_dial).await,
            Err(Vec::new())
        );
    }
}
