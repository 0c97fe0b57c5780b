//! `shoal stack deploy`. A deploy has three phases:
//!
//! 1. Prepare: load and validate the Compose files, resolve tags to digests, check the grants, and build images.
//!    Errors at this stage leave the stack unchanged. `stack diff` and `stack pull` share this phase.
//! 2. Apply: upload the secret and config data, and submit the whole stack as one transaction.
//! 3. Wait: follow the services until the deploy converges, fails or is rolled back.
//!
//! In the last phase, each service has a `Goal`. `Converged` means that it runs the requested spec, and
//! treats a rollback as a failure. `Settled` accepts an earlier rollback, and so does `Unchanged`, for a service
//! that has nothing to do but work.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use clap::{Args, ValueEnum};
use serde_json::json;
use shoal_client::api::{
    ClusterClient, DeployOptions, DeployResult, RegistryCredential, ServiceRow, StackChange,
};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::plan::{self, PlannedChange};
use shoal_client::registry_auth;
use shoal_client::session::Session;
use shoal_compose::build::build_for;
use shoal_compose::{ConvertedStack, LoadedStack};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::{GitCommit, StackFailureAction};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_terminal::render::output::{Format, print_line, write_stdout};
use shoal_terminal::wait::{Goal, WaitArgs, WaitSummary, success_label, suggest_stack_wait};
use shoal_text::words::short_digests;

use super::build::BuildMode;
use super::data::{self, LocalData};
use super::files::ComposeFileArgs;
use super::locations::ConflictLocations;
use super::select::SelectArgs;
use super::{backups, images, leftovers, outcome, replicas, unset};
use crate::command::images::ResolvePolicy;
use crate::command::ingress::route;
use crate::command::{failover, warn};

/// Arguments of `stack deploy`.
#[derive(Debug, Args)]
pub struct StackDeployArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    /// Remove objects that are no longer in the file; networks, secrets and configs go once no rollback needs
    /// them
    #[arg(long)]
    prune: bool,
    /// With --build, push the images to their registries so that every node can pull them
    #[arg(long, requires = "build")]
    push: bool,
    /// With --build, also upload the images of services with image:, and send each to every node that could run
    /// it; no registry is needed
    #[arg(long, requires = "build", conflicts_with = "push")]
    ship: bool,
    /// Run the exact images that the services of the same names run in this stack, without a build
    #[arg(long, value_name = "STACK", conflicts_with = "build")]
    images_from: Option<String>,
    /// When to resolve image tags to digests; with never, nodes pull missing images by tag. Defaults to the
    /// cluster's --resolve-images
    #[arg(long, visible_alias = "pull", value_name = "WHEN")]
    resolve_image: Option<ResolvePolicy>,
    /// Send this workstation's credentials for the images' registries to the cluster
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    select: SelectArgs,
    /// Action for the whole stack when a service fails. Defaults to the file's setting, or else to rollback
    /// if a changed service is set to roll back
    #[arg(long, value_name = "ACTION")]
    on_failure: Option<FailureActionArg>,
    /// Deploy even if an unset variable would blank a running value, or a new one with no environment file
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
pub enum FailureActionArg {
    /// Leave the stack in its current state
    Pause,
    /// Roll all services back to the last successful deploy
    Rollback,
}

/// Options for preparing a stack from Compose files.
pub(super) struct PrepareOptions<'a> {
    pub(super) files: &'a ComposeFileArgs,
    pub(super) select: &'a SelectArgs,
    pub(super) stack: Option<String>,
    pub(super) prune: bool,
    pub(super) resolve: Option<ResolvePolicy>,
    /// Whether the command is a deploy or its dry run.
    pub(super) is_deploy: bool,
    pub(super) build_mode: BuildMode,
    /// The stack whose images the services take.
    pub(super) images_from: Option<&'a str>,
    pub(super) with_registry_auth: bool,
    /// Whether an unset variable may blank a running value.
    pub(super) allow_unset: bool,
    /// The action that replaces the file's.
    pub(super) on_failure: Option<StackFailureAction>,
}

