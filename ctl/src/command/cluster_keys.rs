//! `shoal cluster ca` and `shoal cluster unlock-key`: print and rotate the root CA and the unlock key.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::client::{Cluster, LockChange};
use crate::confirm::ConfirmArgs;
use crate::exit::{Ends, Exit};
use crate::render::output::say;
use crate::session::Session;
use crate::values::duration_ms;

/// Poll interval while waiting for a CA rotation.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Arguments of `cluster ca`.
#[derive(Debug, Args)]
pub struct CaArgs {
    /// Rotate the root CA on all nodes, or wait for the rotation in progress
    #[arg(long)]
    rotate: bool,
    /// Exit immediately instead of waiting for the nodes
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// Stop waiting after this long without progress
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration_ms, requires = "rotate")]
    timeout: u64,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Arguments of `cluster unlock-key`.
#[derive(Debug, Args)]
pub struct UnlockKeyArgs {
    /// Rotate the unlock key; each manager re-encrypts its Raft log
    #[arg(long)]
    rotate: bool,
    /// Only print the key
    #[arg(short, long)]
    quiet: bool,
}

pub(super) async fn ca(session: &Session, args: CaArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    if args.rotate && cluster.ca().await?.rotation.is_none() {
        let will = "A new root ends all join tokens, and the contexts of all other workstations";
        args.confirm.confirm(will).await?;
        cluster.rotate_ca().await?;
    }
    if args.rotate && !args.detach {
        wait(&mut cluster, Duration::from_millis(args.timeout)).await?;
    }
    let status = cluster.ca().await?;
    if let Some(words) = status.rotation {
        anstream::eprintln!("the root is being rotated, {words}");
    }
    say(&status.roots);
    Ok(Exit::Done)
}

async fn wait(cluster: &mut Cluster, patience: Duration) -> anyhow::Result<()> {
    let (mut said, mut since) = (String::new(), Instant::now());
    while let Some(words) = cluster.ca().await?.rotation {
        if words != said {
            anstream::eprintln!("{words}");
            (said, since) = (words, Instant::now());
        } else if since.elapsed() > patience {
            let way_out = "it goes on when they are back, or removed with `shoal node rm --force`";
            return Err(Ends::with(
                Exit::TimedOut,
                format!("the rotation stands at {words}: {way_out}"),
            ));
        }
        sleep(LOOK_AGAIN).await;
    }
    Ok(())
}

pub(super) async fn unlock_key(session: &Session, args: UnlockKeyArgs) -> anyhow::Result<Exit> {
    let how = if args.rotate {
        LockChange::Rotate
    } else {
        LockChange::None
    };
    let (key, warnings) = session.cluster().await?.autolock(how).await?;
    let Some(key) = key else {
        bail!("there is no unlock key: `shoal cluster update --autolock` makes one");
    };
    say(&if args.quiet {
        format!("{key}\n")
    } else {
        to_keep(&key)
    });
    if args.rotate && !args.quiet {
        say("Keep the key before, too, until each manager has been unlocked with this one.\n");
    }
    super::warn(&warnings);
    Ok(Exit::Done)
}

/// Enables or disables autolock, and prints the unlock key if there is one.
pub(super) async fn set_autolock(cluster: &mut Cluster, how: LockChange) -> anyhow::Result<()> {
    let (key, warnings) = cluster.autolock(how).await?;
    say(&key.map_or_else(
        || "Managers start without a key.\n".to_owned(),
        |key| to_keep(&key),
    ));
    super::warn(&warnings);
    Ok(())
}

fn to_keep(key: &str) -> String {
    format!(
        "A manager that starts waits for `shoal-manager unlock` and this key:\n\n    {key}\n\nKeep it away from these \
         hosts. Once all managers have stopped, nothing else brings the cluster back.\n"
    )
}
