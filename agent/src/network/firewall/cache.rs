//! Skips a firewall pass if its inputs are unchanged. A pass starts seven or more programs, which is most of an
//! idle agent's CPU time.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{AllowRules, FirewallStatus, exec};
use crate::network::model::Bridging;
use crate::network::model::addressing::IpFamily;

/// Longest time without a pass. A pass also depends on the installed programs and on firewalld's files.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The desired rules and the kernel's state at the start of a pass.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PassInputs {
    allow_rules: AllowRules,
    bridging: Bridging,
    nft_generation: u32,
}

impl PassInputs {
    /// Returns `None` if the pass must always run: it is a cleanup, or a change to the host's rules could go
    /// unnoticed. Legacy iptables has no generation number.
    pub(crate) fn new(
        allow_rules: Option<&AllowRules>,
        bridging: Bridging,
        nft_generation: Option<u32>,
    ) -> Option<Self> {
        let has_legacy_rules = |family| exec::has_legacy_table(family, "filter");
        if IpFamily::ALL.into_iter().any(has_legacy_rules) {
            return None;
        }
        Some(Self {
            allow_rules: allow_rules?.clone(),
            bridging,
            nft_generation: nft_generation?,
        })
    }
}

/// The inputs, result and time of the last pass, if it found no problem.
#[derive(Debug, Default)]
pub(crate) struct PassCache(Mutex<Option<(PassInputs, FirewallStatus, Instant)>>);

impl PassCache {
    /// Returns the cached status if it is still valid, and runs `pass` otherwise.
    pub(crate) async fn get_or_run(
        &self,
        inputs: Option<PassInputs>,
        pass: impl Future<Output = FirewallStatus>,
    ) -> FirewallStatus {
        let mut last = self.0.lock().await;
        if let Some((last_inputs, status, finished)) = &*last
            && inputs.as_ref() == Some(last_inputs)
            && finished.elapsed() < MAX_AGE
        {
            return status.clone();
        }
        let status = pass.await;
        *last = inputs
            .filter(|_| status.problems.is_empty())
            .map(|inputs| (inputs, status.clone(), Instant::now()));
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn skips_only_a_recent_clean_pass_with_the_same_inputs() {
        let cache = PassCache::default();
        let runs = async |generation: Option<u32>, problem: Option<&str>| {
            let inputs = generation.map(|nft_generation| PassInputs {
                allow_rules: AllowRules::default(),
                bridging: Bridging::default(),
                nft_generation,
            });
            let mut has_run = false;
            let pass = async {
                has_run = true;
                FirewallStatus {
                    problems: problem.into_iter().map(str::to_owned).collect(),
                    ..FirewallStatus::default()
                }
            };
            cache.get_or_run(inputs, pass).await;
            has_run
        };
        assert!(runs(Some(1), None).await);
        assert!(!runs(Some(1), None).await);
        assert!(runs(Some(2), Some("nft failed")).await, "the rules changed");
        assert!(runs(Some(2), None).await, "the last pass failed");
        tokio::time::advance(MAX_AGE).await;
        assert!(runs(Some(2), None).await, "the last pass is too old");
        assert!(runs(None, None).await && runs(None, None).await);
    }
}
