//! `shoal job`: runs, suspends and inspects scheduled jobs.

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use shoal_client::api::{ChangeWatcher, ClusterClient};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_proto::calendar::local_time;
use shoal_proto::object::job::{JobAction, JobRun, JobRunState, JobRuns};
use shoal_proto::object::service::Service;
use shoal_proto::spec::schedule::Schedule;
use shoal_terminal::render::listing::{Listing, ViewArgs};
use shoal_terminal::render::output::print_line;
use shoal_text::escape;
use shoal_text::values::format_duration;
use shoal_text::words::{count_of, or_dash, text_or_empty};

use super::service::logs::{LogFlags, print_logs};
use super::timeout::WithTimeout;

/// Subcommands of `shoal job`.
#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Start a run now, and wait for its result
    #[command(
        after_help = "Exits with code 5 unless the run completes.\n\nExample:\n  shoal job run shop_report"
    )]
    Run(WithTimeout<JobRunArgs>),
    /// Start no more runs on the schedule; an active run continues
    #[command(after_help = "Example:\n  shoal job suspend shop_report")]
    Suspend {
        /// Name of the scheduled job
        service: String,
    },
    /// Follow the schedule again, from its next time
    #[command(after_help = "Example:\n  shoal job resume shop_report")]
    Resume {
        /// Name of the scheduled job
        service: String,
    },
    /// List the recent runs, and the times that were skipped or missed
    #[command(after_help = "Example:\n  shoal job history shop_report")]
    History {
        #[command(flatten)]
        view: ViewArgs,
        /// Name of the scheduled job
        service: String,
    },
    /// Print the output of one run
    #[command(after_help = "Example:\n  shoal job logs --run 12 shop_report")]
    Logs {
        /// Number of the run; the latest by default
        #[arg(long, value_name = "N")]
        run: Option<u64>,
        #[command(flatten)]
        flags: LogFlags,
        /// Name of the scheduled job
        service: String,
    },
}

/// Arguments of `job run`.
#[derive(Debug, Args)]
pub struct JobRunArgs {
    /// Stop a run that is still active
    #[arg(long)]
    replace: bool,
    /// Exit immediately instead of waiting for the result
    #[arg(short, long)]
    detach: bool,
    /// Name of the scheduled job
    pub(crate) service: String,
}

impl JobCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Run(args) => {
                let cluster = session.cluster().await?;
                args.run(|args| run_now(cluster, args)).await
            }
            Self::Suspend { service } => steer(session.cluster().await?, &service, JobAction::Suspend).await,
            Self::Resume { service } => steer(session.cluster().await?, &service, JobAction::Resume).await,
            Self::History { view, service } => {
                view.list(session, async |cluster| history(cluster, &service).await)
                    .await
            }
            Self::Logs { run, flags, service } => logs(session.cluster().await?, &service, run, flags).await,
        }
    }
}

async fn steer(mut cluster: ClusterClient, name: &str, action: JobAction) -> anyhow::Result<Exit> {
    cluster.steer_job(name, action).await?;
    print_line(name);
    Ok(Exit::Success)
}

async fn run_now(mut cluster: ClusterClient, args: JobRunArgs) -> anyhow::Result<Exit> {
    let Service { id, name, .. } = cluster.service(&args.service).await?.row.service;
    let action = if args.replace {
        JobAction::Replace
    } else {
        JobAction::Run
    };
    let number = cluster.steer_job(&name, action).await?;
    print_line(format!("started run {number} of {name}"));
    if args.detach {
        return Ok(Exit::Success);
    }
    let run = wait_for_end(&mut cluster, &id.to_string(), number).await?;
    let result = match run.state {
        JobRunState::Complete => {
            print_line(format!("run {number} completed in {}", duration(&run)));
            return Ok(Exit::Success);
        }
        JobRunState::Failed => format!("failed: {}", detail(&mut cluster, &run).await),
        state => format!("was {state}"),
    };
    let message = format!("run {number} of {name} {result}; see `shoal job logs --run {number} {name}`");
    Err(ExitError::with(Exit::RolloutFailed, message))
}

