//! Logs in to all hosts, works on them concurrently, and collects their problems into one error.

use futures::StreamExt as _;
use shoal_client::ssh::{self, Prompts};
use shoal_text::words::count_of;

use super::host::{Host, HostArgument};
use super::progress::HostProgress;

/// The number of hosts that are worked on at once. A jump host's sshd drops logins beyond ten by default.
const CONCURRENCY: usize = 8;

/// The problems of one phase, each with its host.
#[derive(Debug, Default)]
pub struct Problems(Vec<String>);

impl FromIterator<String> for Problems {
    fn from_iter<I: IntoIterator<Item = String>>(problems: I) -> Self {
        Self(problems.into_iter().collect())
    }
}

impl Problems {
    /// Returns the value of `result`, or records its error.
    pub fn keep<T>(&mut self, host: &str, result: anyhow::Result<T>) -> Option<T> {
        result
            .map_err(|error| self.0.push(format!("{host}: {error:#}")))
            .ok()
    }

    /// Fails if the checks have found a problem.
    pub fn end_checks(self) -> anyhow::Result<()> {
        let count = count_of(self.0.len() as u64, "problem");
        self.end(&format!("nothing was changed, because the checks found {count}"))
    }

    /// Fails if a step has failed.
    pub fn end_steps(self) -> anyhow::Result<()> {
        self.end("the setup is incomplete; after a fix, the same command continues it")
    }

    fn end(self, heading: &str) -> anyhow::Result<()> {
        anyhow::ensure!(self.0.is_empty(), "{heading}:\n{}", self.0.join("\n"));
        Ok(())
    }
}

/// Runs `action` for all items concurrently, and returns the results in their order.
pub async fn for_all<'i, I, T>(
    items: impl IntoIterator<Item = &'i I>,
    action: impl AsyncFn(&'i I) -> T,
) -> Vec<T>
where
    I: 'i,
{
    futures::stream::iter(items)
        .map(|item| action(item))
        .buffered(CONCURRENCY)
        .collect()
        .await
}

/// Logs in to the hosts and reads their facts. Returns those for which that worked, in their order.
pub async fn survey<'p>(
    arguments: &[HostArgument],
    progress: &'p HostProgress,
    problems: &mut Problems,
) -> Vec<Host<'p>> {
    let results = for_all(arguments, async |argument| {
        progress.step(&argument.destination.to_string(), "checking");
        Host::open(argument, Prompts::Never, progress).await
    });
    let results = results.await;
    progress.clear();
    let mut hosts: Vec<Host<'_>> = Vec::new();
    for (argument, mut result) in arguments.iter().zip(results) {
        // Logins that prompt take turns at the terminal.
        if Prompts::detect() == Prompts::Allowed
            && result.as_ref().is_err_and(anyhow::Error::is::<ssh::PromptNeeded>)
        {
            result = Host::open(argument, Prompts::Allowed, progress).await;
        }
        let result = result.and_then(|host| check_distinct(&host, &hosts).map(|()| host));
        hosts.extend(problems.keep(&argument.destination.to_string(), result));
    }
    hosts
}

fn check_distinct(host: &Host<'_>, others: &[Host<'_>]) -> anyhow::Result<()> {
    let id = &host.facts.machine_id;
    match others
        .iter()
        .find(|other| !id.is_empty() && other.facts.machine_id == *id)
    {
        None => Ok(()),
        Some(twin) => anyhow::bail!(
            "it has the machine id of {}. Name each host once; on a clone, run `rm -f /etc/machine-id \
             /var/lib/dbus/machine-id && systemd-machine-id-setup`",
            twin.label
        ),
    }
}