/// A stack that is ready to submit, with the client and the stack's current services.
pub(super) struct PreparedStack {
    pub(super) cluster: ClusterClient,
    pub(super) stack: String,
    pub(super) converted: ConvertedStack,
    pub(super) credentials: Vec<RegistryCredential>,
    pub(super) data: LocalData,
    /// The commit for the stack's history.
    commit: Option<GitCommit>,
    /// The stack's services before the deploy.
    before: Vec<ServiceRow>,
    /// The specs of those that the deploy has or takes an image from, by name.
    running: BTreeMap<String, ServiceSpec>,
    /// A warning for each service that the file no longer has, and that stays.
    leftovers: Vec<String>,
    /// The file and line of each port, route and backup target, to add to an error that names one.
    locations: ConflictLocations,
}

impl PreparedStack {
    /// Submits the stack to the manager.
    pub(super) async fn submit(&mut self, options: DeployOptions) -> anyhow::Result<DeployResult> {
        let result = self.cluster.deploy_stack(&self.converted.spec, options).await;
        let mut result = result.map_err(|error| self.locations.add_to(error))?;
        result.warnings.extend(self.leftovers.iter().cloned());
        replicas::record_kept(&mut result, &self.before, &self.converted.spec.services);
        replicas::record_planned_interruptions(&mut result, &self.before);
        Ok(result)
    }
}

/// Loads and validates the files, builds images if requested, and resolves tags to digests.
///
/// Fails if the files are invalid or no manager responds.
pub(super) async fn prepare(
    session: &Session,
    options: &PrepareOptions<'_>,
) -> anyhow::Result<PreparedStack> {
    let loaded = options.files.load_for_cluster(options.stack.clone())?;
    for file in &loaded.env_files {
        anstream::eprintln!("variables from {file}");
    }
    check_prune(&loaded, options)?;
    let mut converted = shoal_compose::convert(&loaded.model, &loaded.stack);
    let specs = converted.spec.services.iter();
    let declared = backups::held_by(specs.map(|spec| (&spec.name, &spec.settings.backups)));
    options.select.apply(&mut converted)?;
    let mut cluster = session.cluster().await?;
    shoal_migrate::replace_swarm_node_ids(&mut cluster, &mut converted.spec.services).await?;
    let credentials = if options.with_registry_auth {
        let images = converted.spec.services.iter();
        load_credentials(images.map(|service| service.template.container.image.as_str()))
    } else {
        BTreeMap::new()
    };
    // Check the files against the running stack.
    let before = services_before(&mut cluster, &loaded.stack).await?;
    if options.stack.is_none() && before.is_empty() {
        warn_about_duplicate_stack(&mut cluster, &loaded).await?;
    }
    let running = running_specs(&mut cluster, &loaded, &converted.spec.services, &before).await?;
    let inputs = (&loaded, options);
    let mut data = LocalData::settle(&mut cluster, inputs, &before, &running, &mut converted).await?;
    converted.check_live_directories(&running).map_err(usage_error)?;
    let live = before.iter().map(|row| &row.service);
    let held = backups::held_by(live.map(|service| (&service.name, &service.settings.backups)));
    warn(&backups::check_partial(
        &declared,
        &held,
        &converted.spec.services,
    )?);
    if !options.allow_unset {
        unset::check(&loaded, &converted.spec.services, &running)?;
        unset::check_configs(&loaded, &mut cluster).await?;
    }
    let (accepted, commit) =
        images::settle(&mut cluster, inputs, &mut converted, &running, &credentials).await?;
    data.add_image_volumes(&mut cluster, &credentials, inputs, &mut converted)
        .await?;
    converted.spec.on_failure = options.on_failure.or(converted.spec.on_failure);
    let leftovers = match options.prune || options.select.is_partial() {
        true => Vec::new(),
        false => leftovers::check(&mut cluster, (&loaded, &converted.spec), &before).await?,
    };
    Ok(PreparedStack {
        cluster,
        locations: ConflictLocations::new(&loaded),
        stack: loaded.stack,
        converted,
        credentials: accepted,
        data,
        commit,
        before,
        running,
        leftovers,
    })
}

fn check_prune(loaded: &LoadedStack, options: &PrepareOptions<'_>) -> anyhow::Result<()> {
    if loaded.model.services.is_empty() && options.prune {
        let message =
            "the file has no services, and --prune would remove the whole stack: use `shoal stack rm`";
        return Err(usage_error(message));
    }
    if options.select.is_partial() && options.prune {
        let message = "--only cannot be combined with --prune: --only leaves the other services unchanged, but \
             --prune removes them";
        return Err(usage_error(message));
    }
    Ok(())
}

