//! `shoal stack deploy`. A deploy has three phases:
//!
//! 1. Prepare: load and validate the Compose files, build images, and resolve tags to digests. Errors at this
//!    stage leave the stack unchanged. `stack diff` and `stack pull` share this phase.
//! 2. Apply: upload the secret and config data, and submit the whole stack as one transaction.
//! 3. Wait: follow the services until the deploy converges, fails or is rolled back.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, ValueEnum};
use serde_json::json;
use shoal_proto::reason::Reason;
use shoal_proto::registry::registry_of;
use shoal_proto::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::stack::OnFailure;
use shoal_proto::update::{Direction, Rollout, RolloutState};

use super::images::{self, Resolve, Resolver};
use super::stack_build::{Docker, Make};
use super::stack_files::FileArgs;
use super::stack_select::SelectArgs;
use super::{stack_outcome, stack_ship, stack_unset, warn};
use crate::client::{Cluster, Credential, DeployOrder, Extent, ServiceRow, StackChange, StackDeployed};
use crate::compose::{self, Converted, Loaded};
use crate::exit::{Ends, Exit};
use crate::plan::{self, Change};
use crate::render::output::{Format, say};
use crate::session::Session;
use crate::wait::{Goal, WaitArgs};
use crate::{registry_auth, render};

/// Arguments of `stack deploy`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Remove objects that are no longer in the file; networks, secrets and configs go once no rollback needs
    /// them
    #[arg(long)]
    prune: bool,
    /// With --build, push the images to their registries so that every node can pull them
    #[arg(long, requires = "build")]
    push: bool,
    /// With --build, upload the images directly to every node that could run them, without a registry; repeat
    /// after a node joins
    #[arg(long, requires = "build", conflicts_with = "push")]
    ship: bool,
    /// When to resolve image tags to digests; with never, nodes pull missing images by tag. Defaults to the
    /// cluster's --resolve-images
    #[arg(long, visible_alias = "pull", value_name = "WHEN")]
    resolve_image: Option<Resolve>,
    /// Send this workstation's credentials for the images' registries to the cluster
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    select: SelectArgs,
    /// Action for the whole stack when a service fails. Defaults to the file's setting, or else to rollback
    /// if a changed service is set to roll back
    #[arg(long, value_name = "ACTION")]
    on_failure: Option<FailureOfStack>,
    /// Deploy even if an unset variable would blank a value of a running service
    #[arg(long)]
    allow_unset: bool,
    /// Only show the planned changes and their reasons
    #[arg(long)]
    dry_run: bool,
    /// Deploy only if this is still the stack's latest revision, as printed by --dry-run; otherwise exit with
    /// code 7. Changes made directly to services are not detected
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name; defaults to name: in the file, or the directory name
    stack: Option<String>,
}

/// The action for the whole stack when a service fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FailureOfStack {
    /// Leave the stack in its current state
    Pause,
    /// Roll all services back to the last successful deploy
    Rollback,
}

/// Options for preparing a stack from Compose files.
pub(super) struct FromFiles<'a> {
    pub(super) files: &'a FileArgs,
    pub(super) select: &'a SelectArgs,
    pub(super) stack: Option<String>,
    pub(super) prune: bool,
    pub(super) resolve: Option<Resolve>,
    pub(super) make: Make,
    pub(super) with_registry_auth: bool,
    /// Whether an unset variable may blank a running value.
    pub(super) allow_unset: bool,
}

/// A stack that is ready to submit, with the client and the stack's current services.
pub(super) struct Prepared {
    pub(super) cluster: Cluster,
    pub(super) stack: String,
    pub(super) converted: Converted,
    pub(super) credentials: Vec<Credential>,
    before: Vec<ServiceRow>,
}

