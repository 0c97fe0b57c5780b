//! A client that records which version of a service responds while commands run.
//!
//! It does not wait for a response before its next request, so a request that hangs cannot hide an outage.

use std::collections::BTreeSet;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use shoal_bed::{Bed, Host, Output, Result, wait_for};

use crate::exit_code::{SUCCESS, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(400);
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// The requests after a command that show its result. They reach each replica through each node.
const RESULT_REQUESTS: usize = 12;
/// A crash or a power cut may fail the requests in progress. This many failures in a row are an outage.
const OUTAGE_REQUESTS: usize = 3;

/// The version that responded to a request, or the client's error.
pub(crate) type Version = std::result::Result<String, String>;

/// Returns the ticks of a client that sends one request per `interval`. They end when the channel `stop` closes.
pub(crate) fn ticks(interval: Duration, stop: mpsc::Receiver<()>) -> impl Iterator<Item = usize> {
    (0..).take_while(move |_| stop.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout))
}

#[derive(Default)]
pub(crate) struct Observer {
    /// The requests since the end of the last step, oldest first. Each channel receives one response.
    responses: Mutex<Vec<mpsc::Receiver<Response>>>,
}

struct Response {
    /// The host whose proxy got the request.
    host: usize,
    version: Version,
}

impl Observer {
    /// Runs `steps` while `request` is sent to the running hosts in turn.
    pub(crate) fn watch(
        &self,
        bed: &Bed,
        request: impl Fn(&Host) -> Version + Sync,
        steps: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let respond = &|host: &Host| Response {
            host: host.number(),
            version: request(host),
        };
        thread::scope(|scope| {
            let (_stop_on_drop, stop) = mpsc::channel();
            scope.spawn(move || {
                let hosts = bed.hosts().iter().cycle().filter(|host| host.is_on());
                for (_, host) in ticks(REQUEST_INTERVAL, stop).zip(hosts) {
                    let sender = self.expect_response();
                    scope.spawn(move || sender.send(respond(host)));
                }
            });
            steps()
        })
    }

    /// Reserves the next place in the order of responses.
    fn expect_response(&self) -> mpsc::Sender<Response> {
        let (sender, receiver) = mpsc::channel();
        self.responses.lock().expect("no holder panics").push(receiver);
        sender
    }

    /// Runs a command. Returns it with the responses from the end of the last step to [`RESULT_REQUESTS`] after its exit.
    pub(crate) fn step(&self, name: &str, command: impl FnOnce() -> Result<Output>) -> Result<Step> {
        let sent = || self.responses.lock().expect("no holder panics");
        let output = command()?;
        let count = sent().len() + RESULT_REQUESTS;
        wait_for("the client's next requests", TIMEOUT, || {
            let sent = sent().len();
            (sent >= count).then_some(()).ok_or(format!("{sent} of {count}"))
        })?;
        let pending: Vec<_> = sent().drain(..count).collect();
        let responses = pending
            .iter()
            .map(|response| response.recv().expect("a request ends"))
            .collect();
        let step = Step { output, responses };
        step.print(name);
        Ok(step)
    }
}

/// A command, and the responses that the client received meanwhile.
pub(crate) struct Step {
    pub(crate) output: Output,
    responses: Vec<Response>,
}

impl Step {
    /// Prints the command's output and the errors. A response appears as its version's initial, or `!` if it failed.
    fn print(&self, name: &str) {
        let versions = self.responses.iter().map(|response| response.version.as_deref());
        let initials: String = versions
            .clone()
            .map(|version| &version.unwrap_or("!")[..1])
            .collect();
        let errors: BTreeSet<_> = versions.filter_map(std::result::Result::err).collect();
        println!("== {name}\n{}\n{initials} {errors:?}", self.output.text());
    }

    /// Drops the requests to a host. A client that cannot reach one of a hostname's addresses uses the others.
    pub(crate) fn ignore_host(&mut self, host: &Host) {
        self.responses.retain(|response| response.host != host.number());
    }

    /// Returns the versions that responded after the command's exit, with `None` for a failure.
    pub(crate) fn final_versions(&self) -> BTreeSet<Option<&str>> {
        let last = self.responses.iter().rev().take(RESULT_REQUESTS);
        last.map(|response| response.version.as_deref().ok()).collect()
    }

    #[track_caller]
    pub(crate) fn assert_no_failure(&self) {
        assert!(
            self.responses.iter().all(|response| response.version.is_ok()),
            "a request failed"
        );
    }

    #[track_caller]
    pub(crate) fn assert_no_outage(&self) {
        let serves = |window: &[Response]| window.iter().any(|response| response.version.is_ok());
        assert!(
            self.responses.windows(OUTAGE_REQUESTS).all(serves),
            "the service was down"
        );
    }

    #[track_caller]
    pub(crate) fn assert_converged_to(&self, version: &str) {
        assert_exit(&self.output, SUCCESS, &[]);
        assert_eq!(self.final_versions(), [Some(version)].into());
    }
}
