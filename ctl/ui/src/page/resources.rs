//! The lists of volumes, routes, networks, secrets and configs, each with the services that use them.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use shoal_client::api::{ContentKind, ContentRow, NetworkRow};
use shoal_proto::id::NetworkId;
use shoal_text::words::text_or_empty;

use super::cell::Cell;
use super::stack::read_routes;
use super::table::TableSection;
use super::volumes::read_volumes;
use crate::model::{LiveCluster, Snapshot};

/// The number of users that a row names.
const USERS_MAX: usize = 20;

#[derive(Template)]
#[template(path = "resources.html")]
struct ResourcesPage {
    tables: [TableSection; 5],
}

pub(super) async fn render(live: &LiveCluster) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let (volumes, routes, networks, secrets, configs) = futures::join!(
        read_volumes(live, &snapshot, Vec::new()),
        read_routes(live, Vec::new(), &snapshot.services),
        read_networks(live, &snapshot),
        read_contents(live, ContentKind::Secret),
        read_contents(live, ContentKind::Config),
    );
    let routes = routes.unwrap_or_else(|| TableSection::new("routes", "Routes").if_empty("No routes."));
    let tables = [
        volumes.if_cut("`shoal volume ls` lists them all."),
        routes,
        networks,
        secrets,
        configs,
    ];
    ResourcesPage { tables }.render()
}

async fn read_networks(live: &LiveCluster, snapshot: &Snapshot) -> TableSection {
    let table = TableSection::new("networks", "Networks").if_cut("`shoal network ls` lists them all.");
    let networks = match live
        .cached("networks", async |client| client.networks(Vec::new()).await)
        .await
    {
        Ok(networks) => networks,
        Err(error) => return table.with_error("the networks", &error),
    };
    let users = network_users(snapshot);
    let row = |NetworkRow { network, usage, .. }: &NetworkRow| {
        let cells = [
            Cell::text(&network.spec.name),
            Cell::code(&text_or_empty(network.subnet)),
            Cell::text(text_or_empty(
                usage.map(|(used, size)| format!("{used} of {size}")),
            )),
            users_cell(users.get(&network.id).unwrap_or(&BTreeSet::new())),
        ];
        (network.id.to_string(), cells)
    };
    table
        .with_rows(
            ["Network", "Subnet", "Addresses", "Used by"],
            networks.iter().map(row),
        )
        .if_empty("No networks.")
}

/// A service in DNS round-robin mode has addresses only in its tasks.
fn network_users(snapshot: &Snapshot) -> BTreeMap<NetworkId, BTreeSet<&str>> {
    let services = snapshot
        .services
        .iter()
        .map(|row| (&row.service.name, &row.service.addresses));
    let tasks = snapshot
        .tasks()
        .filter(|row| !row.task.status.state.is_terminal());
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for (service, addresses) in services.chain(tasks.map(|row| (&row.service, &row.task.plan.addresses))) {
        for (network, _) in addresses {
            users.entry(*network).or_default().insert(service.as_str());
        }
    }
    users
}

async fn read_contents(live: &LiveCluster, kind: ContentKind) -> TableSection {
    let (id, title, empty_text) = match kind {
        ContentKind::Secret => ("secrets", "Secrets", "No secrets."),
        ContentKind::Config => ("configs", "Configs", "No configs."),
    };
    let table = TableSection::new(id, title).if_cut(format!("`shoal {} ls` lists them all.", kind.as_str()));
    let row = |content: &ContentRow| {
        let latest = content.versions.last();
        let users = content.users.iter().filter(|user| user.is_current);
        let cells = [
            Cell::text(&content.name),
            Cell::text(text_or_empty(latest.map(|version| version.number))),
            Cell::time(latest.map(|version| version.created_at)),
            users_cell(&users.map(|user| user.service.as_str()).collect()),
        ];
        (content.id.clone(), cells)
    };
    match live
        .cached(id, async move |client| client.contents(kind, Vec::new()).await)
        .await
    {
        Ok(contents) => table
            .with_rows(
                ["Name", "Version", "Changed", "Used by"],
                contents.iter().map(row),
            )
            .if_empty(empty_text),
        Err(error) => table.with_error(&format!("the {id}"), &error),
    }
}

fn users_cell(services: &BTreeSet<&str>) -> Cell {
    let names = Vec::from_iter(services.iter().copied().take(USERS_MAX));
    match (&names[..], services.len() - names.len()) {
        ([], _) => Cell::text("no service"),
        ([name], _) => Cell::object("service", name),
        (_, 0) => Cell::text(names.join(", ")),
        (_, omitted) => Cell::text(format!("{} and {omitted} more", names.join(", "))),
    }
}