/// Loads and validates the files, builds images if requested, and resolves tags to digests.
///
/// # Errors
/// Fails if the files are invalid or no manager responds.
pub(super) async fn prepare(session: &Session, from: &FromFiles<'_>) -> anyhow::Result<Prepared> {
    let loaded = from.files.load(from.stack.clone())?;
    for file in &loaded.env_files {
        anstream::eprintln!("variables from {file}");
    }
    if loaded.model.services.is_empty() && from.prune {
        let message =
            "the file has no services, and --prune would remove the whole stack: use `shoal stack rm`";
        return Err(Ends::with(Exit::Usage, message));
    }
    if from.select.is_partial() && from.prune {
        let message =
            "--only leaves the other services as they are, and --prune removes them: give one of the two";
        return Err(Ends::with(Exit::Usage, message));
    }
    let mut converted = compose::convert(&loaded.model, &loaded.stack);
    from.select.apply(&mut converted)?;
    let mut cluster = session.cluster().await?;
    let credentials = if from.with_registry_auth {
        let images = converted.spec.services.iter();
        credentials(images.map(|service| service.template.container.image.as_str()))
    } else {
        BTreeMap::new()
    };
    let before = services(&mut cluster, &loaded.stack).await?;
    if from.stack.is_none() && before.is_empty() {
        warn_of_second(&mut cluster, &loaded).await?;
    }
    let running = running(&mut cluster, &converted.spec.services, &before).await?;
    if !from.allow_unset {
        stack_unset::check(&loaded, &converted.spec.services, &running)?;
        stack_unset::check_configs(&loaded, &mut cluster).await?;
    }
    let services = &mut converted.spec.services;
    let docker = Docker::default();
    let built = docker.make(&loaded.builds, services, from.make).await?;
    if from.make == Make::Shipped {
        stack_ship::ship(&mut cluster, &docker, services, &built).await?;
    }
    let mut resolver = Resolver::new(&mut cluster, &credentials);
    let unbuilt = services
        .iter_mut()
        .filter(|service| !built.contains(&service.name));
    resolver.pin_all(unbuilt, &running, from.resolve).await?;
    resolver.refuse_data_directories(&converted).await?;
    Ok(Prepared {
        cluster,
        stack: loaded.stack,
        converted,
        credentials: credentials.into_values().collect(),
        before,
    })
}

/// Warns if `COMPOSE_PROJECT_NAME` would create a second stack from files that are already deployed under
/// their default name.
async fn warn_of_second(cluster: &mut Cluster, loaded: &Loaded) -> anyhow::Result<()> {
    let (own, named) = (&loaded.own_name, &loaded.stack);
    if own != named && !own.is_empty() && !services(cluster, own).await?.is_empty() {
        warn(&[format!(
            "COMPOSE_PROJECT_NAME makes this a new stack {named}, beside {own}, which is there: to change that one, \
             name it at the end of the line"
        )]);
    }
    Ok(())
}

/// Deploys a stack and waits for the outcome.
///
/// # Errors
/// Returns an error with the exit code that matches the outcome.
pub(crate) async fn run(session: &Session, args: DeployArgs) -> anyhow::Result<Exit> {
    let wait = args.wait.only_planned_if(args.dry_run);
    wait.carry_out(deploy(session, args)).await
}

