//! Handles `GetStackRevision`: returns one entry of a stack's deploy history, with the full specs of its
//! services. A service whose spec is no longer stored is listed by name in `lost`.

use shoal_core::ops::stack::detail::{names, service, service_name};
use shoal_core::ops::stack::history;
use shoal_core::state::ObjectKey;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::wire;
use tonic::Request;

use super::response;
use crate::api::redact::Redactor;
use crate::api::{Api, refs};
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

pub(crate) async fn get(
    api: &Api,
    request: Request<wire::GetStackRevisionRequest>,
) -> RpcResult<wire::StackRevisionDetail> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let stack = refs::stack_or_removed(&view.state, &request.r#ref)?;
    let revision = history::find(&stack, request.revision).map_err(from_rejection)?;
    let (mut services, mut missing_services) = (Vec::new(), Vec::new());
    for id in revision.services.keys() {
        match service(&view.state, revision, *id) {
            Some(spec) => services.push(spec),
            None => missing_services.push(service_name(&view.state, revision, *id)),
        }
    }
    services.sort_by(|a, b| a.name.cmp(&b.name));
    missing_services.sort();
    let names = names(&view.state, services.iter().map(|spec| &spec.template));
    let newest = stack.revisions.last().map_or(0, |newest| newest.number);
    let owner = ObjectKey::Stack(stack.id);
    let to_wire = |spec: &ServiceSpec| redactor.visible(&view.state, &owner, spec).as_ref().into();
    let detail = wire::StackRevisionDetail {
        name: stack.name.clone(),
        id: stack.id.to_string(),
        revision: Some(redactor.visible(&view.state, &owner, revision).as_ref().into()),
        services: services.iter().map(to_wire).collect(),
        lost: missing_services,
        names: Some(response::names(names)),
        newest,
    };
    Ok(view.respond(detail))
}
