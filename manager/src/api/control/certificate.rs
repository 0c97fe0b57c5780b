//! Handlers for the certificates of the ingress proxy. No response contains a key.

use std::collections::BTreeSet;

use shoal_core::ops::ingress;
use shoal_proto::object::certificate::Certificate;
use shoal_proto::object::health::HealthState;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::write::split_request;
use crate::clock::system_now;
use crate::commit::WriteContext;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, required};
use crate::x509;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListCertificatesResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["name"])?;
    let view = api.view(request.stale).await?;
    let certificates = rows(&view)
        .filter(|row| filters.matches_name("name", &row.name))
        .collect();
    Ok(view.respond(wire::ListCertificatesResponse { certificates }))
}

pub(super) async fn add(
    api: &Api,
    request: Request<wire::AddCertificateRequest>,
) -> RpcResult<wire::CertificateAdded> {
    let (caller, request) = split_request(request)?;
    let issued = x509::inspect(required("pem", request.pem)?)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let name = issued
        .hosts
        .first()
        .expect("an inspected certificate has a DNS name");
    let context = WriteContext::new(&caller, &request.request_id, format!("cert add {name}"))?;
    api.write(&context, |plan| {
        ingress::add_certificate(plan.state, name, &issued, system_now()).map_err(from_rejection)
    })
    .await?;
    let view = api.local_view();
    let shadowed = view.state.https_hosts().filter_map(|host| {
        let served = &view.state.served_certificate(host)?.name;
        (served != name
            && view
                .state
                .certificates_covering(host)
                .any(|other| other.name == *name))
        .then(|| format!("{host} keeps certificate {served}, which expires later"))
    });
    let certificate = rows(&view).find(|row| row.name == *name);
    Ok(Response::new(wire::CertificateAdded {
        certificate,
        warnings: shadowed.collect(),
    }))
}

pub(super) async fn order(
    api: &Api,
    request: Request<wire::OrderCertificateRequest>,
) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let name = request.name.to_ascii_lowercase();
    let context = WriteContext::new(&caller, &request.request_id, format!("cert renew {name}"))?;
    let outcome = api
        .write(&context, |plan| {
            ingress::order_certificate(plan.state, &name, system_now()).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let name = request.r#ref.to_ascii_lowercase();
    let context = WriteContext::new(&caller, &request.request_id, format!("cert rm {name}"))?;
    let mut warnings = Vec::new();
    let outcome = api
        .write(&context, |plan| {
            let transaction;
            (transaction, warnings) =
                ingress::remove_certificate(plan.state, &name).map_err(from_rejection)?;
            Ok(transaction)
        })
        .await?;
    Ok(Response::new(wire::Done {
        warnings,
        ..outcome.to_done()
    }))
}

fn rows(view: &ReadView) -> impl Iterator<Item = wire::CertificateRow> {
    let status = view.status();
    let routes = view.state.routes().map(|(_, route)| route);
    let routed = routes.flat_map(|route| {
        route
            .hosts()
            .filter_map(|host| status.certificate_of(route, host))
    });
    let used: BTreeSet<&String> = routed
        .chain(view.state.default_certificate())
        .map(|used| &used.name)
        .collect();
    view.state.certificates().map(move |certificate| {
        let row = row_in_use(view, certificate);
        if used.contains(&certificate.name) || certificate.is_outgoing() {
            return row;
        }
        let health = HealthState::Healthy.with_reason("", certificate.meta.updated_at);
        wire::CertificateRow {
            in_use: false,
            renew_at_ms: None,
            health: Some(health.into()),
            ..row
        }
    })
}

pub(super) fn row_in_use(view: &ReadView, certificate: &Certificate) -> wire::CertificateRow {
    let issued = certificate.issued.as_ref();
    let renewing = certificate
        .acme
        .as_ref()
        .filter(|_| view.state.ingress_settings().acme.is_some());
    let renew_at = renewing.map(|acme| {
        let retry_at = acme.failure.as_ref().map(|failure| failure.retry_at);
        acme.renew_at.max(retry_at.unwrap_or_default()).max(system_now())
    });
    wire::CertificateRow {
        name: certificate.name.clone(),
        hosts: issued.map_or_else(|| vec![certificate.name.clone()], |issued| issued.hosts.clone()),
        acme: certificate.acme.is_some(),
        issuer: issued.map(|issued| issued.issuer.clone()).unwrap_or_default(),
        expires_at_ms: issued.map(|issued| issued.not_after.as_ms()),
        renew_at_ms: renew_at.map(|at| at.as_ms()),
        in_use: true,
        health: Some(view.status().certificate(certificate).into()),
    }
}