async fn deploy(session: &Session, args: DeployArgs) -> anyhow::Result<Exit> {
    let from = FromFiles {
        files: &args.files,
        select: &args.select,
        stack: args.stack.clone(),
        prune: args.prune,
        resolve: args.resolve_image,
        make: match args {
            DeployArgs { dry_run: true, .. } => Make::Nothing,
            DeployArgs { push: true, .. } => Make::Pushed,
            DeployArgs { ship: true, .. } => Make::Shipped,
            _ => Make::Here,
        },
        with_registry_auth: args.with_registry_auth,
        allow_unset: args.allow_unset,
    };
    let mut prepared = prepare(session, &from).await?;
    let asked = args.on_failure.map(|action| match action {
        FailureOfStack::Pause => OnFailure::Pause,
        FailureOfStack::Rollback => OnFailure::Rollback,
    });
    let spec = &mut prepared.converted.spec;
    spec.on_failure = asked.or(spec.on_failure);
    let order = DeployOrder {
        prune: args.prune,
        credentials: std::mem::take(&mut prepared.credentials),
        extent: if args.dry_run { Extent::Plan } else { Extent::Full },
        if_revision: args.if_revision,
        external_volumes: prepared.converted.external_volumes.clone(),
    };
    if args.dry_run {
        return rehearse(prepared, order, args.wait.format).await;
    }
    let Prepared {
        mut cluster,
        stack,
        converted,
        before,
        ..
    } = prepared;
    for blob in &converted.blobs {
        cluster.upload(&blob.bytes).await?;
    }
    let deployed = cluster.deploy_stack(&converted.spec, order).await?;
    warn(&deployed.warnings);
    tell(&stack, &deployed, args.wait.format);
    let mut exit = Exit::Done;
    if !args.wait.detach {
        let now = services(&mut cluster, &stack).await?;
        let goals = goals(&deployed, &before, &now);
        exit = stack_outcome::follow(&mut cluster, &deployed, goals, args.wait).await?;
    }
    let is_changed = |service: &&ServiceSpec| {
        deployed
            .changes
            .iter()
            .any(|change| change.name == service.name && change.what != "unchanged")
    };
    images::warn_of_anonymous_volumes(&mut cluster, converted.spec.services.iter().filter(is_changed)).await;
    Ok(exit)
}

/// Prints the plan of a dry run and the stack revision it is based on.
async fn rehearse(prepared: Prepared, order: DeployOrder, format: Format) -> anyhow::Result<Exit> {
    let Prepared {
        mut cluster,
        stack,
        converted,
        ..
    } = prepared;
    // Read the revision before planning. If another deploy lands in between, `--if-revision` then rejects the
    // plan instead of accepting an outdated one.
    let rows = cluster.stacks(vec![format!("name={stack}")]).await?;
    let stored = rows
        .iter()
        .find(|row| row.stack.name.eq_ignore_ascii_case(&stack));
    let newest = stored.and_then(|row| row.stack.revisions.last());
    let number = newest.map_or(0, |revision| revision.number);
    let planned = cluster.deploy_stack(&converted.spec, order).await?;
    warn(&planned.warnings);
    print_plan(&plan::of(&planned), format);
    match format {
        Format::Json => {
            let made_of = json!({"Type": "plan", "Stack": stack, "Revision": number});
            say(&format!("{made_of}\n"));
        }
        Format::Table if planned.revision > number => {
            say(&format!(
                "nothing is done yet; with --if-revision {number} it is done only if nothing else was deployed to the \
                 stack meanwhile\n"
            ));
        }
        Format::Table => {}
    }
    Ok(Exit::Done)
}

/// Prints a plan or a diff.
pub(super) fn print_plan(changes: &[Change], format: Format) {
    match format {
        Format::Table => say(&render::plan::text(changes)),
        Format::Json => {
            let lines = render::plan::json(changes).into_iter();
            say(&lines.map(|line| format!("{line}\n")).collect::<String>())
        }
    };
}

/// Lists the stack's services. The list is empty before the first deploy.
async fn services(cluster: &mut Cluster, stack: &str) -> anyhow::Result<Vec<ServiceRow>> {
    cluster.services(vec![format!("stack={stack}")]).await
}

/// Fetches the current spec of each service in `wanted` that already exists, by name.
async fn running(
    cluster: &mut Cluster,
    wanted: &[ServiceSpec],
    before: &[ServiceRow],
) -> anyhow::Result<BTreeMap<String, ServiceSpec>> {
    let mut running = BTreeMap::new();
    for Service {
        id, name, settings, ..
    } in before.iter().map(|row| &row.service)
    {
        if wanted.iter().any(|service| service.name == *name) {
            let template = TaskTemplate::clone(&cluster.service(&id.text()).await?.revision.template);
            running.insert(
                name.clone(),
                ServiceSpec {
                    name: name.clone(),
                    settings: settings.clone(),
                    template,
                },
            );
        }
    }
    Ok(running)
}

