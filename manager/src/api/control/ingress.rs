//! Handlers for the ingress proxy's settings and its routes.

use shoal_core::ops::ingress;
use shoal_core::state::ObjectKey;
use shoal_proto::object::ingress::{IngressSettings, ProxySettings};
use shoal_proto::spec::route::Route;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::certificate;
use super::service::port_conflicts;
use crate::api::filters::Filters;
use crate::api::redact::Redactor;
use crate::api::write::{client_level, keep_newer_fields, split_request};
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::controllers::certificates::check_directory;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, required};

pub(super) async fn get(
    api: &Api,
    request: Request<wire::GetIngressRequest>,
) -> RpcResult<wire::IngressStatus> {
    let view = api.view(request.into_inner().stale).await?;
    let nodes = view.state.ingress_nodes().map(|node| wire::IngressNode {
        name: node.name().into_owned(),
        address: node
            .status
            .addr
            .map(|address| address.to_string())
            .unwrap_or_default(),
        health: Some(view.status().proxy(node).into()),
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(view.respond(wire::IngressStatus {
        settings: Some(view.state.ingress_settings().into()),
        nodes,
    }))
}

pub(super) async fn update(api: &Api, request: Request<wire::UpdateIngressRequest>) -> RpcResult<wire::Done> {
    let level = client_level(&request);
    let (caller, request) = split_request(request)?;
    let state = api.state();
    let stored = wire::IngressSettings::from(state.ingress_settings());
    let complete = |sent: Option<_>| {
        sent.map(|sent| keep_newer_fields(&stored, sent, level))
            .transpose()
    };
    let settings: IngressSettings = required("settings", complete(request.settings)?)?;
    let expected = complete(request.expected)?
        .map(IngressSettings::try_from)
        .transpose()?;
    let action = match &settings.acme {
        acme if *acme == state.ingress_settings().acme => "ingress update".to_owned(),
        None => "ingress acme disable".to_owned(),
        Some(acme) => {
            // No CA is contacted without consent to its terms.
            ingress::update(&state, &settings, request.accept_terms).map_err(from_rejection)?;
            check_directory(acme)
                .await
                .map_err(|error| Status::failed_precondition(error.detail))?;
            format!("ingress acme enable --directory {}", acme.directory)
        }
    };
    port_conflicts::check_proxy_ports(api, &state, &settings.proxy).await?;
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            if expected
                .as_ref()
                .is_some_and(|expected| expected != plan.state.ingress_settings())
            {
                return Err(Status::aborted(
                    "the ingress settings changed in the meantime: run the command again",
                ));
            }
            ingress::update(plan.state, &settings, request.accept_terms).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(wire::Done {
        warnings: [ingress::warnings(&outcome.state), outcome.warnings.clone()].concat(),
        ..outcome.to_done()
    }))
}

pub(super) async fn list_routes(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListRoutesResponse> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["host", "service", "stack"])?;
    let view = api.view(request.stale).await?;
    let (state, status) = (&view.state, view.status());
    let proxies = status.proxies();
    let matches = |key, name: &str| filters.matches(key, |wanted| wanted.eq_ignore_ascii_case(name));
    let mut rows = Vec::new();
    for service in state.routed_services() {
        let stack = refs::stack_name(state, service.stack);
        if !matches("service", &service.name) || !matches("stack", &stack) {
            continue;
        }
        let tasks = status.routed_tasks(service);
        let routes = status
            .routes(service, &proxies)
            .filter(|(route, _)| route.hosts().any(|host| matches("host", host)));
        rows.extend(routes.map(|(route, health)| {
            let row = wire::RouteRow {
                route: Some(
                    redactor
                        .visible(state, &ObjectKey::Service(service.id), route)
                        .as_ref()
                        .into(),
                ),
                service: service.name.clone(),
                stack: stack.clone(),
                url: url(route, &state.ingress_settings().proxy),
                tasks: tasks.clone(),
                certificate: status
                    .certificate_of(route, &route.host)
                    .map(|used| certificate::row_in_use(&view, used)),
                health: Some(health.into()),
            };
            (route.key(), row)
        }));
    }
    rows.sort_by_key(|(key, _)| *key);
    let routes = rows.into_iter().map(|(_, row)| row).collect();
    Ok(view.respond(wire::ListRoutesResponse { routes }))
}

fn url(route: &Route, settings: &ProxySettings) -> String {
    let (host, path) = (&route.host, route.path.trim_end_matches('/'));
    match (route.plain_http, settings.ports()) {
        (true, [80, _]) => format!("http://{host}{path}"),
        (true, [port, _]) => format!("http://{host}:{port}{path}"),
        (false, [_, 443]) => format!("https://{host}{path}"),
        (false, [_, port]) => format!("https://{host}:{port}{path}"),
    }
}
