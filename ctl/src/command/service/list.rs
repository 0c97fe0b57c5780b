//! `shoal service ls` and `shoal service history`: list the services, and the revisions of one.

use clap::Args;
use serde_json::json;
use shoal_client::api::{ClusterClient, ServiceRow};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::service::list_item;
use shoal_client::view::{ListItem, time_ago};
use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Revision;
use shoal_proto::object::update::RolloutDirection;
use shoal_terminal::render::listing::{Listing, ViewArgs};
use shoal_terminal::render::output::ListArgs;
use shoal_text::words::natural_cmp;

/// Arguments of `service history`.
#[derive(Debug, Args)]
pub struct ServiceHistoryArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Service name, ID or unique ID prefix
    pub(crate) service: String,
}

pub(super) async fn list(session: &Session, args: ListArgs) -> anyhow::Result<Exit> {
    args.view
        .list(session, async |cluster| {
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

/// Prints a service's revisions, the numbered versions of its task template, newest first.
pub(super) async fn history(session: &Session, args: ServiceHistoryArgs) -> anyhow::Result<Exit> {
    args.view
        .list(session, async |cluster| {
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
        if service.has_failed_rollback() {
            return "current: failed".to_owned();
        }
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
        _ if service.has_failed_to_leave_good_revision() => "last good",
        (RolloutDirection::Rollback, Some(Reason::TooManyFailures { .. })) => "failed",
        _ if service.release.is_some() => "standby",
        (RolloutDirection::Rollback, _) => "rolled back",
        (RolloutDirection::Update, _) => "",
    };
    state.to_owned()
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::update::RolloutState::{self, Completed, Paused, Running};
    use shoal_proto::time::Timestamp;

    use super::{RevisionId, RolloutDirection, ServiceRow, revision_state};
    use crate::command::stack::deploy::tests::service;

    /// Returns the states of revisions 1 and 2 in a rollback from the first to the second.
    fn states(state: RolloutState, failed_slots: u64, good_revision: u128) -> [String; 2] {
        let id = |number| RevisionId::new(Timestamp::ZERO, number);
        let mut service = service(2, Some((RolloutDirection::Rollback, state)));
        service.rollout.as_mut().unwrap().failed_slots = failed_slots;
        service.good_revision = Some(id(good_revision));
        let row = ServiceRow {
            service,
            running: 0,
            desired: 1,
            completed: 0,
            image: String::new(),
            stack: String::new(),
            ipv6_addresses: Default::default(),
            status: Default::default(),
            release_left_ms: None,
            monitor_left_ms: None,
            lacks_standby: false,
            progress: None,
        };
        [1, 2].map(|number| revision_state(&row, id(number)))
    }

    #[test]
    fn history_names_a_failed_rollback_and_the_good_revision_that_it_left() {
        assert_eq!(states(Paused, 1, 1), ["last good", "current: failed"]);
        assert_eq!(states(Paused, 1, 2), ["rolled back", "current: failed"]);
        // A pause without a failed slot is an operator's.
        for (state, failed_slots) in [(Paused, 0), (Running, 1), (Completed, 1)] {
            assert_eq!(states(state, failed_slots, 1), ["rolled back", "current"]);
        }
    }
}
