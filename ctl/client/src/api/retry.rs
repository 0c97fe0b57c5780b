//! Retries calls while the cluster has no leader, and prints a notice when a call is slow.

use std::sync::Once;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join;
use shoal_proto::wire;
use shoal_text::values::format_duration;
use shoal_text::words::split_words;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::conflict::WriteConflict;
use super::{AGE_METADATA, ClusterClient, ConnectMode, Control, Freshness, is_retryable, status_to_error};
use crate::notice;
use crate::ssh::PromptTurn;

/// How long a call is retried while there is no leader. Longer than any election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the first call is retried while the managers report lost quorum. Later calls get the full
/// [`RETRY_TIMEOUT`], because the command may already have made changes.
const NO_QUORUM_RETRY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Duration after which a call is reported as slow.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(2);

impl ClusterClient {
    /// Runs two independent reads in one round trip. An error of `first` takes precedence.
    ///
    /// Only one call at a time may reconnect, because that can prompt for a password. `second` therefore gets one attempt
    /// beside `first`, and is repeated with retries afterwards if that fails.
    pub async fn read_both<A, B>(
        &mut self,
        first: impl AsyncFnOnce(&mut Self) -> anyhow::Result<A>,
        second: impl AsyncFn(&mut Self) -> anyhow::Result<B>,
    ) -> anyhow::Result<(A, B)> {
        let mut other = self.single_attempt(self.freshness);
        let attempt = Box::pin(second(&mut other)).map(anyhow::Ok);
        let (value, attempt) = try_join(Box::pin(first(self)), attempt).await?;
        let Ok(other_value) = attempt else {
            return Ok((value, Box::pin(second(self)).await?));
        };
        self.has_current_level |= other.has_current_level;
        if self.manager_names.is_empty() {
            self.manager_names = other.manager_names;
        }
        Ok((value, other_value))
    }

    /// Calls an RPC. While there is no leader or the connection is broken, reconnects and retries. If that fails
    /// and `is_write` holds for the request, the error states whether the change may still be applied.
    pub(super) async fn call_with_retries<Q, A, F>(
        &mut self,
        request: Q,
        is_write: fn(&Q) -> bool,
        method: F,
    ) -> anyhow::Result<A>
    where
        Q: Clone,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        if self.freshness == Freshness::BestEffort {
            let response = method(&mut self.control, request).await;
            return Ok(response.map_err(status_to_error)?.into_inner());
        }
        if self.is_single_attempt {
            let response = method(&mut self.control, request)
                .await
                .map_err(status_to_error)?;
            // A manager that is cut off may have an outdated list.
            if !self.freshness.is_stale() {
                self.update_managers(response.metadata());
            }
            return Ok(response.into_inner());
        }
        let is_quiet = self.is_quiet;
        let mut call = Box::pin(self.retry(request, is_write, method));
        tokio::select! {
            result = &mut call => return result,
            () = sleep(SLOW_CALL_THRESHOLD), if !is_quiet => {}
        }
        // A call that waits for a password is not slow, and the notice would follow the prompt on its line.
        if !PromptTurn::is_taken() {
            let action = describe_request(std::any::type_name::<Q>());
            notice::send(&format!("waiting for the cluster to {action}"));
        }
        call.await
    }

    /// The retry loop. Reconnects between attempts, and processes the metadata of the successful response.
    async fn retry<Q, A, F>(&mut self, request: Q, is_write: fn(&Q) -> bool, method: F) -> anyhow::Result<A>
    where
        Q: Clone,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        let start = Instant::now();
        let mut may_be_applied = false;
        let mut reconnect_error: Option<String> = None;
        loop {
            let status = match method(&mut self.control, request.clone()).await {
                Ok(response) => {
                    self.has_responded = true;
                    self.update_managers(response.metadata());
                    self.paused = response.metadata().contains_key(wire::PAUSED_METADATA);
                    report_age(response.metadata(), self.freshness);
                    return Ok(response.into_inner());
                }
                Err(status) => status,
            };
            let fail_fast = !self.has_responded && status.metadata().contains_key(wire::NO_QUORUM_METADATA);
            let retry_timeout = if fail_fast {
                NO_QUORUM_RETRY_TIMEOUT
            } else {
                RETRY_TIMEOUT
            };
            if status.code() == Code::Unimplemented && status.message().is_empty() {
                return Err(self.not_serving_error(status).await);
            }
            if let Some(conflict) = WriteConflict::from_status(&status, may_be_applied) {
                return Err(conflict.into());
            }
            if !is_retryable(&status) {
                return Err(status_to_error(status));
            }
            // A later attempt that is rejected does not undo an earlier one that reached the leader's log.
            let is_connection_lost = std::error::Error::source(&status).is_some();
            may_be_applied |=
                is_connection_lost || status.metadata().contains_key(wire::OUTCOME_UNKNOWN_METADATA);
            if start.elapsed() >= retry_timeout {
                let error = match is_connection_lost {
                    true => {
                        self.connection_lost_error(reconnect_error.as_deref().unwrap_or(status.message()))
                    }
                    false => status_to_error(status),
                };
                return Err(match may_be_applied && is_write(&request) {
                    true => error.context("the change is not confirmed, but may still be applied"),
                    false => error,
                });
            }
            sleep(RETRY_DELAY).await;
            let connected = self.reconnect(ConnectMode::Full).await;
            reconnect_error = connected.err().map(|error| error.to_string());
        }
    }
}

