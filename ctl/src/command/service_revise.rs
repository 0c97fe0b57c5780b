//! `shoal service create`, `update` and `rollback`: the commands that change a service's revision. They build
//! a spec from the flags, pin its image to a digest, submit it and wait for the rollout.

use clap::{Arg, ArgMatches, Args, FromArgMatches};
use shoal_proto::network::ingress_network;
use shoal_proto::registry::registry_of;
use shoal_proto::service::{NetworkTarget, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::update::{Direction, Rollout, Steering};

use super::images::{self, Resolver};
use super::warn;
use crate::client::{Cluster, Credential, Rollback, ServiceDetail};
use crate::exit::{Ends, Exit};
use crate::flags::{self, On};
use crate::session::Session;
use crate::wait::{self, Goal, WaitArgs};
use crate::{image, registry_auth};

/// Arguments of `service create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Service name
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    flags: CreateFlags,
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Image, followed by an optional command and its arguments
    #[arg(value_name = "IMAGE [COMMAND]", required = true, trailing_var_arg = true, num_args = 1..)]
    words: Vec<String>,
}

/// Arguments of `service update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    #[command(flatten)]
    flags: UpdateFlags,
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Roll back to the previous revision
    #[arg(long, group = "word")]
    rollback: bool,
    #[command(flatten)]
    word: WordArgs,
    /// Service name, ID or unique prefix
    service: String,
}

/// Flags that control an update in progress.
#[derive(Debug, Clone, Copy, Args)]
struct WordArgs {
    /// Pause the update; replacements in progress finish, and the other old tasks keep running
    #[arg(long, group = "word")]
    pause: bool,
    /// Resume an update that was paused manually
    #[arg(long, group = "word")]
    resume: bool,
    /// Continue an update that was paused by task failures, and reset the failure count
    #[arg(long = "continue", group = "word")]
    go_on: bool,
    /// Abort the update and roll all tasks back to the last good revision
    #[arg(long, group = "word")]
    abort: bool,
}

impl WordArgs {
    fn said(self) -> Option<Steering> {
        let words = [
            (self.pause, Steering::Pause),
            (self.resume, Steering::Resume),
            (self.go_on, Steering::Continue),
            (self.abort, Steering::Abort),
        ];
        let mut words = words.into_iter();
        words.find(|(said, _)| *said).map(|(_, word)| word)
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
pub struct RollbackArgs {
    /// Revision to roll back to; defaults to the previous one
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    to: u64,
    /// Also restore the settings: replicas, policies and labels
    #[arg(long)]
    settings: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name, ID or unique prefix
    service: String,
}

/// The spec flags of `service create`, generated from the table in the `flags` module.
#[derive(Debug, Clone)]
pub struct CreateFlags(ArgMatches);

/// The spec flags of `service update`, generated from the table in the `flags` module.
#[derive(Debug, Clone)]
pub struct UpdateFlags(ArgMatches);

impl CreateFlags {
    pub(super) const fn matches(&self) -> &ArgMatches {
        &self.0
    }
}

macro_rules! flags_of_the_table {
    ($name:ident, $on:expr) => {
        impl FromArgMatches for $name {
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
                Ok(Self(matches.clone()))
            }
            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                self.0 = matches.clone();
                Ok(())
            }
        }

        impl Args for $name {
            fn augment_args(command: clap::Command) -> clap::Command {
                flags::add_to(command, $on)
            }
            fn augment_args_for_update(command: clap::Command) -> clap::Command {
                flags::add_to(command, $on).mut_args(|a: Arg| a.required(false))
            }
        }
    };
}

flags_of_the_table!(CreateFlags, On::Create);
flags_of_the_table!(UpdateFlags, On::Update);

pub(super) fn usage(error: anyhow::Error) -> anyhow::Error {
    Ends::with(Exit::Usage, format!("{error:#}"))
}

pub(super) async fn create(session: &Session, args: CreateArgs) -> anyhow::Result<Exit> {
    args.wait.carry_out(make(session, args)).await
}

async fn make(session: &Session, args: CreateArgs) -> anyhow::Result<Exit> {
    let mut words = args.words.into_iter();
    let image = words.next().unwrap_or_default();
    let command: Vec<String> = words.collect();
    let mut spec = ServiceSpec {
        name: args
            .name
            .unwrap_or_else(|| format!("service-{}", &crate::clock::request_id()[15..])),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    };
    image::check(&image).map_err(|why| Ends::with(Exit::Usage, why))?;
    spec.template.container.image = image;
    spec.template.container.command = (!command.is_empty()).then_some(command);
    flags::apply(&mut spec, &args.flags.0, On::Create).map_err(usage)?;
    let mut cluster = session.cluster().await?;
    let credential = prepare_image(&mut cluster, &mut spec, &args.image, None).await?;
    let created = cluster.create_service(&spec, credential).await?;
    warn(&created.warnings);
    args.wait.say(&format!("{}\n", created.id));
    let exit = wait::services(&mut cluster, vec![created.id], Goal::Converged, args.wait).await?;
    images::warn_of_anonymous_volumes(&mut cluster, [&spec].into_iter()).await;
    Ok(exit)
}

