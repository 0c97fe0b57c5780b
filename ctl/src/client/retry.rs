//! Retries calls while the cluster has no leader, and prints a notice when a call is slow.

use std::sync::Once;
use std::time::Duration;

use shoal_proto::wire;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::{AGE, Cluster, Control, Freshness, client, explain, may_ask_again};

/// How long a call is retried while there is no leader. Longer than any election.
const RETRY_FOR: Duration = Duration::from_secs(15);
/// How long the first call is retried while the managers report lost quorum. Later calls get the full
/// [`RETRY_FOR`], because the command may already have made changes.
const RETRY_FOR_WITHOUT_QUORUM: Duration = Duration::from_millis(1_500);
/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(200);
/// Duration after which a call is reported as slow.
const SLOW_AFTER: Duration = Duration::from_secs(2);

impl Cluster {
    /// Calls an RPC. While there is no leader or the connection is broken, reconnects and retries.
    pub(super) async fn call_with_retries<Q, A, F>(&mut self, request: Q, method: F) -> anyhow::Result<A>
    where
        Q: Clone,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        if self.freshness == Freshness::Glimpse {
            let answer = method(&mut self.control, request).await;
            return answer
                .map(tonic::Response::into_inner)
                .map_err(|status| explain(&status));
        }
        let is_quiet = self.is_quiet;
        let mut call = Box::pin(self.retry(request, method));
        tokio::select! {
            ended = &mut call => return ended,
            () = sleep(SLOW_AFTER), if !is_quiet => anstream::eprintln!("waiting for the cluster to {}", action(std::any::type_name::<Q>())),
        }
        call.await
    }

    async fn retry<Q, A, F>(&mut self, request: Q, method: F) -> anyhow::Result<A>
    where
        Q: Clone,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        let began = Instant::now();
        loop {
            let status = match method(&mut self.control, request.clone()).await {
                Ok(answer) => {
                    self.has_responded = true;
                    self.hear_of_managers(answer.metadata());
                    self.paused = answer.metadata().contains_key(wire::PAUSED_METADATA);
                    print_age(answer.metadata(), self.freshness);
                    return Ok(answer.into_inner());
                }
                Err(status) => status,
            };
            let is_hopeless = !self.has_responded && status.metadata().contains_key(wire::NO_QUORUM_METADATA);
            let limit = if is_hopeless {
                RETRY_FOR_WITHOUT_QUORUM
            } else {
                RETRY_FOR
            };
            if !may_ask_again(&status) || began.elapsed() >= limit {
                return Err(explain(&status));
            }
            sleep(PAUSE).await;
            if let Ok(reached) = self.target.connect(self.address.as_deref()).await {
                self.control = client(reached.channel.clone());
                self.channel = reached.channel;
                self.address = reached.address;
            }
        }
    }
}

/// Describes a request by its type name: `RemoveVolumeRequest` becomes `remove volume`.
fn action(request: &str) -> String {
    let mut words = String::new();
    let name = request
        .rsplit("::")
        .next()
        .and_then(|name| name.strip_suffix("Request"));
    for letter in name.unwrap_or_default().chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    if words.contains(' ') {
        words
    } else {
        "respond".to_owned()
    }
}

/// Prints the age of a stale response, at most once per process. An age of zero is printed only with
/// `--stale`.
fn print_age(metadata: &MetadataMap, freshness: Freshness) {
    static PRINTED: Once = Once::new();
    let age_ms = metadata
        .get(AGE)
        .and_then(|age| age.to_str().ok()?.parse::<u64>().ok());
    if let Some(age_ms) = age_ms.filter(|age_ms| *age_ms > 0 || freshness == Freshness::Stale) {
        let age_s = age_ms as f64 / 1e3;
        PRINTED.call_once(|| {
            anstream::eprintln!("stale: the manager that answers may have missed the last {age_s:.1} s")
        });
    }
}

#[cfg(test)]
mod tests {
    use super::action;

    #[test]
    fn a_slow_call_is_named_by_its_request() {
        assert_eq!(action("shoal::RemoveVolumeRequest"), "remove volume");
        assert_eq!(action("ListRequest"), "respond");
    }
}
