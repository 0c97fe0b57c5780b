//! Flags for the routes of the ingress proxy.

use anyhow::ensure;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::route::{HeaderEdit, Route, parse_host, parse_path};
use shoal_text::values::parse_duration_ms;
use shoal_text::values::route::{parse_location, parse_port, parse_short};

use super::FlagAction::Set;
use super::csv::CsvFields;
use super::{Flag, parse_switch, remove_if};

pub(super) static FLAGS: &[Flag] = &[
    Flag::update(
        "route-rm",
        ("ROUTE", "shop.example.com"),
        "Remove the route for HOST[/PATH]; with --route-add for the same, removes its basic-auth and allow",
        Set(route_rm),
    ),
    Flag::create(
        "route",
        ("ROUTE", "shop.example.com:8000"),
        "Serve a hostname over HTTPS, in place of the service's route for that host and path: HOST[/PATH]:PORT, or \
         host=HOST,port=PORT with the optional fields path=PATH, https=false, basic-auth=SECRET, allow=CIDR, \
         sticky=true, strip-prefix=true, timeout=DURATION, redirect-from=HOST, request-header=NAME:VALUE and \
         response-header=NAME:VALUE; a header without :VALUE is removed (repeatable)",
        Set(route_add),
    )
    .on_update("route-add"),
];

fn route_rm(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    ensure!(
        !text.contains([':', '=']),
        "expected HOST[/PATH], without a scheme or port"
    );
    let (host, path) = parse_location(text)?;
    remove_if(&mut spec.settings.routes, "route", text, |route| {
        route.host == host && route.path == path
    })
}

fn route_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let mut route = match text.contains('=') {
        true => parse_long(text)?,
        false => parse_short(text)?,
    };
    let routes = &mut spec.settings.routes;
    // Only `--route-rm` takes the restrictions away.
    if let Some(old) = routes.iter().find(|old| old.key() == route.key()) {
        route.basic_auth = route.basic_auth.or_else(|| old.basic_auth.clone());
        if route.allow.is_empty() {
            route.allow.clone_from(&old.allow);
        }
    }
    routes.retain(|other| other.key() != route.key());
    routes.push(route);
    routes.sort();
    Ok(())
}

fn parse_long(text: &str) -> anyhow::Result<Route> {
    let mut fields = CsvFields::parse(text)?;
    let route = Route {
        host: parse_host(&fields.require(&["host"], "the hostname")?)?,
        path: parse_path(fields.take(&["path"])?.as_deref().unwrap_or("/"))?,
        port: parse_port(&fields.require(&["port"], "the container's port")?)?,
        plain_http: !parse_switch(fields.take(&["https"])?.as_deref().unwrap_or("true"))?,
        basic_auth: fields.take(&["basic-auth", "basic_auth"])?,
        allow: fields.take_all(&["allow"]),
        sticky: parse_switch(fields.take(&["sticky"])?.as_deref().unwrap_or("false"))?,
        strip_prefix: parse_switch(
            fields
                .take(&["strip-prefix", "strip_prefix"])?
                .as_deref()
                .unwrap_or("false"),
        )?,
        redirect_from: Result::from_iter(
            fields
                .take_all(&["redirect-from", "redirect_from"])
                .iter()
                .map(|host| parse_host(host)),
        )?,
        request_headers: parse_headers(&fields.take_all(&["request-header"])),
        response_headers: parse_headers(&fields.take_all(&["response-header"])),
        timeout_ms: fields
            .take(&["timeout"])?
            .as_deref()
            .map(parse_duration_ms)
            .transpose()?,
    };
    fields.finish("host, port, path, https, basic-auth, allow, sticky, strip-prefix, timeout, redirect-from, request-header and \
         response-header")?;
    ensure!(
        route.basic_auth.as_deref() != Some(""),
        "basic-auth= is empty: name a secret, or remove the field"
    );
    route.validate()?;
    Ok(route)
}

/// Parses each `NAME:VALUE` or `NAME`.
fn parse_headers(texts: &[String]) -> Vec<HeaderEdit> {
    let edit = |text: &String| {
        let mut parts = text.splitn(2, ':').map(|part| part.trim_matches(' ').to_owned());
        HeaderEdit {
            name: parts.next().unwrap_or_default(),
            value: parts.next(),
        }
    };
    let mut edits: Vec<_> = texts.iter().map(edit).collect();
    edits.sort();
    edits
}