/// Warns if `COMPOSE_PROJECT_NAME` would create a second stack from files that are already deployed under
/// their default name.
async fn warn_about_duplicate_stack(cluster: &mut ClusterClient, loaded: &LoadedStack) -> anyhow::Result<()> {
    let (default_name, stack_name) = (&loaded.default_name, &loaded.stack);
    if default_name != stack_name
        && !default_name.is_empty()
        && !cluster.stack_services(default_name).await?.is_empty()
    {
        warn(&[format!(
            "COMPOSE_PROJECT_NAME creates a new stack {stack_name}, although stack {default_name} already \
             exists: to update the existing stack, pass its name as the last argument of `shoal stack deploy`"
        )]);
    }
    Ok(())
}

/// Deploys a stack and waits for the outcome.
///
/// Returns an error with the exit code that matches the outcome.
pub(crate) async fn run(session: &Session, args: StackDeployArgs) -> anyhow::Result<Exit> {
    let wait = args.wait.with_dry_run(args.dry_run);
    wait.run(deploy(session, args)).await
}

async fn deploy(session: &Session, args: StackDeployArgs) -> anyhow::Result<Exit> {
    let options = PrepareOptions {
        files: &args.files,
        select: &args.select,
        stack: args.stack.clone(),
        prune: args.prune,
        resolve: args.resolve_image,
        is_deploy: true,
        build_mode: match args {
            _ if !args.files.has_build_flag() => BuildMode::Keep,
            StackDeployArgs { dry_run: true, .. } => BuildMode::Skip,
            StackDeployArgs { push: true, .. } => BuildMode::Push,
            StackDeployArgs { ship: true, .. } => BuildMode::Ship,
            _ => BuildMode::Local,
        },
        images_from: args.images_from.as_deref(),
        with_registry_auth: args.with_registry_auth,
        allow_unset: args.allow_unset,
        on_failure: args.on_failure.map(|action| match action {
            FailureActionArg::Pause => StackFailureAction::Pause,
            FailureActionArg::Rollback => StackFailureAction::Rollback,
        }),
    };
    let mut prepared = prepare(session, &options).await?;
    let deploy_options = DeployOptions {
        prune: args.prune,
        credentials: std::mem::take(&mut prepared.credentials),
        dry_run: args.dry_run,
        if_revision: args.if_revision,
        external_volumes: prepared.converted.external_volumes.clone(),
        volume_pins: Vec::new(),
        commit: prepared.commit.take(),
    };
    if args.dry_run {
        data::preview(&mut prepared, &deploy_options).await?;
        return dry_run(prepared, deploy_options, args.wait.format).await;
    }
    apply(prepared, deploy_options, args.wait).await
}

/// Submits the stack, and waits for the outcome.
async fn apply(
    mut prepared: PreparedStack,
    deploy_options: DeployOptions,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let mut summary = WaitSummary::start(wait);
    data::fill(&mut prepared, &deploy_options).await?;
    // The blobs are the data of the secrets and configs.
    for blob in &prepared.converted.blobs {
        prepared.cluster.upload(&blob.bytes).await?;
    }
    let mut deployed = prepared.submit(deploy_options).await?;
    let PreparedStack {
        mut cluster,
        stack,
        converted,
        ..
    } = prepared;
    // The deploy is committed, so its result is printed even if this listing fails.
    let after = match wait.detach && !changes_services(&deployed) {
        true => Ok(Vec::new()),
        false => cluster.stack_services(&stack).await,
    };
    replicas::record_changes(
        &mut deployed,
        &prepared.before,
        after.as_deref().unwrap_or_default(),
    );
    replicas::record_interruptions(&mut cluster, &mut deployed, &prepared.before).await;
    warn(&deployed.warnings);
    print_result(&stack, &deployed, wait.format);
    let (mut label, mut result) = (None, Ok(Exit::Success));
    if !wait.detach {
        let after = after.map_err(|error| suggest_stack_wait(error, &stack))?;
        let goals = goals(&deployed, &prepared.before, &after);
        label = success_label(&goals);
        result = outcome::follow(&mut cluster, &stack, &deployed, goals, &mut summary).await;
        if result.is_err() {
            return summary.finish(label, result);
        }
        route::print_deployed(&mut cluster, &converted.spec, wait.format).await;
    }
    // These notes come last, because the nodes now have the images.
    let specs = converted.spec.services.iter();
    failover::print_notes(
        &mut cluster,
        specs.map(|spec| (prepared.running.get(&spec.name), spec)),
    )
    .await;
    summary.finish(label, result)
}

