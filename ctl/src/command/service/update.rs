//! `shoal service create`, `update` and `rollback`: the commands that change a service's revision. They build
//! a spec from the flags, pin its image to a digest, submit it and wait for the rollout.
//!
//! A spec has a task template, whose change creates a new revision and replaces the tasks, and settings such
//! as the replica count. When waiting, `Goal::Converged` treats a rollback as a failure, and `Goal::Settled`
//! accepts it.

use clap::{Arg, ArgMatches, Args, FromArgMatches};
use shoal_client::api::{
    ClusterClient, ConflictRetry, RegistryCredential, RollbackOptions, ServiceDetail, ServiceRow,
};
use shoal_client::exit::{self, Exit, usage_error};
use shoal_client::plan::{self, interruption};
use shoal_client::registry_auth;
use shoal_client::restored_secrets::RestoredSecrets;
use shoal_client::session::Session;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::{NetworkTarget, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{RolloutAction, RolloutDirection};
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::render::output::{Format, print_line};
use shoal_terminal::wait::{self, Goal, WaitArgs, WaitSummary};
use shoal_text::image;

use crate::command::images::{ImageResolver, resolved_image_of, set_resolved_image};
use crate::command::stack::deploy::print_plan;
use crate::command::stack::history::confirm_secrets;
use crate::command::{failover, warn};
use crate::flags::{self, FlagScope};

/// Arguments of `service create`.
#[derive(Debug, Args)]
pub struct ServiceCreateArgs {
    /// Service name
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    flags: CreateFlags,
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
    /// Image, followed by an optional command and its arguments
    #[arg(value_name = "IMAGE [COMMAND]", required = true, trailing_var_arg = true, num_args = 1..)]
    words: Vec<String>,
}

/// Arguments of `service update`.
#[derive(Debug, Args)]
pub struct ServiceUpdateArgs {
    #[command(flatten)]
    flags: UpdateFlags,
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
    /// Only show the planned changes
    #[arg(long, conflicts_with = "action")]
    pub(super) dry_run: bool,
    /// Roll back to the previous revision
    #[arg(long, group = "action")]
    rollback: bool,
    #[command(flatten)]
    action: RolloutActionArgs,
    /// Service name, ID or unique ID prefix
    pub(crate) service: String,
}

/// Flags that control an update in progress.
#[derive(Debug, Clone, Copy, Args)]
struct RolloutActionArgs {
    /// Pause the update; replacements in progress finish, and the other old tasks keep running
    #[arg(long, group = "action")]
    pause: bool,
    /// Resume an update that was paused manually
    #[arg(long, group = "action")]
    resume: bool,
    /// Continue an update that was paused by task failures, starting with the failed replicas
    #[arg(long = "continue", group = "action")]
    proceed: bool,
    /// Abort the update and roll all tasks back to the last good revision
    #[arg(long, group = "action")]
    abort: bool,
    /// Stop the tasks that wait for other replicas, even if the service then goes down, and confirm that a task on a
    /// node that is down no longer writes to shared storage
    #[arg(long, group = "action")]
    interrupt: bool,
}

impl RolloutActionArgs {
    fn selected(self) -> Option<RolloutAction> {
        let actions = [
            (self.pause, RolloutAction::Pause),
            (self.resume, RolloutAction::Resume),
            (self.proceed, RolloutAction::Continue),
            (self.abort, RolloutAction::Abort),
            (self.interrupt, RolloutAction::Interrupt),
        ];
        let mut actions = actions.into_iter();
        actions.find(|(is_set, _)| *is_set).map(|(_, action)| action)
    }
}

/// Flags that control image resolution.
#[derive(Debug, Clone, Args)]
pub struct ImageArgs {
    /// Do not query the registry to resolve the image digest
    #[arg(long)]
    no_resolve_image: bool,
    /// Send this workstation's credentials for the image's registry to the cluster
    #[arg(long)]
    with_registry_auth: bool,
}

/// Arguments of `service rollback`.
#[derive(Debug, Args)]
pub struct ServiceRollbackArgs {
    /// Revision to roll back to; defaults to the previous one
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    to: u64,
    /// Also restore the settings: replicas, policies and labels
    #[arg(long)]
    settings: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
    /// Service name, ID or unique ID prefix
    pub(crate) service: String,
}

/// The spec flags of `service create` or `service update`, generated from the table in the `flags` module.
#[derive(Debug, Clone)]
pub struct SpecFlags<const IS_UPDATE: bool>(pub(crate) ArgMatches);

pub(crate) type CreateFlags = SpecFlags<false>;
type UpdateFlags = SpecFlags<true>;

impl<const IS_UPDATE: bool> FromArgMatches for SpecFlags<IS_UPDATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

impl<const IS_UPDATE: bool> Args for SpecFlags<IS_UPDATE> {
    fn augment_args(command: clap::Command) -> clap::Command {
        match IS_UPDATE {
            true => flags::add_to(command, FlagScope::Update),
            false => flags::add_to(command, FlagScope::Create),
        }
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command).mut_args(|a: Arg| a.required(false))
    }
}

