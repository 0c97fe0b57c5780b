//! The revisions of a service, each with a button that restores it.

use shoal_client::api::ServiceRow;
use shoal_client::inspect::actor;
use shoal_proto::object::service::Revision;
use shoal_proto::object::task::TaskState;
use shoal_text::words::{count_of, text_or_empty};

use super::cell::Cell;
use super::table::TableSection;
use crate::action;
use crate::model::{LiveCluster, Snapshot};

pub(super) async fn read_history(live: &LiveCluster, snapshot: &Snapshot, row: &ServiceRow) -> TableSection {
    let id = row.service.id.to_string();
    let key = format!("revisions {id}");
    match live
        .cached(&key, async move |client| client.revisions(&id).await)
        .await
    {
        Ok(revisions) => history_table(snapshot, row, &revisions),
        Err(error) => empty_table().with_error("the revisions", &error),
    }
}

/// Lists `revisions`, which are oldest first, with the newest at the top.
pub(super) fn history_table(snapshot: &Snapshot, row: &ServiceRow, revisions: &[Revision]) -> TableSection {
    let service = &row.service;
    let current = revisions.iter().find(|revision| revision.id == service.revision);
    let rows = revisions.iter().rev().map(|revision| {
        let (number, cause) = (revision.number, &revision.meta.cause);
        let marker = match revision.id {
            id if id == service.revision => " (current)",
            id if Some(id) == action::removed_revision(service) => " (rolled back)",
            _ => "",
        };
        let tasks = snapshot.tasks_of(service.id).filter(|task| {
            task.task.plan.revision == revision.id
                && task.task.status.state == TaskState::Running
                && task.unknown_since.is_none()
        });
        let running = tasks.count() as u64;
        let restore = current
            .filter(|current| current.digest != revision.digest)
            .map(|_| Cell::actions(action::for_service_revision(snapshot, row, number)));
        let cells = [
            Cell::text(format!("{number}{marker}")),
            Cell::code(&revision.template.container.image),
            Cell::text(text_or_empty((running > 0).then(|| count_of(running, "task")))),
            Cell::time(revision.meta.created_at),
            Cell::text(actor(&cause.actor)).with_note(&cause.action),
            restore.unwrap_or_default(),
        ];
        (number.to_string(), cells)
    });
    empty_table().with_rows(["Revision", "Image", "Running", "Created", "By", "Restore"], rows)
}

fn empty_table() -> TableSection {
    TableSection::new("revisions", "Revisions")
}
