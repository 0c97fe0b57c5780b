//! `shoal run`: runs a one-off task like a local command. Streams its output, returns its exit code and
//! removes it afterwards.
//!
//! The task runs as a job with one completion, so it is rescheduled if its node is lost.

mod output;

use anyhow::Context as _;
use clap::Args;
use shoal_client::api::{ChangeWatcher, ClusterClient, TaskRow};
use shoal_client::clock::request_id;
use shoal_client::exit::{self, Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_client::view::task::note;
use shoal_proto::object::job::JobState;
use shoal_proto::object::service::{
    RestartCondition, SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::command::RUN_LABEL;
use shoal_proto::spec::container::HealthCheck;
use shoal_proto::spec::hook::Hooks;
use shoal_text::image;
use shoal_text::words::text_or_empty;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::output::JobOutput;
use super::service::update::{CreateFlags, ImageArgs, prepare_image, replace_network_ids_with_names};
use super::{timeout, warn};
use crate::flags::{self, FlagScope};

/// Help text shown after the options.
pub const HELP: &str = "Examples:\n  shoal run alpine:3.20 uname -a\n  shoal run --network shop_db -e PGHOST=db postgres:16 \
     psql -c 'reindex database shop'\n  shoal run --service shop_web ./manage.py migrate\n\
     \n\
     Exits with the command's exit code, or 125 if it could not be run. Output is read from the task's \
     log, which has a size\n\
     limit: for a dump, or other large or binary output, use `shoal exec`.";

/// The only mode that `run` accepts: a job with one completion.
const SINGLE_TASK_JOB: SchedulingMode = SchedulingMode::ReplicatedJob {
    max_concurrent: 0,
    total_completions: 1,
};

/// Arguments of `run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Use this service's image, networks, secrets and other task settings
    #[arg(long, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// Name of the job
    #[arg(long)]
    name: Option<String>,
    /// Keep the job after it exits, for `service ps` and `service logs`
    #[arg(long)]
    keep: bool,
    /// Stop and remove the job after this long, and exit with code 125
    #[arg(long, value_name = "DURATION", value_parser = shoal_text::values::parse_duration_ms)]
    timeout: Option<u64>,
    #[command(flatten)]
    flags: CreateFlags,
    #[command(flatten)]
    image: ImageArgs,
    /// Image, command and arguments; with --service, only the command and arguments
    #[arg(value_name = "IMAGE [COMMAND]", trailing_var_arg = true, num_args = 0..)]
    words: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: RunArgs) -> anyhow::Result<Exit> {
    run_job(session, args).await.map_err(exit::into_exec_failure)
}

/// Builds the job's spec, creates the job, follows it until it ends, and removes it unless `--keep` is set.
async fn run_job(session: &Session, args: RunArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut spec = match &args.service {
        Some(service) => job_from_service(&mut cluster, service, args.words).await?,
        None => job_from_image(args.words)?,
    };
    spec.name = match args.name {
        Some(name) => name,
        None => default_name(&mut cluster, args.service.as_deref()).await?,
    };
    flags::apply(&mut spec, &args.flags.0, FlagScope::Create).map_err(usage_error)?;
    if spec.settings.mode != SINGLE_TASK_JOB {
        let message =
            "`shoal run` runs a single task: for more, use `shoal service create --mode replicated-job`";
        return Err(usage_error(message));
    }
    if spec.settings.schedule.is_some() || !spec.settings.backups.is_empty() {
        return Err(usage_error(
            "`shoal run` runs once: for --schedule or --backup, use `shoal service create`",
        ));
    }
    let credential = prepare_image(&mut cluster, &mut spec, &args.image, None).await?;
    // Install the signal handlers first, so that a job interrupted during creation is still removed.
    let mut interruption = InterruptListener::listen()?;
    let created = cluster.create_service(&spec, credential).await?;
    warn(&created.warnings);
    let result = tokio::select! {
        result = timeout::with_timeout(args.timeout, follow(&mut cluster, &created.id)) => result,
        () = interruption.recv() => Ok(Exit::Interrupted),
    };
    if args.keep {
        anstream::eprintln!("job {0} is kept: `shoal service rm {0}` removes it", spec.name);
        return result;
    }
    match cluster.remove_service(&created.id).await {
        Err(error) if exit::from_error(&error) != Exit::Failure => {
            let name = &spec.name;
            let hint = format!("remove it with `shoal service rm {name}`");
            warn(&[format!("failed to remove job {name} ({hint}): {error:#}")]);
        }
        // A rejected removal means that the job is already gone.
        _ => {}
    }
    result
}

/// Returns a random name. If the caller has the deployer role and `service` is in a stack, the name gets the
/// stack's prefix, which lets the job use that stack's networks and secrets.
async fn default_name(cluster: &mut ClusterClient, service: Option<&str>) -> anyhow::Result<String> {
    // The name ends with the random suffix of a request ID.
    let name = format!("run-{}", &request_id()[15..]);

    if let Some(service) = service
        && cluster.who_am_i().await?.role == "deployer"
    {
        let stack = cluster.service(service).await?.row.stack;
        return Ok(if stack.is_empty() {
            name
        } else {
            format!("{stack}_{name}")
        });
    }
    Ok(name)
}

/// Builds a job spec from an image and an optional command.
fn job_from_image(args: Vec<String>) -> anyhow::Result<ServiceSpec> {
    let mut args = args.into_iter();
    let image = args
        .next()
        .ok_or_else(|| usage_error("an image or --service is required"))?;
    image::validate(&image).map_err(usage_error)?;
    let mut template = TaskTemplate::default();
    template.container.image = image;
    Ok(job_spec(template, args.collect()))
}

/// Builds a job spec from the task template of an existing service.
async fn job_from_service(
    cluster: &mut ClusterClient,
    service: &str,
    command: Vec<String>,
) -> anyhow::Result<ServiceSpec> {
    let detail = cluster.service(service).await?;
    let mut template = TaskTemplate::clone(&detail.revision.template);
    replace_network_ids_with_names(cluster, &mut template).await?;
    Ok(job_from_template(template, command))
}

fn job_from_template(mut template: TaskTemplate, command: Vec<String>) -> ServiceSpec {
    strip_service_settings(&mut template);
    if !command.is_empty() {
        // The health check, also the image's own, tests the service's process, which the command replaces.
        template.container.health = Some(HealthCheck::disabled());
    }
    job_spec(template, command)
}

/// Removes the settings that a job must not share with its service: host ports, network aliases, the per-node
/// replica limit and lifecycle hooks.
fn strip_service_settings(template: &mut TaskTemplate) {
    template.host_ports.clear();
    template.placement.max_replicas_per_node = 0;
    for attachment in &mut template.networks {
        attachment.aliases.clear();
    }
    template.container.hooks = Hooks::default();
}

/// Builds an unnamed job that runs `template` once, without restarts. A non-empty `command` replaces the
/// template's.
fn job_spec(mut template: TaskTemplate, command: Vec<String>) -> ServiceSpec {
    if !command.is_empty() {
        template.container.command = Some(command);
    }
    template
        .container
        .labels
        .insert(RUN_LABEL.to_owned(), String::new());
    let mut settings = ServiceSettings {
        mode: SINGLE_TASK_JOB,
        ..ServiceSettings::default()
    };
    settings.restart.condition = RestartCondition::None;
    ServiceSpec {
        name: String::new(),
        settings,
        template,
    }
}

/// Streams the task's output until the job ends, and returns the task's exit code. If the node is lost,
/// continues with the replacement task.
async fn follow(cluster: &mut ClusterClient, id: &str) -> anyhow::Result<Exit> {
    let mut changes = ChangeWatcher::new(vec![id.to_owned()]);
    let mut output = JobOutput::default();
    let mut last_pending_reason = String::new();
    loop {
        let state = cluster.service(id).await?.row.service.job.map(|job| job.state);
        let tasks = cluster.tasks(vec![format!("service={id}")]).await?;
        let newest = tasks.iter().max_by_key(|row| row.task.id);
        if let Some(row) = newest {
            output.print_new_lines(cluster, row).await?;
            let mut pending_reason = text_or_empty(row.task.plan.pending.as_deref());
            cluster.name_nodes(&mut pending_reason).await;
            if !pending_reason.is_empty() && pending_reason != last_pending_reason {
                anstream::eprintln!("waiting to be scheduled: {pending_reason}");
                last_pending_reason = pending_reason;
            }
        }
        if state.is_none_or(|state| state != JobState::Running) {
            let newest = newest.context("the job has finished, but none of its tasks were found")?;
            // `note` describes why the task ended.
            let mut reason = note(newest);
            cluster.name_nodes(&mut reason).await;
            return output.check(outcome(newest, &reason)?);
        }
        changes.next(cluster).await;
    }
}

/// Returns the task's exit code, or an error with the reason if it failed without one.
fn outcome(row: &TaskRow, reason: &str) -> anyhow::Result<Exit> {
    let status = &row.task.status;
    match status.exit_code {
        Some(code) => Ok(Exit::Command(u8::try_from(code).unwrap_or(u8::MAX))),
        None if status.state == TaskState::Complete => Ok(Exit::Success),
        None => Err(ExitError::with(
            Exit::RolloutFailed,
            format!("{}: {reason}", status.state),
        )),
    }
}

/// Listens for SIGINT and SIGTERM.
struct InterruptListener {
    sigint: Signal,
    sigterm: Signal,
}

impl InterruptListener {
    fn listen() -> std::io::Result<Self> {
        Ok(Self {
            sigint: signal(SignalKind::interrupt())?,
            sigterm: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for either signal. Returns immediately if one has arrived since the handlers were installed.
    async fn recv(&mut self) {
        tokio::select! {
            _ = self.sigint.recv() => {}
            _ = self.sigterm.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustix::process::{Signal, getpid, kill_process};
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::spec::hook::Hook;

    use super::{InterruptListener, job_from_template, strip_service_settings};

    #[test]
    fn command_disables_the_health_check_of_the_image() {
        let test = |command| {
            let job = job_from_template(TaskTemplate::default(), command);
            job.template.container.health.map(|health| health.test)
        };
        assert_eq!(test(vec!["migrate".to_owned()]).unwrap(), ["NONE"]);
        assert_eq!(test(Vec::new()), None);
    }

    #[test]
    fn job_does_not_inherit_service_hooks() {
        let mut template = TaskTemplate::default();
        template.container.image = "nginx".to_owned();
        let mut job = template.clone();
        job.container.hooks.post_start = vec![Hook::default()];
        job.container.hooks.pre_stop = vec![Hook::default()];
        strip_service_settings(&mut job);
        assert_eq!(job, template);
    }

    #[tokio::test]
    async fn delivers_a_signal_received_during_job_creation() {
        let mut interruption = InterruptListener::listen().unwrap();
        kill_process(getpid(), Signal::TERM).unwrap();
        // Stands in for the time that creating the job takes.
        tokio::task::yield_now().await;
        let received = tokio::time::timeout(Duration::from_secs(30), interruption.recv()).await;
        received.expect("a signal sent before recv is still delivered");
    }
}