pub(crate) async fn create(session: &Session, args: ServiceCreateArgs) -> anyhow::Result<Exit> {
    let mut positionals = args.words.into_iter();
    let image = positionals.next().unwrap_or_default();
    let command: Vec<String> = positionals.collect();
    let mut spec = ServiceSpec {
        // The default name ends with the random suffix of a request ID.
        name: args
            .name
            .unwrap_or_else(|| format!("service-{}", &shoal_client::clock::request_id()[15..])),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    };
    image::validate(&image).map_err(usage_error)?;
    spec.template.container.image = image;
    spec.template.container.command = (!command.is_empty()).then_some(command);
    flags::apply(&mut spec, &args.flags.0, FlagScope::Create).map_err(usage_error)?;
    let mut cluster = session.cluster().await?;
    let credential = prepare_image(&mut cluster, &mut spec, &args.image, None).await?;
    let created = cluster.create_service(&spec, credential).await?;
    warn(&created.warnings);
    args.wait.print_accepted(&format!("{}\n", created.id));
    let mut summary = WaitSummary::start(args.wait);
    let goals = wait::same_goal(vec![created.id], Goal::Converged);
    let result = wait::follow(&mut cluster, goals, &mut summary, async |_| false).await;
    if result.is_ok() {
        failover::print_notes(&mut cluster, [(None, &spec)]).await;
    }
    summary.finish(Some(wait::CONVERGED), result)
}

/// Pins the image to a digest, and returns the registry credentials if `--with-registry-auth` is set.
/// Validates the spec with a dry run first, so that an invalid spec fails without waiting for a slow
/// registry.
pub(crate) async fn prepare_image(
    cluster: &mut ClusterClient,
    spec: &mut ServiceSpec,
    args: &ImageArgs,
    existing: Option<&ServiceDetail>,
) -> anyhow::Result<Option<RegistryCredential>> {
    let image = spec.template.container.image.clone();
    let credential = if args.with_registry_auth {
        Some(registry_auth::for_image(&image)?)
    } else {
        None
    };
    if !args.no_resolve_image && spec.template.container.image_digest.is_none() && !image.contains('@') {
        let id = existing.map(|detail| detail.row.service.id.to_string());
        cluster.validate_service(spec, id.as_deref()).await?;
        let credentials = credential
            .clone()
            .map(|credential| (registry_of(&image).to_owned(), credential));
        let credentials = credentials.into_iter().collect();
        let current = existing
            .map(|detail| &*detail.revision.template)
            .filter(|current| current.container.image == image);
        let mut resolver = ImageResolver::new(cluster, &credentials);
        resolver.pin(spec, current).await?;
        return Ok(resolver.accepted_credentials().pop());
    }
    Ok(credential)
}

