//! Installs, joins and upgrades hosts over SSH, for `cluster create`, `node add` and `cluster upgrade --package`.
//!
//! ```text
//! log in ─► read facts ─► plan ─► check ─┬─► upload ─► install ─► `shoal cluster init` or `join`
//!          (every host, no change)       └─► any problem: report all of them, and stop
//! ```
//!
//! A plan depends only on the hosts' facts, so a repeated run skips what is done. Each step on a host is a command
//! that an operator could also type there.
//!
//! | risk | measure |
//! | --- | --- |
//! | a name becomes an option or shell syntax | Users and hosts have a narrow alphabet and follow `--`. Every remote word is quoted. |
//! | a token is seen | Each host gets a one-use token on standard input. |
//! | the connection is lost during a step | The step runs to its end, under a lock for which the next run waits. |
//! | a repeated `create` adopts another cluster | The context names its cluster. Until it exists, a marker names the first host's machine id. |
//! | unattended upgrades restart all managers | Packages restart nothing. A daemon reports when its program has been replaced. |

mod address;
mod bundle;
mod facts;
mod firewall;
mod host;
mod logins;
mod package;
mod package_header;
mod plan;
mod progress;
mod survey;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};

pub use self::address::AddressRule;
pub use self::bundle::INSTALL_ENGINE;
pub use self::firewall::{blocked_managers, open_ports};
pub use self::host::{Host, HostArgument};
pub use self::logins::Logins;
pub use self::package::{Package, Packages};
pub use self::plan::{ManagerChoice, PlanOptions, PlannedHost, plan_joins, render_plan};
pub use self::progress::HostProgress;
pub use self::survey::{Problems, for_all, survey};
use shoal_client::exit::{self, Exit};

/// The pause between two attempts doubles from the first to the longest. Most waits of a setup are short.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// Returns the directory of this program, in which the daemons' programs are installed too.
pub fn programs_dir() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("cannot find the path of shoal")?;
    Ok(program.with_file_name(""))
}

/// Repeats `attempt` until it succeeds. Returns its error if it is a denial, or if `timeout` has passed.
pub async fn retry<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    let mut pause = FIRST_PAUSE;
    loop {
        match attempt().await {
            Err(error) if exit::from_error(&error) != Exit::Denied && Instant::now() < deadline => {
                sleep(pause).await;
                pause = LONGEST_PAUSE.min(pause * 2);
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, retry};

    #[tokio::test(start_paused = true)]
    async fn first_attempts_follow_each_other_quickly() {
        let (start, mut times_ms) = (Instant::now(), Vec::new());
        let result: anyhow::Result<()> = retry(Duration::from_millis(800), async || {
            times_ms.push(start.elapsed().as_millis());
            anyhow::bail!("not yet")
        })
        .await;
        assert!(result.is_err());
        assert_eq!(times_ms, [0, 25, 75, 175, 375, 625, 875]);
    }
}