/// Selects the wait goal for each service. `before` and `now` are the stack's services before and after the
/// deploy.
fn goals(deployed: &StackDeployed, before: &[ServiceRow], now: &[ServiceRow]) -> BTreeMap<String, Goal> {
    let services = deployed.changes.iter().filter(|change| change.kind == "service");
    let waited_for = services.filter_map(|change| {
        let (was, is) = (find(before, &change.id), find(now, &change.id));
        if let Some(paused) = stays_paused(was, is) {
            let (name, word) = (&change.name, goes_on_with(paused));
            warn(&[format!(
                "the update of {name} stays paused: `shoal service update {word} {name}` lets it go on"
            )]);
            return None;
        }
        Some((change.id.clone(), goal(change, was, is)))
    });
    waited_for.collect()
}

fn find<'r>(rows: &'r [ServiceRow], id: &str) -> Option<&'r Service> {
    let found = rows.iter().find(|row| row.service.id.text() == *id);
    found.map(|row| &row.service)
}

fn goal(change: &StackChange, before: Option<&Service>, now: Option<&Service>) -> Goal {
    if change.what == "removed" {
        return Goal::Removed;
    }
    let is_open = |rollout: &Rollout| {
        rollout.direction == Direction::Update && rollout.state != RolloutState::Completed
    };
    match before.zip(now) {
        // A deploy that creates no new service revision starts no rollout, so an earlier rollback is not its
        // outcome. An unfinished update does count, because this deploy requests the same revision.
        Some((before, now))
            if before.revision == now.revision && !before.rollout.as_ref().is_some_and(is_open) =>
        {
            // With an unchanged mode and replica count, the service has no new work to do.
            let is_as_before = before.settings.mode == now.settings.mode;
            if is_as_before { Goal::Found } else { Goal::Settled }
        }
        _ => Goal::Converged,
    }
}

/// Returns the rollout if it was paused before the deploy and the deploy did not restart it. Such a rollout
/// does not affect the outcome.
fn stays_paused<'s>(before: Option<&Service>, now: Option<&'s Service>) -> Option<&'s Rollout> {
    let is_paused = |rollout: &&Rollout| rollout.state == RolloutState::Paused;
    let before = before?.rollout.as_ref().filter(is_paused)?;
    let now = now?.rollout.as_ref().filter(is_paused)?;
    // A restarted rollout has a new start time.
    ((before.to, before.started_at) == (now.to, now.started_at)).then_some(now)
}

/// Returns the `service update` flag that unpauses this rollout.
fn goes_on_with(paused: &Rollout) -> &'static str {
    match paused.reason {
        Some(Reason::TooManyFailures { .. }) => "--continue",
        _ => "--resume",
    }
}

/// Prints the changes that were applied.
pub(super) fn tell(stack: &str, deployed: &StackDeployed, format: Format) {
    let changes = plan::of(deployed);
    match format {
        Format::Table => {
            let done = deployed.changes.iter().map(StackChange::words);
            let lines: String = done.map(|words| format!("{words}\n")).collect();
            say(&format!(
                "{lines}stack {stack} is at revision {}\n",
                deployed.revision
            ));
        }
        Format::Json => {
            let lines = render::plan::done(stack, deployed, &changes).into_iter();
            say(&lines.map(|line| format!("{line}\n")).collect::<String>());
        }
    }
    for change in changes {
        for note in &change.notes {
            anstream::eprintln!("note: {} {}: {note}", change.kind, change.name);
        }
    }
}

/// Loads this workstation's credentials for the images, by registry. Missing credentials are only a warning,
/// because the image may be public.
pub(super) fn credentials<'i>(images: impl Iterator<Item = &'i str>) -> BTreeMap<String, Credential> {
    let mut found = BTreeMap::new();
    let mut asked = BTreeSet::new();
    for image in images {
        let registry = registry_of(image).to_owned();
        if !asked.insert(registry.clone()) {
            continue;
        }
        match registry_auth::for_image(image) {
            Ok(credential) => {
                found.insert(registry, credential);
            }
            Err(error) => warn(&[format!("{error:#}")]),
        }
    }
    found
}

#[cfg(test)]
#[path = "stack_deploy_test.rs"]
mod tests;
