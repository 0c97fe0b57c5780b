//! `shoal stack rm`: removes stacks and waits until their containers, networks, secrets and configs are gone,
//! so that the same stack can be redeployed immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use shoal_client::api::{ClusterClient, ContentKind};
use shoal_client::exit::{self, Exit, ExitError};
use shoal_client::session::Session;
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::wait::{self, Goal, WaitArgs};
use tokio::time::{Instant, sleep};

use super::volumes::StackVolumes;
use crate::command::{for_each, warn};

/// Poll interval while waiting for the remaining objects.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// If the set of remaining networks, secrets and configs is unchanged for this long, they are assumed to be
/// in use outside the stack.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(15);

/// Arguments of `stack rm`.
#[derive(Debug, Args)]
pub struct StackRmArgs {
    /// Stack names
    #[arg(required = true)]
    pub(crate) stacks: Vec<String>,
    #[command(flatten)]
    pub(crate) flags: RemovalFlags,
    /// Volumes that stay, even if one of the stacks created them.
    #[arg(skip)]
    pub(crate) external_volumes: Vec<String>,
}

/// Flags of `stack rm` and `down`.
#[derive(Debug, Args)]
pub struct RemovalFlags {
    /// Also remove the volumes that the stacks created, with their data, except those of relative paths, and forget
    /// their host paths; prompts for confirmation
    #[arg(short, long, conflicts_with = "detach")]
    volumes: bool,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Removes stacks.
///
/// Fails if a stack does not exist or some of its objects remain.
pub(crate) async fn run(session: &Session, args: StackRmArgs) -> anyhow::Result<Exit> {
    args.flags.wait.run(remove(session, args)).await
}

async fn remove(session: &Session, removal: StackRmArgs) -> anyhow::Result<Exit> {
    let (stacks, args) = (&removal.stacks, removal.flags);
    let mut cluster = session.cluster().await?;
    let (mut service_ids, mut stack_names) = (Vec::new(), Vec::new());
    let mut volumes = find_volumes(&mut cluster, stacks).await?;
    if args.volumes {
        volumes
            .spare_shared(&mut cluster, removal.external_volumes)
            .await?;
        if let Some(consequence) = volumes.deletion_prompt() {
            args.confirm.confirm(&consequence).await?;
        }
    }
    // Remove the stacks.
    let result = for_each(stacks, async |stack| {
        let target = find(&mut cluster, stack).await?;
        match &target.id {
            Some(id) => warn(&cluster.remove_stack(id).await?.warnings),
            None => anstream::eprintln!("stack {} is already being removed", target.name),
        }
        args.wait.print_accepted(&format!("{}\n", target.name));
        service_ids.extend(target.services);
        stack_names.push(target.name);
        Ok(())
    })
    .await;
    volumes.keep_only(&stack_names, &service_ids);
    if args.wait.detach {
        // `--volumes` conflicts with `--detach`, so all volumes are kept.
        volumes.print_kept(false);
        return result;
    }
    // Wait for their containers, then for their other objects. Volumes can be deleted only after that.
    wait::services(&mut cluster, service_ids, Goal::Removed, args.wait).await?;
    let gone = tokio::select! {
        gone = wait_until_gone(&mut cluster, &stack_names) => gone,
        _ = tokio::signal::ctrl_c() => {
            return Err(ExitError::with(Exit::Interrupted, "interrupted; the removal continues in the background"));
        }
    };
    let listed = volumes.refresh(&mut cluster).await;
    volumes.print_kept(args.volumes);
    if args.volumes {
        listed?;
        volumes.remove(&mut cluster).await?;
    }
    gone.and(result)
}

struct StackToRemove {
    name: String,
    /// `None` if the stack was already removed and some of its objects remain.
    id: Option<String>,
    /// The IDs of its services.
    services: Vec<String>,
}

/// Looks up a stack. An already removed stack is found through the remaining objects that carry its name.
async fn find(cluster: &mut ClusterClient, stack: &str) -> anyhow::Result<StackToRemove> {
    let (name, not_found) = match cluster.stack(stack).await {
        Ok(found) if found.removed_at.is_none() => {
            let rows = cluster.services(stack_filter(&found.name)).await?;
            return Ok(StackToRemove {
                name: found.name,
                id: Some(found.id.to_string()),
                services: rows.iter().map(|row| row.service.id.to_string()).collect(),
            });
        }
        // A removed stack can still be looked up by ID.
        Ok(found) => (found.name, None),
        Err(error) if exit::from_error(&error) == Exit::Failure => (stack.to_owned(), Some(error)),
        Err(error) => return Err(error),
    };
    let tasks = cluster.tasks(stack_filter(&name)).await?;
    let services = tasks.iter().map(|row| row.task.plan.service.to_string());
    let services: BTreeSet<String> = services.collect();
    let has_remains = !services.is_empty() || !remaining_objects(cluster, &name).await?.is_empty();
    match not_found {
        Some(error) if !has_remains => Err(error),
        _ => Ok(StackToRemove {
            name,
            id: None,
            services: services.into_iter().collect(),
        }),
    }
}

fn stack_filter(name: &str) -> Vec<String> {
    vec![format!("stack={name}")]
}

/// Finds the volumes of the stacks, skipping stacks that do not exist.
async fn find_volumes(cluster: &mut ClusterClient, stacks: &[String]) -> anyhow::Result<StackVolumes> {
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
async fn wait_until_gone(cluster: &mut ClusterClient, stacks: &[String]) -> anyhow::Result<()> {
    // Do not wait for a stack with a task on an unreachable node, because that task keeps the objects in use.
    let mut awaited = Vec::new();
    for stack in stacks {
        let tasks = cluster.tasks(stack_filter(stack)).await?;
        match tasks.iter().find(|row| row.unknown_since.is_some()) {
            Some(row) => warn(&[format!(
                "the networks, secrets and configs of stack {stack} are kept until node {} reconnects or \
                 is removed",
                row.node
            )]),
            None => awaited.push(stack.clone()),
        }
    }
    let mut last_remaining = Vec::new();
    let mut changed_at = Instant::now();
    loop {
        let mut remaining = Vec::new();
        for stack in &awaited {
            remaining.extend(remaining_objects(cluster, stack).await?);
        }
        if remaining.is_empty() {
            return Ok(());
        }
        if remaining != last_remaining {
            last_remaining = remaining;
            changed_at = Instant::now();
        }
        if changed_at.elapsed() > IN_USE_TIMEOUT {
            let message = format!(
                "these objects are still in use outside the stack and are kept until they are unused: {}",
                last_remaining.join(", ")
            );
            return Err(ExitError::with(Exit::RolloutFailed, message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Lists the remaining networks, secrets and configs of a stack.
async fn remaining_objects(cluster: &mut ClusterClient, stack: &str) -> anyhow::Result<Vec<String>> {
    let networks = cluster.networks(stack_filter(stack)).await?.into_iter();
    let mut remaining: Vec<String> = networks
        .map(|network| format!("network {}", network.network.spec.name))
        .collect();
    for kind in [ContentKind::Secret, ContentKind::Config] {
        for content in cluster.contents(kind, stack_filter(stack)).await? {
            remaining.push(format!("{} {}", kind.as_str(), content.name));
        }
    }
    Ok(remaining)
}