/// Describes a request by its type name: `RemoveVolumeRequest` becomes `remove volume`. A name that has no
/// object, such as `ListRequest`, becomes `respond`.
fn describe_request(request: &str) -> String {
    let name = request.rsplit("::").next().unwrap_or_default();
    let description = split_words(name.strip_suffix("Request").unwrap_or_default()).to_lowercase();
    if description.contains(' ') {
        description
    } else {
        "respond".to_owned()
    }
}

/// Reports the age of a stale response, at most once per process. An age of zero is reported only with
/// `--stale`.
fn report_age(metadata: &MetadataMap, freshness: Freshness) {
    static REPORTED: Once = Once::new();
    let age_ms = metadata
        .get(AGE_METADATA)
        .and_then(|age| age.to_str().ok()?.parse::<u64>().ok());
    if let Some(age_ms) = age_ms.filter(|age_ms| *age_ms > 0 || freshness == Freshness::Stale) {
        let age = match age_ms {
            0..60_000 => format!("{:.1} s", age_ms as f64 / 1e3),
            _ => format_duration(age_ms.div_ceil(1_000).saturating_mul(1_000)),
        };
        REPORTED.call_once(|| notice::send(&format!("stale: the response may be up to {age} out of date")));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::api::ConnectTarget;
    use crate::exit::{self, Exit};

    fn unavailable(metadata_key: &'static str) -> Status {
        let mut status = Status::unavailable("no quorum");
        status.metadata_mut().insert(metadata_key, 1.into());
        status
    }

    fn lost_connection() -> Status {
        Status::from_error(std::io::Error::other("connection reset").into())
    }

    fn deploy(dry_run: bool) -> wire::DeployStackRequest {
        wire::DeployStackRequest {
            request_id: crate::clock::request_id(),
            dry_run,
            ..Default::default()
        }
    }

    /// Returns the error of a call whose first attempt fails with `first`, and the others for lack of quorum.
    async fn error_after(request: impl Clone + prost::Name, first: Status) -> String {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("manager.sock");
        let _listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let client = ClusterClient::connect(ConnectTarget::Socket(socket), Freshness::Linearizable).await;
        let next = Cell::new(first);
        let fail = async |_: &mut Control, _| {
            Err::<tonic::Response<()>, _>(next.replace(unavailable(wire::NO_QUORUM_METADATA)))
        };
        let error = client.unwrap().call(request, fail).await.unwrap_err();
        assert_eq!(exit::from_error(&error), Exit::NoManager);
        format!("{error:#}")
    }

    #[tokio::test]
    async fn reports_an_unknown_outcome_of_an_earlier_attempt() {
        for first in [unavailable(wire::OUTCOME_UNKNOWN_METADATA), lost_connection()] {
            assert_eq!(
                error_after(deploy(false), first).await,
                "the change is not confirmed, but may still be applied: no quorum"
            );
        }
    }

    #[tokio::test]
    async fn rejected_writes_dry_runs_and_reads_have_a_known_outcome() {
        let errors = tokio::join!(
            error_after(deploy(false), unavailable(wire::NO_QUORUM_METADATA)),
            error_after(deploy(true), lost_connection()),
            error_after(wire::ListRequest::default(), lost_connection()),
        );
        assert_eq!(<[String; 3]>::from(errors), ["no quorum"; 3]);
    }

    #[test]
    fn describes_a_call_by_its_request_type() {
        assert_eq!(describe_request("shoal::RemoveVolumeRequest"), "remove volume");
        assert_eq!(describe_request("ListRequest"), "respond");
    }
}
