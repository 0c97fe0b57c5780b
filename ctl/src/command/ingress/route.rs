//! `shoal route`, and the routes' URLs at the end of a deploy.

use clap::Subcommand;
use serde_json::{Value, json};
use shoal_client::api::ClusterClient;
use shoal_client::api::ingress::RouteRow;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::stack::StackSpec;
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::{Format, ListArgs, print_line};
use shoal_text::escape;
use shoal_text::words::natural_cmp;

use super::cert;
use crate::command::warn;

/// Maximum number of routes in a deploy's text output.
const DEPLOYED_ROUTES_MAX: usize = 10;

/// Subcommands of `shoal route`.
#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// List routes, with their tasks and certificates
    #[command(
        visible_alias = "list",
        after_help = "Filters: host, service, stack\n\nRoutes are settings of a service: x-shoal.routes in a Compose file, \
            or\n  shoal service update --route-add shop.example.com:8000 web"
    )]
    Ls(ListArgs),
}

impl RouteCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        let Self::Ls(args) = self;
        let read = async |cluster: &mut ClusterClient| {
            let mut rows = cluster.routes(args.filters.clone()).await?;
            rows.sort_by(|a, b| {
                natural_cmp(&a.route.host, &b.route.host).then_with(|| a.route.cmp(&b.route))
            });
            let header = ["URL", "SERVICE", "TASKS", "ACCESS", "CERTIFICATE", "STATUS"];
            Ok(Listing::new(&header, rows.iter().map(list_item)).optional(&["ACCESS", "CERTIFICATE"]))
        };
        args.view.list(session, read).await
    }
}

fn list_item(row: &RouteRow) -> ListItem {
    let certificate = match &row.certificate {
        Some(certificate) => cert::validity(certificate),
        None if row.route.plain_http => "-".to_owned(),
        None => "none".to_owned(),
    };
    let access = match (row.route.basic_auth.is_some(), row.route.allow.is_empty()) {
        (false, true) => "open",
        (false, false) => "address",
        (true, true) => "password",
        (true, false) => "address, password",
    };
    ListItem {
        id: row.url.clone(),
        cells: vec![
            row.url.clone(),
            row.service.clone(),
            row.tasks.len().to_string(),
            access.to_owned(),
            certificate,
            row.health.to_string(),
        ],
        data: to_json(row),
    }
}

fn to_json(row: &RouteRow) -> Value {
    json!({
        "URL": row.url,
        "Host": row.route.host,
        "Path": row.route.path,
        "Port": row.route.port,
        "BasicAuth": row.route.basic_auth,
        "Allow": row.route.allow,
        "RedirectFrom": row.route.redirect_from,
        "Service": row.service,
        "Stack": row.stack,
        "Tasks": row.tasks,
        "Certificate": row.certificate.as_ref().map(cert::to_json),
        "Health": row.health.state.as_str(),
        "Reason": row.health.reason,
    })
}

/// Prints the routes of a deployed stack, the least healthy first. A failure to list them does not fail the deploy.
pub(crate) async fn print_deployed(cluster: &mut ClusterClient, stack: &StackSpec, format: Format) {
    if stack
        .services
        .iter()
        .all(|service| service.settings.routes.is_empty())
    {
        return;
    }
    let filter = format!("stack={}", stack.name);
    let mut rows = match cluster.routes(vec![filter.clone()]).await {
        Ok(rows) => rows,
        Err(error) => {
            return warn(&[format!(
                "cannot list the routes of stack {}: {error:#}",
                stack.name
            )]);
        }
    };
    rows.sort_by(|a, b| (b.health.state, &a.route).cmp(&(a.health.state, &b.route)));
    if format == Format::Json {
        for mut line in rows.iter().map(to_json) {
            line["Type"] = "route".into();
            print_line(line);
        }
        return;
    }
    for RouteRow {
        service, url, health, ..
    } in rows.iter().take(DEPLOYED_ROUTES_MAX)
    {
        print_line(escape::line(&match health.state {
            HealthState::Healthy => format!("{service} is at {url}"),
            _ => format!("{service} is at {url} ({health})"),
        }));
    }
    if rows.len() > DEPLOYED_ROUTES_MAX {
        print_line(format!(
            "`shoal route ls -f {filter}` lists all {} routes",
            rows.len()
        ));
    }
}