/// Pins the image to a digest, and returns the registry credentials if `--with-registry-auth` is set.
/// Validates the spec with a dry run first, so that an invalid spec fails without waiting for a slow
/// registry.
pub(super) async fn prepare_image(
    cluster: &mut Cluster,
    spec: &mut ServiceSpec,
    args: &ImageArgs,
    existing: Option<&ServiceDetail>,
) -> anyhow::Result<Option<Credential>> {
    let image = spec.template.container.image.clone();
    let credential = if args.with_registry_auth {
        Some(registry_auth::for_image(&image)?)
    } else {
        None
    };
    if !args.no_resolve_image && spec.template.container.image_digest.is_none() && !image.contains('@') {
        let id = existing.map(|seen| (seen.row.service.id.to_string(), seen.row.service.meta.version));
        cluster
            .check_service(spec, id.as_ref().map(|(id, version)| (id.as_str(), *version)))
            .await?;
        let credentials = credential
            .iter()
            .map(|credential| (registry_of(&image).to_owned(), credential.clone()))
            .collect();
        let current = existing
            .map(|seen| &*seen.revision.template)
            .filter(|current| current.container.image == image);
        Resolver::new(cluster, &credentials).pin(spec, current).await?;
    }
    Ok(credential)
}

pub(super) async fn update(session: &Session, args: UpdateArgs) -> anyhow::Result<Exit> {
    args.wait.carry_out(change(session, args)).await
}

async fn change(session: &Session, args: UpdateArgs) -> anyhow::Result<Exit> {
    let word = args.word.said();
    if (args.rollback || word.is_some()) && flags::any_given(&args.flags.0, On::Update) {
        let words =
            "--rollback, --pause, --resume, --continue and --abort change nothing else: give them alone";
        return Err(Ends::with(Exit::Usage, words));
    }
    if args.rollback {
        return go_back(session, args).await;
    }
    if let Some(word) = word {
        return steer(session, args, word).await;
    }
    if !flags::any_given(&args.flags.0, On::Update) {
        let words = "nothing to change: give at least one flag; `shoal service update --help` lists them";
        return Err(Ends::with(Exit::Usage, words));
    }
    let mut cluster = session.cluster().await?;
    let seen = cluster.service(&args.service).await?;
    let mut spec = ServiceSpec {
        name: seen.row.service.name.clone(),
        settings: seen.row.service.settings.clone(),
        template: (*seen.revision.template).clone(),
    };
    if flags::any_of(&args.flags.0, &["network-add", "network-rm"]) {
        name_networks(&mut cluster, &mut spec.template).await?;
    }
    flags::apply(&mut spec, &args.flags.0, On::Update).map_err(usage)?;
    let image_given = flags::any_of(&args.flags.0, &["image"]);
    if image_given {
        image::check(&spec.template.container.image).map_err(|why| Ends::with(Exit::Usage, why))?;
    }
    let id = seen.row.service.id.to_string();
    let credential = if image_given || args.image.with_registry_auth {
        prepare_image(&mut cluster, &mut spec, &args.image, Some(&seen)).await?
    } else {
        None
    };
    let written = cluster
        .update_service(&id, seen.row.service.meta.version, &spec, credential)
        .await?;
    warn(&written.warnings);
    args.wait.say(&format!("{}\n", args.service));
    // A change to the settings alone starts no rollout, so an earlier rollback must not count as this
    // update's failure.
    let goal = if spec.template == *seen.revision.template {
        Goal::Settled
    } else {
        Goal::Converged
    };
    wait::services(&mut cluster, vec![id], goal, args.wait).await
}

/// Replaces the network IDs in a template with names, so that flags can match them. The cluster resolves the
/// names again.
pub(super) async fn name_networks(cluster: &mut Cluster, template: &mut TaskTemplate) -> anyhow::Result<()> {
    // The cluster attaches the ingress network again if the service needs it.
    let ingress = NetworkTarget::Cluster(ingress_network());
    template.networks.retain(|used| used.network != ingress);
    for used in &mut template.networks {
        if let NetworkTarget::Cluster(id) = &used.network {
            let network = cluster.network(&id.to_string()).await?;
            used.network = NetworkTarget::Named(network.network.spec.name);
        }
    }
    Ok(())
}

pub(super) async fn rollback(session: &Session, args: RollbackArgs) -> anyhow::Result<Exit> {
    args.wait.carry_out(roll_back(session, args)).await
}

async fn roll_back(session: &Session, args: RollbackArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let back = Rollback {
        to_revision: args.to,
        settings: args.settings,
    };
    let written = cluster.rollback_service(&args.service, back).await?;
    warn(&written.warnings);
    args.wait.say(&format!("{}\n", args.service));
    wait::services(&mut cluster, vec![written.id], Goal::Settled, args.wait).await
}

/// Handles `service update --rollback`, which exists for compatibility with Swarm.
async fn go_back(session: &Session, args: UpdateArgs) -> anyhow::Result<Exit> {
    let back = RollbackArgs {
        to: 0,
        settings: false,
        wait: args.wait,
        service: args.service,
    };
    roll_back(session, back).await
}

async fn steer(session: &Session, args: UpdateArgs, word: Steering) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let seen = cluster.service(&args.service).await?;
    let written = cluster.steer_service(&args.service, word).await?;
    warn(&written.warnings);
    args.wait.say(&format!("{}\n", args.service));
    let leads_back = |rollout: &Rollout| rollout.direction == Direction::Rollback;
    let goal = match word {
        // Replacements in progress finish on their own, so there is no goal to wait for.
        Steering::Pause => return Ok(Exit::Done),
        Steering::Abort => Goal::Settled,
        // When the resumed rollout is itself a rollback, completing it is not a failure.
        _ if seen.row.service.rollout.as_ref().is_some_and(leads_back) => Goal::Settled,
        _ => Goal::Converged,
    };
    wait::services(&mut cluster, vec![written.id], goal, args.wait).await
}
