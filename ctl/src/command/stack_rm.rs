//! `shoal stack rm`: removes stacks and waits until their containers, networks, secrets and configs are gone,
//! so that the same stack can be redeployed immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use super::stack_volumes::StackVolumes;
use super::{for_each, warn};
use crate::client::{Cluster, ContentKind};
use crate::confirm::ConfirmArgs;
use crate::exit::{self, Ends, Exit};
use crate::session::Session;
use crate::wait::{self, Goal, WaitArgs};

/// Poll interval while waiting for the remaining objects.
const PAUSE: Duration = Duration::from_millis(200);
/// If the set of remaining networks, secrets and configs is unchanged for this long, they are assumed to be
/// in use outside the stack.
const IN_USE_AFTER: Duration = Duration::from_secs(15);

/// Arguments of `stack rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Stack names
    #[arg(required = true)]
    stacks: Vec<String>,
    /// Also remove the volumes that the stacks created, with their data; prompts for confirmation
    #[arg(short, long, conflicts_with = "detach")]
    volumes: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Removes stacks.
///
/// # Errors
/// Fails if a stack does not exist or some of its objects remain.
pub(crate) async fn run(session: &Session, args: RmArgs) -> anyhow::Result<Exit> {
    args.wait.carry_out(remove(session, args)).await
}

async fn remove(session: &Session, args: RmArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let (mut ids, mut names) = (Vec::new(), Vec::new());
    let volumes = look_at_volumes(&mut cluster, &args.stacks).await?;
    if let Some(will) = volumes.will().filter(|_| args.volumes) {
        args.confirm.confirm(&will).await?;
    }
    let result = for_each(&args.stacks, async |stack| {
        let found = find(&mut cluster, stack).await?;
        match &found.id {
            Some(id) => warn(&cluster.remove_stack(id).await?.warnings),
            None => anstream::eprintln!("stack {} was removed before, and is not gone yet", found.name),
        }
        args.wait.say(&format!("{}\n", found.name));
        ids.extend(found.services);
        names.push(found.name);
        Ok(())
    })
    .await;
    if args.wait.detach {
        volumes.tell_kept(&[]);
        return result;
    }
    wait::services(&mut cluster, ids, Goal::Removed, args.wait).await?;
    tokio::select! {
        gone = until_gone(&mut cluster, &names) => gone?,
        _ = tokio::signal::ctrl_c() => {
            return Err(Ends::with(Exit::Interrupted, "interrupted, the removal goes on in the cluster"));
        }
    }
    if args.volumes {
        volumes.tell_kept(volumes.own());
        volumes.remove(&mut cluster).await?;
    } else {
        volumes.tell_kept(&[]);
    }
    result
}

/// A stack to remove.
struct Going {
    name: String,
    /// `None` if the stack was already removed and some of its objects remain.
    id: Option<String>,
    /// The IDs of its services.
    services: Vec<String>,
}

/// Looks up a stack. An already removed stack is found through the remaining objects that carry its name.
async fn find(cluster: &mut Cluster, stack: &str) -> anyhow::Result<Going> {
    let (name, unknown) = match cluster.stack(stack).await {
        Ok(found) if found.removed_at.is_none() => {
            let rows = cluster.services(of_stack(&found.name)).await?;
            return Ok(Going {
                name: found.name,
                id: Some(found.id.to_string()),
                services: rows.iter().map(|row| row.service.id.to_string()).collect(),
            });
        }
        // A removed stack can still be looked up by ID.
        Ok(found) => (found.name, None),
        Err(error) if exit::of(&error) == Exit::Refused => (stack.to_owned(), Some(error)),
        Err(error) => return Err(error),
    };
    let tasks = cluster.tasks(of_stack(&name)).await?;
    let services: BTreeSet<String> = tasks
        .iter()
        .map(|row| row.task.plan.service.to_string())
        .collect();
    let is_left = !services.is_empty() || !left(cluster, &name).await?.is_empty();
    match unknown {
        Some(error) if !is_left => Err(error),
        _ => Ok(Going {
            name,
            id: None,
            services: services.into_iter().collect(),
        }),
    }
}

fn of_stack(name: &str) -> Vec<String> {
    vec![format!("stack={name}")]
}

/// Finds the volumes of the stacks, skipping stacks that do not exist.
async fn look_at_volumes(cluster: &mut Cluster, stacks: &[String]) -> anyhow::Result<StackVolumes> {
    let (mut names, mut services) = (Vec::new(), Vec::new());
    for stack in stacks {
        // The removal loop reports a missing stack later.
        if let Ok(found) = find(cluster, stack).await {
            services.extend(found.services);
            names.push(found.name);
        }
    }
    StackVolumes::find(cluster, &names, &services).await
}

/// Waits until the stacks' networks, secrets and configs are gone. They are deleted after the last task that
/// uses them.
async fn until_gone(cluster: &mut Cluster, stacks: &[String]) -> anyhow::Result<()> {
    let mut awaited = Vec::new();
    for stack in stacks {
        let tasks = cluster.tasks(of_stack(stack)).await?;
        match tasks.iter().find(|row| row.unknown_since.is_some()) {
            Some(row) => warn(&[format!(
                "the networks, secrets and configs of stack {stack} stay until node {} returns or is removed",
                row.node
            )]),
            None => awaited.push(stack.clone()),
        }
    }
    let mut last = Vec::new();
    let mut changed = Instant::now();
    loop {
        let left = look(cluster, &awaited).await?;
        if left.is_empty() {
            return Ok(());
        }
        if left != last {
            last = left;
            changed = Instant::now();
        }
        if changed.elapsed() > IN_USE_AFTER {
            let message = format!(
                "still in use by others, and kept until they are gone: {}",
                last.join(", ")
            );
            return Err(Ends::with(Exit::Failed, message));
        }
        sleep(PAUSE).await;
    }
}

async fn look(cluster: &mut Cluster, stacks: &[String]) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for stack in stacks {
        all.extend(left(cluster, stack).await?);
    }
    Ok(all)
}

/// Lists the remaining networks, secrets and configs of a stack.
async fn left(cluster: &mut Cluster, stack: &str) -> anyhow::Result<Vec<String>> {
    let networks = cluster.networks(of_stack(stack)).await?.into_iter();
    let mut left: Vec<String> = networks
        .map(|network| format!("network {}", network.network.spec.name))
        .collect();
    for (kind, word) in [(ContentKind::Secret, "secret"), (ContentKind::Config, "config")] {
        for content in cluster.contents(kind, of_stack(stack)).await? {
            left.push(format!("{word} {}", content.name));
        }
    }
    Ok(left)
}
