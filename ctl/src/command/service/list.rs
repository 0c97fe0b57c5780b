//! `shoal service ls` and `shoal service history`: format services and revisions as table rows and JSON.

use clap::Args;
use serde_json::json;
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::id::RevisionId;
use shoal_proto::object::job::JobRuns;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, SchedulingMode, Service};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::schedule::Calendar as _;
use shoal_proto::time::Timestamp;

use crate::client::{ClusterClient, ServiceRow};
use crate::exit::Exit;
use crate::render::listing::{Listing, ViewArgs};
use crate::render::output::{ListArgs, ListItem};
use crate::render::table::{format_age, natural_cmp, time_ago};
use crate::render::{health_label, ports};
use crate::session::Session;
use crate::{clock, inspect};

/// Offset of the short ID within a full ID.
const SHORT_ID_OFFSET: usize = 13;

/// Arguments of `service history`.
#[derive(Debug, Args)]
pub struct ServiceHistoryArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Service name, ID or unique prefix
    service: String,
}

pub(super) async fn list(session: &Session, args: ListArgs) -> anyhow::Result<Exit> {
    session
        .list(&args.view, async |cluster| {
            read_services(cluster, &args.filters).await
        })
        .await
}

/// Reads services in the format of `service ls`.
pub(crate) async fn read_services(
    cluster: &mut ClusterClient,
    filters: &[String],
) -> anyhow::Result<Listing> {
    let mut rows = cluster.services(filters.to_vec()).await?;
    rows.sort_by(|a, b| natural_cmp(&a.service.name, &b.service.name));
    let headers = [
        "ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS", "HEALTH", "UPDATE",
    ];
    Ok(Listing::new(&headers, rows.iter().map(list_item)).optional(&["ID", "MODE", "PORTS", "IMAGE"]))
}

pub(crate) fn list_item(row: &ServiceRow) -> ListItem {
    let service = &row.service;
    let tasks = format!("{}/{}", row.running, row.desired);
    let now = clock::now();
    let next_run = next_run(service, now);
    let last_run = service.runs.as_ref().and_then(|runs| runs.latest());
    let job_progress = |total: u64| match &service.runs {
        Some(runs) => format!(
            "{tasks} ({})",
            schedule_status(runs, next_run.map(|at| at.ms_since(now)))
        ),
        None => format!("{tasks} ({}/{total} completed)", row.completed),
    };
    let (mode, replicas) = match service.settings.mode {
        SchedulingMode::Replicated { .. } => ("replicated", tasks),
        SchedulingMode::Global => ("global", tasks),
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => ("replicated-job", job_progress(total_completions)),
        SchedulingMode::GlobalJob => ("global-job", job_progress(row.desired)),
    };
    let published = ports::ingress(&service.settings.ingress_ports);
    ListItem {
        id: service.id.to_string(),
        cells: vec![
            // Show only the end of the ID, as for tasks.
            service.id.text()[SHORT_ID_OFFSET..].to_owned(),
            service.name.clone(),
            mode.to_owned(),
            replicas.clone(),
            row.image.clone(),
            published.clone(),
            health_label(&row.status.health),
            update_status(row),
        ],
        data: json!({
            "ID": service.id.to_string(),
            "Name": service.name,
            "Mode": mode,
            "Replicas": replicas,
            "Running": row.running,
            "Desired": row.desired,
            "Completed": row.completed,
            "LastRun": last_run.map(|run| run.state.to_string()),
            "NextRun": next_run.map(inspect::time),
            "Image": row.image,
            "Ports": published,
            "Stack": row.stack,
            "Labels": service.settings.labels,
            "Health": inspect::health(&row.status.health),
            "Update": update_status(row),
            "Release": service.release.as_ref().map(|release| inspect::release::status(release, row.release_left_ms)),
        }),
    }
}

pub(crate) fn next_run(service: &Service, now: Timestamp) -> Option<Timestamp> {
    let (policy, runs) = (service.settings.schedule.as_ref()?, service.runs.as_ref()?);
    SystemCalendar
        .next_after(&policy.schedule, now)
        .filter(|_| runs.is_enabled())
}

