//! `shoal stack rm`: removes stacks and waits until containers, networks, secrets and configs are really gone, so that the
//! same stack can be deployed again at once.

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

/// Pause between two looks at what is left.
const PAUSE: Duration = Duration::from_millis(200);
/// When networks, secrets or configs are left that long after the last task, somebody else uses them.
const IN_USE_AFTER: Duration = Duration::from_secs(15);

/// Arguments of `stack rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// The stacks
    #[arg(required = true)]
    stacks: Vec<String>,
    /// Remove the volumes that the stacks made, too, with their data; it is asked before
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
/// When one is not there, or something of it stays.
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

/// A stack that is to go.
struct Going {
    name: String,
    /// None: it was removed before, and something of it is left.
    id: Option<String>,
    /// Ids of its services.
    services: Vec<String>,
}

/// The stack that is meant. One that was removed is known by its name alone, to what is left of it.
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
        // It was named by its id.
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

/// The volumes of those stacks that are there.
async fn look_at_volumes(cluster: &mut Cluster, stacks: &[String]) -> anyhow::Result<StackVolumes> {
    let (mut names, mut services) = (Vec::new(), Vec::new());
    for stack in stacks {
        // What is not there is told when its turn comes.
        if let Ok(found) = find(cluster, stack).await {
            services.extend(found.services);
            names.push(found.name);
        }
    }
    StackVolumes::find(cluster, &names, &services).await
}

/// Until networks, secrets and configs are gone, too: they go after the last task that uses them.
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

/// Networks, secrets and configs of a stack.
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