fn changes_services(deployed: &DeployResult) -> bool {
    let mut changes = deployed.changes.iter();
    changes.any(|change| change.kind == "service" && change.action != "unchanged")
}

/// Prints the plan of a dry run and the stack revision it is based on.
async fn dry_run(
    mut prepared: PreparedStack,
    deploy_options: DeployOptions,
    format: Format,
) -> anyhow::Result<Exit> {
    let stack = prepared.stack.clone();
    // Read the revision before planning. If another deploy lands in between, `--if-revision` then rejects the
    // plan instead of accepting an outdated one.
    let rows = prepared.cluster.stacks(vec![format!("name={stack}")]).await?;
    let stored = rows
        .iter()
        .find(|row| row.stack.name.eq_ignore_ascii_case(&stack));
    let newest = stored.and_then(|row| row.stack.revisions.last());
    let latest_revision = newest.map_or(0, |revision| revision.number);
    let planned = prepared.submit(deploy_options).await?;
    warn(&planned.warnings);
    print_plan(&plan::from_deployment(&planned), format);
    let specs = prepared.converted.spec.services.iter();
    failover::print_notes(
        &mut prepared.cluster,
        specs.map(|spec| (prepared.running.get(&spec.name), spec)),
    )
    .await;
    match format {
        Format::Json => {
            let base_revision = json!({"Type": "plan", "Stack": stack, "Revision": latest_revision});
            print_line(base_revision);
        }
        // Print the hint only if the deploy would create a revision.
        Format::Table if planned.revision > latest_revision => {
            write_stdout(&format!(
                "dry run: no changes made. To apply this plan only if the stack has not been deployed \
                 since, add --if-revision {latest_revision}\n"
            ));
        }
        Format::Table => {}
    }
    Ok(Exit::Success)
}

fn print_lines(lines: impl IntoIterator<Item: std::fmt::Display>) {
    write_stdout(&String::from_iter(
        lines.into_iter().map(|line| format!("{line}\n")),
    ));
}

/// Prints a plan or a diff.
pub(crate) fn print_plan(changes: &[PlannedChange], format: Format) {
    match format {
        Format::Table if std::io::stdout().is_terminal() => {
            write_stdout(&short_digests(&plan::render::text(changes)));
        }
        Format::Table => drop(write_stdout(&plan::render::text(changes))),
        Format::Json => print_lines(plan::render::json(changes)),
    }
}

/// Lists the stack's services. In the same round trip, the client learns the cluster's level, which the deploy needs later.
async fn services_before(cluster: &mut ClusterClient, stack: &str) -> anyhow::Result<Vec<ServiceRow>> {
    let (rows, _) = cluster
        .read_both(
            async |c| c.stack_services(stack).await,
            async |c| anyhow::Ok(c.level().await.ok()),
        )
        .await?;
    Ok(rows)
}

/// Fetches the current spec of each service in `desired` that already exists, and of those that build their images, by
/// name.
async fn running_specs(
    cluster: &mut ClusterClient,
    loaded: &LoadedStack,
    desired: &[ServiceSpec],
    before: &[ServiceRow],
) -> anyhow::Result<BTreeMap<String, ServiceSpec>> {
    let names = desired.iter().map(|service| service.name.as_str());
    let owners = names.clone().filter_map(|name| build_for(&loaded.builds, name));
    let wanted: BTreeSet<&str> = owners.map(|(owner, _)| owner).chain(names).collect();
    let rows = Vec::from_iter(
        before
            .iter()
            .filter(|row| wanted.contains(row.service.name.as_str())),
    );
    let details = cluster.service_details(&rows).await?;
    let mut running = BTreeMap::new();
    for (row, detail) in rows.into_iter().zip(details) {
        let spec = ServiceSpec {
            name: row.service.name.clone(),
            settings: row.service.settings.clone(),
            template: TaskTemplate::clone(&detail.revision.template),
        };
        running.insert(row.service.name.clone(), spec);
    }
    Ok(running)
}

