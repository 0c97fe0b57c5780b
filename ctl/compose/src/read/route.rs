//! Reads a service's `x-shoal.routes` and `x-shoal.error_rate`.
//!
//! Elsewhere an empty value counts as absent. Here it is an error, so that an unset variable cannot remove a route's
//! protection or widen its path.

use std::fmt::Display;

use shoal_proto::object::release::ErrorRateLimit;
use shoal_proto::spec::route::{HeaderEdit, MessageKind, Route, parse_host, parse_path};
use shoal_text::values::route::{
    parse_address, parse_error_rate_ppm, parse_min_requests, parse_port, parse_short,
};

use super::{ModelReader, Section};
use crate::model::{Service, Spanned};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Node};

/// Reads both keys into `service`, whose release policy must already be read.
pub(super) fn read(reader: &mut ModelReader<'_>, extension: &Section<'_, '_>, service: &mut Service) {
    service.routes = reader.list(extension, "routes", route);
    let Some(limit) = error_rate(reader, extension) else {
        return;
    };
    match &mut service.settings.release {
        Some(policy) => policy.error_rate = Some(limit.value),
        None => {
            let message =
                "needs update_config.strategy: canary or blue-green; set that, or remove error_rate";
            reader.error(limit.span, extension.path.key("error_rate"), message);
        }
    }
}

fn route(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Spanned<Route>> {
    if is_empty(item) {
        return reader.reject(item.span, path, "is empty; expected HOST[/PATH]:PORT");
    }
    let Some(map) = item.as_map() else {
        return reader.value(item, path, parse_short);
    };
    let entry = &Section { map, path };
    for key in ["path", "basic_auth", "allow", "redirect_from"] {
        if let Some(empty) = map.entry(key).filter(|field| is_empty(&field.value)) {
            reader.error(
                empty.span,
                path.key(key),
                "is empty; give it a value, or remove it",
            );
        }
    }
    let host = required(reader, item, entry, "host", parse_host);
    let port = required(reader, item, entry, "port", parse_port);
    let prefix = match map.get("path") {
        Some(_) => reader.parse(entry, "path", parse_path),
        None => Some("/".to_owned()),
    };
    let route = Route {
        plain_http: reader.flag(entry, "https") == Some(false),
        basic_auth: reader.text(entry, "basic_auth").filter(|key| !key.is_empty()),
        allow: reader.parse_texts(entry, "allow", |_, text| parse_address(text)),
        sticky: reader.is_true(entry, "sticky"),
        strip_prefix: reader.is_true(entry, "strip_prefix"),
        redirect_from: reader.parse_texts(entry, "redirect_from", |_, text| parse_host(text)),
        request_headers: headers(reader, entry, "request_headers", MessageKind::Request),
        response_headers: headers(reader, entry, "response_headers", MessageKind::Response),
        timeout_ms: reader.duration_ms(entry, "timeout"),
        host: host?,
        path: prefix?,
        port: port?,
    };
    match route.validate() {
        Ok(()) => Some(item.span.wrap(route)),
        Err(error) => reader.reject(item.span, path, error.to_string()),
    }
}

/// Reads a mapping from a header's name to its value, or to null for a removal.
fn headers(
    reader: &mut ModelReader<'_>,
    route: &Section<'_, '_>,
    key: &str,
    kind: MessageKind,
) -> Vec<HeaderEdit> {
    let section = reader.section_or_empty(route, key);
    let edit = |entry: &Entry| {
        let path = section.path.key(&entry.key);
        let value = match entry.value.is_null() {
            true => None,
            false => Some(reader.as_text(&entry.value, path)?.value),
        };
        let edit = HeaderEdit {
            name: entry.key.clone(),
            value,
        };
        match edit.validate(kind) {
            Ok(()) => Some(edit),
            Err(error) => reader.reject(entry.span, path, error.to_string()),
        }
    };
    let mut edits: Vec<_> = section.map.entries.iter().filter_map(edit).collect();
    edits.sort();
    edits
}

fn error_rate(reader: &mut ModelReader<'_>, extension: &Section<'_, '_>) -> Option<Spanned<ErrorRateLimit>> {
    let (node, path) = extension.get("error_rate")?;
    let section = &reader.as_section(node, path)?;
    let min_requests = reader.parse(section, "min_requests", parse_min_requests);
    Some(node.span.wrap(ErrorRateLimit {
        max_ppm: required(reader, node, section, "max", parse_error_rate_ppm)?,
        min_requests: min_requests.unwrap_or(ErrorRateLimit::DEFAULT_MIN_REQUESTS),
    }))
}

/// Parses `key` of `section`, or reports at the section's `node` that it is missing.
fn required<T, E: Display>(
    reader: &mut ModelReader<'_>,
    node: &Node,
    section: &Section<'_, '_>,
    key: &str,
    parse: fn(&str) -> Result<T, E>,
) -> Option<T> {
    if section.map.get(key).is_none_or(is_empty) {
        return reader.reject(node.span, section.path, format!("{key}: is missing or empty"));
    }
    reader.parse(section, key, parse)
}

pub(super) fn is_empty(node: &Node) -> bool {
    node.is_null()
        || node.as_scalar().is_some_and(|scalar| scalar.text.is_empty())
        || node.as_list().is_some_and(<[Node]>::is_empty)
}