pub(crate) async fn update(session: &Session, args: ServiceUpdateArgs) -> anyhow::Result<Exit> {
    let action = args.action.selected();
    if (args.rollback || action.is_some()) && flags::any_present(&args.flags.0, FlagScope::Update) {
        let message = "--rollback, --pause, --resume, --continue, --interrupt and --abort cannot be combined with other changes";
        return Err(usage_error(message));
    }
    if args.rollback {
        return update_rollback(session, args).await;
    }
    if let Some(action) = action {
        return control_rollout(session, args, action).await;
    }
    if !flags::any_present(&args.flags.0, FlagScope::Update) {
        let message = "nothing to change: specify at least one flag; see `shoal service update --help`";
        return Err(usage_error(message));
    }
    let mut cluster = session.cluster().await?;
    let mut detail = cluster.service(&args.service).await?;
    let mut spec = updated_spec(&mut cluster, &detail, &args.flags.0).await?;
    let (mut credential, mut pinned) = (None, None);
    if flags::any_of(&args.flags.0, &["image"]) || args.image.with_registry_auth {
        credential = prepare_image(&mut cluster, &mut spec, &args.image, Some(&detail)).await?;
        pinned = Some(spec.template.clone());
    }
    failover::print_notes(&mut cluster, [(Some(&detail.spec()), &spec)]).await;
    if args.dry_run {
        return dry_run(&mut cluster, &detail, spec, args.wait.format).await;
    }
    let id = detail.row.service.id.to_string();
    let mut retry = ConflictRetry::new(format!("service {}", spec.name));
    let response = loop {
        let written = cluster.update_service(&detail, &spec, credential.clone()).await;
        if let Some(response) = retry.check(written).await? {
            break response;
        }
        detail = cluster.service(&id).await?;
        spec = updated_spec(&mut cluster, &detail, &args.flags.0).await?;
        // The lookup in the registry is still valid.
        if let Some(pinned) = &pinned
            && pinned.container.image == spec.template.container.image
            && spec.template.container.image_digest.is_none()
        {
            set_resolved_image(&mut spec, resolved_image_of(pinned));
        }
    };
    warn(&response.warnings);
    args.wait.print_accepted(&format!("{}\n", spec.name));
    // The templates cannot be compared here, because the manager replaces the names in them with IDs.
    let has_new_revision = response.revision != detail.revision.number;
    if has_new_revision {
        warn_about_interruption(&mut cluster, &detail.row).await;
    }
    // A rollback is this command's failure only if it has started the update, or repeats the command that did.
    let service = &detail.row.service;
    let goal = if has_new_revision || (spec.settings == service.settings && !has_rollback(service)) {
        Goal::Converged
    } else {
        Goal::Settled
    };
    wait::services(&mut cluster, vec![id], goal, args.wait).await
}

/// Applies the flags of `service update` to the service's current spec. Prints nothing, so that it can be repeated.
async fn updated_spec(
    cluster: &mut ClusterClient,
    detail: &ServiceDetail,
    matches: &ArgMatches,
) -> anyhow::Result<ServiceSpec> {
    let mut spec = detail.spec();
    if flags::any_of(matches, &["network-add", "network-rm"]) {
        replace_network_ids_with_names(cluster, &mut spec.template).await?;
    }
    flags::apply(&mut spec, matches, FlagScope::Update).map_err(usage_error)?;
    if flags::any_of(matches, &["image"]) {
        image::validate(&spec.template.container.image).map_err(usage_error)?;
    }
    Ok(spec)
}

/// Returns whether the service's latest rollout is a rollback.
fn has_rollback(service: &Service) -> bool {
    let rollout = service.rollout.as_ref();
    rollout.is_some_and(|rollout| rollout.direction == RolloutDirection::Rollback)
}

/// Has the manager validate an update, and prints its plan.
async fn dry_run(
    cluster: &mut ClusterClient,
    detail: &ServiceDetail,
    spec: ServiceSpec,
    format: Format,
) -> anyhow::Result<Exit> {
    let id = detail.row.service.id.to_string();
    cluster.validate_service(&spec, Some(id.as_str())).await?;
    if detail.row.running > 0 && !plan::starts_release(&detail.revision.template, &spec) {
        warn(interruption::for_change(detail, &spec, RolloutDirection::Update).as_slice());
    }
    print_plan(
        &plan::from_deployment(&plan::update_of(detail, spec, cluster.spec_names().await?, false)),
        format,
    );
    if format == Format::Table {
        print_line("dry run: no changes made");
    }
    Ok(Exit::Success)
}

/// Warns if the rollout that has just started interrupts the service. The change is committed, so a failed read is
/// not an error.
pub(super) async fn warn_about_interruption(cluster: &mut ClusterClient, before: &ServiceRow) {
    if let Ok(after) = cluster.service(&before.service.id.text()).await {
        warn(interruption::for_started(before, &after).as_slice());
    }
}

