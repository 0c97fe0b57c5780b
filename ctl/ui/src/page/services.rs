//! The index of stacks and services, with a search by name or image.

use std::cmp::Reverse;

use askama::Template;
use shoal_client::api::{ServiceRow, StackRow};
use shoal_client::view::service::{list_item, replicas_label};
use shoal_text::words::natural_cmp;

use super::cell::Cell;
use super::revisions::{current_revision, intact_revision};
use super::rollout::rollout_status;
use super::table::TableSection;
use crate::model::Snapshot;

const OVERFLOW_HINT: &str = "The search on the Services page finds them.";

#[derive(Template)]
#[template(path = "services.html")]
struct ServicesPage<'a> {
    search: &'a str,
    stacks: TableSection,
    services: TableSection,
}

pub(super) fn render(snapshot: &Snapshot, search: &str) -> askama::Result<String> {
    let wanted = search.to_lowercase();
    let is_match = |text: &str| text.to_lowercase().contains(&wanted);
    let stacks = snapshot.stacks.iter().filter(|row| is_match(&row.stack.name));
    let services = snapshot
        .services
        .iter()
        .filter(|row| is_match(&row.service.name) || is_match(&row.image));
    let page = ServicesPage {
        search,
        stacks: stack_table(stacks.collect(), &snapshot.services),
        services: service_table(services.collect()).if_empty(match search {
            "" => "No services yet. Run `shoal deploy` in a directory with a Compose file.",
            _ => "No service has this text in its name or image.",
        }),
    };
    page.render()
}

fn stack_table(mut stacks: Vec<&StackRow>, services: &[ServiceRow]) -> TableSection {
    stacks.sort_by_key(|row| Reverse(row.health.state));
    let rows = stacks.iter().map(|row| {
        let (current, number) = current_revision(&row.stack, intact_revision(&row.stack, services)).unzip();
        let number = match row.drifted_services.is_empty() {
            true => number.unwrap_or_default(),
            false => number.unwrap_or_default().with_note("changed by hand"),
        };
        let cells = [
            Cell::object("stack", &row.stack.name),
            Cell::health(&row.health),
            Cell::text(row.services),
            number,
            Cell::time(current.map(|revision| revision.created_at)),
        ];
        (row.stack.id.to_string(), cells)
    });
    TableSection::new("stacks", "Stacks")
        .with_rows(["Stack", "Health", "Services", "Revision", "Deployed"], rows)
        .if_cut(OVERFLOW_HINT)
}

/// Lists services, the least healthy first.
pub(super) fn service_table(mut services: Vec<&ServiceRow>) -> TableSection {
    services.sort_by(|a, b| natural_cmp(&a.service.name, &b.service.name));
    services.sort_by_key(|row| Reverse(row.status.health.state));
    let rows = services.iter().map(|row| {
        let item = list_item(row);
        let cells = [
            Cell::object("service", &row.service.name),
            Cell::health(&row.status.health),
            Cell::text(replicas_label(row)),
            Cell::listed(&item, "Mode"),
            Cell::code(&row.image),
            Cell::listed(&item, "Ports"),
            Cell::text(rollout_status(row)),
        ];
        (item.id, cells)
    });
    TableSection::new("services", "Services")
        .with_rows(
            [
                "Service", "Health", "Replicas", "Mode", "Image", "Ports", "Update",
            ],
            rows,
        )
        .if_cut(OVERFLOW_HINT)
}