/// Selects the wait goal for each service. `before` and `after` are the stack's services before and after the
/// deploy.
fn goals(deployed: &DeployResult, before: &[ServiceRow], after: &[ServiceRow]) -> BTreeMap<String, Goal> {
    let services = deployed.changes.iter().filter(|change| change.kind == "service");
    let goals = services.map(|change| {
        let (old_service, new_service) = (find_service(before, &change.id), find_service(after, &change.id));
        if let Some(paused) = still_paused_rollout(old_service, new_service) {
            let name = &change.name;
            let flag = unpause_flag(paused);
            warn(&[format!(
                "the update of {name} is still paused: continue it with `shoal service update {flag} \
                 {name}`"
            )]);
        }
        (change.id.clone(), goal(change, old_service, new_service))
    });
    goals.collect()
}

fn find_service<'r>(rows: &'r [ServiceRow], id: &str) -> Option<&'r Service> {
    let row = rows.iter().find(|row| row.service.id.text() == *id);
    row.map(|row| &row.service)
}

/// Selects the wait goal for one service, from its state before and after the deploy.
fn goal(change: &StackChange, before: Option<&Service>, after: Option<&Service>) -> Goal {
    if change.action == "removed" {
        return Goal::Removed;
    }
    let is_unfinished_update = |rollout: &Rollout| {
        rollout.direction == RolloutDirection::Update && rollout.state != RolloutState::Completed
    };
    match (before, after) {
        // A deploy that creates no new service revision starts no rollout, so an earlier rollback is not its
        // outcome. An unfinished update does count, because this deploy requests the same revision.
        (Some(before), Some(after))
            if before.revision == after.revision
                && !before.rollout.as_ref().is_some_and(is_unfinished_update) =>
        {
            // With an unchanged mode and replica count, the service has no new work to do.
            let is_same_mode = before.settings.mode == after.settings.mode;
            if is_same_mode && !before.is_stopped() {
                Goal::Unchanged
            } else {
                Goal::Settled
            }
        }
        _ => Goal::Converged,
    }
}

/// Returns the rollout if it was paused before the deploy and the deploy did not restart it.
fn still_paused_rollout<'s>(before: Option<&Service>, after: Option<&'s Service>) -> Option<&'s Rollout> {
    let is_paused = |rollout: &&Rollout| rollout.state == RolloutState::Paused;
    let before = before?.rollout.as_ref().filter(is_paused)?;
    // A release at a manual pause is reported as such, with the commands that end the pause.
    let after = after
        .filter(|after| !after.awaits_promotion())?
        .rollout
        .as_ref()
        .filter(is_paused)?;
    // A restarted rollout has a new start time.
    ((before.to, before.started_at) == (after.to, after.started_at)).then_some(after)
}

/// Returns the `service update` flag that unpauses this rollout.
fn unpause_flag(paused: &Rollout) -> &'static str {
    match paused.reason {
        Some(Reason::TooManyFailures { .. }) => "--continue",
        _ => "--resume",
    }
}

/// Lists the objects that changed or, if there are none, the unchanged services.
fn change_lines(changes: &[StackChange]) -> Vec<String> {
    let is_change = |change: &StackChange| change.action != "unchanged";
    let has_changes = changes.iter().any(is_change);
    let shown = changes.iter().filter(|change| match has_changes {
        true => is_change(change),
        false => change.kind == "service",
    });
    shown.map(StackChange::summary).collect()
}

/// Prints the changes that were applied.
pub(super) fn print_result(stack: &str, deployed: &DeployResult, format: Format) {
    let changes = plan::from_deployment(deployed);
    match format {
        Format::Table => {
            print_lines(change_lines(&deployed.changes));
            print_line(format!("stack {stack} is at revision {}", deployed.revision));
        }
        Format::Json => print_lines(plan::render::deployment_json(stack, deployed, &changes)),
    }
    for change in changes {
        for note in &change.notes {
            anstream::eprintln!("note: {} {}: {}", change.kind, change.name, short_digests(note));
        }
    }
}

/// Loads this workstation's credentials for the images, by registry. Missing credentials are only a warning,
/// because the image may be public.
pub(super) fn load_credentials<'i>(
    images: impl Iterator<Item = &'i str>,
) -> BTreeMap<String, RegistryCredential> {
    let mut by_registry = BTreeMap::new();
    let mut seen_registries = BTreeSet::new();
    for image in images {
        let registry = registry_of(image).to_owned();
        if !seen_registries.insert(registry.clone()) {
            continue;
        }
        match registry_auth::for_image(image) {
            Ok(credential) => drop(by_registry.insert(registry, credential)),
            Err(error) => warn(&[format!("{error:#}")]),
        }
    }
    by_registry
}

#[cfg(test)]
pub(crate) mod tests;