/// Formats the last result and the next time of a scheduled job, such as `last failed, next in 3 hours`.
fn schedule_status(runs: &JobRuns, next_in_ms: Option<u64>) -> String {
    let last = match runs.latest() {
        Some(run) if run.state.is_active() => run.state.to_string(),
        Some(run) => format!("last {}", run.state),
        None => "no runs".to_owned(),
    };
    match next_in_ms {
        Some(ms) => format!("{last}, next in {}", format_age(ms)),
        None if runs.is_stopped => format!("{last}, stopped"),
        None => format!("{last}, suspended"),
    }
}

/// Formats the state of the last update. Returns an empty string if it completed.
pub(crate) fn update_status(row: &ServiceRow) -> String {
    if let Some(release) = row.release_status() {
        return release;
    }
    let Some(rollout) = &row.service.rollout else {
        return String::new();
    };
    let count = format!("{}/{}", row.status.updated, row.desired);
    match (rollout.direction, rollout.state) {
        (RolloutDirection::Update, RolloutState::Running) => format!("updating {count}"),
        (RolloutDirection::Update, RolloutState::Paused) => format!("paused at {count}"),
        (RolloutDirection::Update, RolloutState::Completed) => String::new(),
        (RolloutDirection::Rollback, RolloutState::Running) => format!("rolling back {count}"),
        (RolloutDirection::Rollback, RolloutState::Paused) => format!("rollback paused at {count}"),
        (RolloutDirection::Rollback, RolloutState::Completed) => "rolled back".to_owned(),
    }
}

/// Prints a service's revisions, the numbered versions of its task template, newest first.
pub(super) async fn history(session: &Session, args: ServiceHistoryArgs) -> anyhow::Result<Exit> {
    session
        .list(&args.view, async |cluster| {
            read_history(cluster, &args.service).await
        })
        .await
}

async fn read_history(cluster: &mut ClusterClient, service: &str) -> anyhow::Result<Listing> {
    let row = cluster.service(service).await?.row;
    let item = |revision: &Revision| {
        let is_current = revision.id == row.service.revision;
        let state = revision_state(&row, revision.id);
        let author = inspect::actor(&revision.meta.cause.actor);
        let image = revision.template.container.image.clone();
        ListItem {
            id: revision.id.to_string(),
            cells: vec![
                revision.number.to_string(),
                time_ago(revision.meta.created_at),
                author.clone(),
                image.clone(),
                state.clone(),
            ],
            data: json!({
                "ID": revision.id.to_string(),
                "Revision": revision.number,
                "CreatedAt": inspect::time(revision.meta.created_at),
                "By": author,
                "Image": image,
                "Digest": revision.template.container.image_digest,
                "Current": is_current,
                "State": state,
            }),
        }
    };
    let revisions = cluster.revisions(service).await?;
    let headers = ["REVISION", "CREATED", "BY", "IMAGE", "STATE"];
    Ok(Listing::new(&headers, revisions.iter().rev().map(item)).optional(&["BY", "CREATED"]))
}

/// Formats a revision's part in the service's latest rollout. Returns an empty string if it has none.
fn revision_state(row: &ServiceRow, revision: RevisionId) -> String {
    let service = &row.service;
    if revision == service.revision {
        let release = row.release_status();
        return release.map_or_else(|| "current".to_owned(), |release| format!("current: {release}"));
    }
    let Some(rollout) = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.from == revision)
    else {
        return String::new();
    };
    let state = match (rollout.direction, &rollout.reason) {
        // During a canary or blue-green release, the old revision's tasks run alongside the new ones.
        _ if service.unpromoted_release().is_some() => "live",
        (RolloutDirection::Rollback, Some(Reason::TooManyFailures { .. })) => "failed",
        _ if service.release.is_some() => "standby",
        (RolloutDirection::Rollback, _) => "rolled back",
        (RolloutDirection::Update, _) => "",
    };
    state.to_owned()
}
