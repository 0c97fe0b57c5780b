//! The progress of a service's rolling update, rollback or release.

use std::cmp::Ordering;

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::api::ServiceRow;
use shoal_client::view::service::update_status;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::release::Release;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::{Approval, RolloutState};
use shoal_text::values::format_duration;
use shoal_text::words::{count_of, text_or_empty};

use super::cell::{Cell, name_nodes};
use crate::model::Snapshot;

#[derive(Template)]
#[template(path = "rollout.html")]
pub(super) struct RolloutSection {
    title: &'static str,
    status: Cell,
    started: Cell,
    /// The end of a timed pause, or of the old tasks' standby.
    deadline: Cell,
    /// The new version's share of the connections in a release, and otherwise of the tasks.
    percent: u64,
    /// The new and the old version. Empty once the rollout has ended.
    versions: Vec<RolloutVersion>,
    steps: Vec<Cell>,
}

impl HtmlSafe for RolloutSection {}

struct RolloutVersion {
    label: &'static str,
    traffic_percent: Option<u64>,
    tasks: String,
    image: Cell,
}

impl RolloutSection {
    /// Returns `None` if the service was never updated, or its last update completed.
    pub(super) fn new(snapshot: &Snapshot, row: &ServiceRow) -> Option<Self> {
        let service = &row.service;
        let status = rollout_status(row);
        let rollout = service.rollout.as_ref().filter(|_| !status.is_empty())?;
        let release = service.release.as_deref();
        let weight = release.map(|release| {
            if release.is_promoted() {
                100
            } else {
                u64::from(release.weight)
            }
        });
        let version = |label, revision, traffic_percent| {
            // After a rollback, the tasks of one version can have several revisions.
            let is_new = revision == rollout.to;
            let tasks = || {
                snapshot
                    .tasks_of(service.id)
                    .filter(|row| row.up_to_date == is_new)
            };
            let running: Vec<_> = tasks()
                .filter(|row| row.task.status.state == TaskState::Running && row.unknown_since.is_none())
                .collect();
            let sample = tasks()
                .find(|row| row.task.plan.revision == revision)
                .or(running.first().copied());
            let number = text_or_empty(sample.map(|row| format!("service revision {}, ", row.revision)));
            RolloutVersion {
                label,
                traffic_percent,
                tasks: format!("{number}{} running", count_of(running.len() as u64, "task")),
                image: sample.map(|row| Cell::code(&row.image)).unwrap_or_default(),
            }
        };
        let mut versions = Vec::new();
        if release.is_some() || rollout.state != RolloutState::Completed {
            versions.push(version("New", rollout.to, weight));
            versions.push(version(
                "Old",
                rollout.from,
                weight.map(|weight| 100_u64.saturating_sub(weight)),
            ));
        }
        // A release's status already names the wait for promotion.
        let reason = rollout
            .reason
            .as_ref()
            .filter(|_| release.is_none() || rollout.approval != Approval::Pending);
        let reason = name_nodes(snapshot, text_or_empty(reason));
        Some(Self {
            title: if release.is_some() { "Release" } else { "Rollout" },
            status: Cell::text(status).with_note(&reason),
            started: Cell::time(rollout.started_at),
            deadline: Cell::time(
                release
                    .filter(|_| rollout.state != RolloutState::Paused)
                    .and_then(|release| release.deadline(service.settings.update.monitor_ms)),
            ),
            percent: weight.unwrap_or(row.status.updated * 100 / row.desired.max(1)),
            versions,
            steps: release.map(steps).unwrap_or_default(),
        })
    }
}

/// Returns the `UPDATE` column of `service ls` without the time left, which would stand still between changes.
pub(super) fn rollout_status(row: &ServiceRow) -> String {
    update_status(&ServiceRow {
        release_left_ms: None,
        ..row.clone()
    })
}

fn steps(release: &Release) -> Vec<Cell> {
    let steps = release.policy.steps.iter().zip(0_u32..).map(|(step, index)| {
        let (state, word) = match index.cmp(&release.step) {
            Ordering::Equal if !release.is_promoted() => (HealthState::Updating, "now"),
            Ordering::Greater if !release.is_promoted() => (HealthState::Unknown, "later"),
            _ => (HealthState::Healthy, "done"),
        };
        let pause = match step.pause_ms {
            Some(ms) => format!("for {}", format_duration(ms)),
            None => "until promotion".to_owned(),
        };
        Cell::badge(state, format!("{word}: {}% {pause}", step.weight))
    });
    steps.collect()
}