/// Replaces the network IDs in a template with names, so that flags can match them. The cluster resolves the
/// names again.
pub(crate) async fn replace_network_ids_with_names(
    cluster: &mut ClusterClient,
    template: &mut TaskTemplate,
) -> anyhow::Result<()> {
    // The cluster attaches the ingress network again if the service needs it.
    let ingress = NetworkTarget::Cluster(ingress_network());
    template
        .networks
        .retain(|attachment| attachment.network != ingress);
    for attachment in &mut template.networks {
        if let NetworkTarget::Cluster(id) = &attachment.network {
            let network = cluster.network(&id.to_string()).await?;
            attachment.network = NetworkTarget::Named(network.network.spec.name);
        }
    }
    Ok(())
}

pub(crate) async fn rollback(session: &Session, args: ServiceRollbackArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let options = RollbackOptions {
        to_revision: args.to,
        settings: args.settings,
        run_jobs: false,
    };
    let before = match cluster.service(&args.service).await {
        // The rollback is denied too, and the audit log then records the attempt.
        Err(error) if exit::from_error(&error) == Exit::Denied => None,
        result => Some(result?),
    };
    if let Some(before) = &before {
        let secrets = restored_secrets(&mut cluster, before, args.to).await?;
        // `service update --rollback` has no such flag, so the error names the command.
        confirm_secrets(secrets, args.confirm, "--yes to `shoal service rollback`").await?;
    }
    let response = cluster.rollback_service(&args.service, options).await?;
    warn(&response.warnings);
    args.wait.print_accepted(&format!("{}\n", args.service));
    if let Some(before) = before {
        warn_about_interruption(&mut cluster, &before.row).await;
    }
    wait::services(&mut cluster, vec![response.id], Goal::Settled, args.wait).await
}

/// Returns the secrets that a rollback to revision `to` would restore. Zero selects the managers' default.
async fn restored_secrets(
    cluster: &mut ClusterClient,
    detail: &ServiceDetail,
    to: u64,
) -> anyhow::Result<RestoredSecrets> {
    let service = &detail.row.service;
    let mut others = cluster.revisions(&service.name).await?;
    others.retain(|revision| revision.digest != detail.revision.digest);
    let default = service.default_rollback_target(|id| others.iter().any(|revision| revision.id == id));
    let target = others.iter().find(|revision| match to {
        0 => Some(revision.id) == default,
        number => revision.number == number,
    });
    match target {
        Some(target) => RestoredSecrets::in_service(cluster, detail, &target.template).await,
        // The managers reject this rollback.
        None => Ok(RestoredSecrets::default()),
    }
}

/// Handles `service update --rollback`, which exists for compatibility with Swarm.
async fn update_rollback(session: &Session, args: ServiceUpdateArgs) -> anyhow::Result<Exit> {
    let options = ServiceRollbackArgs {
        to: 0,
        settings: false,
        confirm: ConfirmArgs { force: false },
        wait: args.wait,
        service: args.service,
    };
    rollback(session, options).await
}

/// Handles `--pause`, `--resume`, `--continue`, `--interrupt` and `--abort`.
async fn control_rollout(
    session: &Session,
    args: ServiceUpdateArgs,
    action: RolloutAction,
) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let detail = cluster.service(&args.service).await?;
    let response = cluster.control_rollout(&args.service, action).await?;
    warn(&response.warnings);
    args.wait.print_accepted(&format!("{}\n", args.service));
    let goal = match action {
        // Replacements in progress finish on their own, so there is no goal to wait for.
        RolloutAction::Pause => return Ok(Exit::Success),
        RolloutAction::Abort => {
            warn_about_interruption(&mut cluster, &detail.row).await;
            return wait::aborted(&mut cluster, vec![response.id], args.wait).await;
        }
        // An interruption also ends the wait for the writer of a removed service.
        _ if detail.row.service.removed_at.is_some() => Goal::Removed,
        // When the resumed rollout is itself a rollback, completing it is not a failure.
        _ if has_rollback(&detail.row.service) => Goal::Settled,
        _ => Goal::Converged,
    };
    wait::services(&mut cluster, vec![response.id], goal, args.wait).await
}