/// Waits until a run has ended, and prints each new reason for which a task is pending.
async fn wait_for_end(cluster: &mut ClusterClient, id: &str, number: u64) -> anyhow::Result<JobRun> {
    let mut changes = ChangeWatcher::new(vec![id.to_owned()]);
    let mut printed = String::new();
    loop {
        let service = cluster.service(id).await?.row.service;
        let run = find_run(&service, number)?;
        if !run.state.is_active() {
            return Ok(run.clone());
        }
        let reason = pending_reason(cluster, &service).await?;
        if !reason.is_empty() && reason != printed {
            anstream::eprintln!("waiting: {}", escape::line(&reason));
            printed = reason;
        }
        changes.next(cluster).await;
    }
}

/// Returns the reason why a task of the job is pending, or an empty string.
async fn pending_reason(cluster: &mut ClusterClient, job: &Service) -> anyhow::Result<String> {
    let tasks = cluster.tasks(vec![format!("service={}", job.id)]).await?;
    let mut reason = text_or_empty(tasks.iter().find_map(|row| row.task.plan.pending.as_deref()));
    cluster.name_nodes(&mut reason).await;
    Ok(reason)
}

async fn history(cluster: &mut ClusterClient, name: &str) -> anyhow::Result<Listing> {
    let service = cluster.service(name).await?.row.service;
    let (schedule, runs) = scheduled(&service)?;
    let mut items = Vec::new();
    for run in &runs.history {
        let number = or_dash(&text_or_empty(run.number.as_ref())).to_owned();
        let trigger = if run.instants == 0 { "manual" } else { "schedule" };
        let detail = if run.state.is_active() {
            pending_reason(cluster, &service).await?
        } else {
            detail(cluster, run).await
        };
        items.push(ListItem {
            id: number.clone(),
            data: json!({
                "Run": run.number,
                "Time": inspect::time(run.at),
                "Trigger": trigger,
                "State": run.state.to_string(),
                "Duration": duration(run),
                "Detail": detail,
            }),
            cells: vec![
                number,
                local_time(schedule, run.at),
                trigger.to_owned(),
                run.state.to_string(),
                duration(run),
                detail,
            ],
        });
    }
    let header = ["RUN", "TIME", "TRIGGER", "STATE", "DURATION", "DETAIL"];
    Ok(Listing::new(&header, items).optional(&["TRIGGER", "DURATION"]))
}

async fn logs(
    mut cluster: ClusterClient,
    name: &str,
    run: Option<u64>,
    flags: LogFlags,
) -> anyhow::Result<Exit> {
    let service = cluster.service(name).await?.row.service;
    let Some(number) = run.or(scheduled(&service)?.1.latest().and_then(|run| run.number)) else {
        bail!("job {name} has not run yet: start a run with `shoal job run {name}`");
    };
    find_run(&service, number)?;
    let mut tasks = cluster.tasks(vec![format!("service={}", service.id)]).await?;
    tasks.retain(|row| row.task.plan.replica_set == number && row.task.plan.node.is_some());
    ensure!(
        !tasks.is_empty(),
        "run {number} of {name} has no logs: its tasks have not started, or have left the task history; \
         see `shoal service ps {name}`"
    );
    let ids = tasks.iter().map(|row| row.task.id.to_string()).collect();
    print_logs(cluster, ids, flags).await
}

fn scheduled(service: &Service) -> anyhow::Result<(&Schedule, &JobRuns)> {
    match (&service.settings.schedule, &service.runs) {
        (Some(policy), Some(runs)) => Ok((&policy.schedule, runs)),
        _ => bail!(
            "service {0} has no schedule: see its tasks with `shoal service ps {0}`",
            service.name
        ),
    }
}

fn find_run(service: &Service, number: u64) -> anyhow::Result<&JobRun> {
    let (name, (_, runs)) = (&service.name, scheduled(service)?);
    let run = runs.history.iter().find(|run| run.number == Some(number));
    run.with_context(|| format!("job {name} has no run {number}: see `shoal job history {name}`"))
}

/// Rounds up to whole seconds.
fn duration(run: &JobRun) -> String {
    run.duration_ms
        .map(|ms| format_duration(ms.next_multiple_of(1_000)))
        .unwrap_or_default()
}

async fn detail(cluster: &mut ClusterClient, run: &JobRun) -> String {
    let mut text = match run.state {
        JobRunState::Skipped => format!("the previous run was active ({})", count_of(run.instants, "time")),
        JobRunState::Missed => "the deadline had passed".to_owned(),
        _ => text_or_empty(run.reason.as_ref()),
    };
    cluster.name_nodes(&mut text).await;
    text
}
