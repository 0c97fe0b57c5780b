//! Handles `GetStackRevision`: returns one stack revision with the full specs of its services.

use shoal_core::stack::detail::{name, names, service};
use shoal_core::stack::history;
use shoal_proto::wire;
use tonic::Request;

use super::{Answer, stack_answer};
use crate::api::fault::refused;
use crate::api::read::Freshness;
use crate::api::{Api, refs};

pub(super) async fn get(
    api: &Api,
    request: Request<wire::GetStackRevisionRequest>,
) -> Answer<wire::StackRevisionDetail> {
    let asked = request.into_inner();
    let view = api.view(Freshness::of(asked.stale)).await?;
    let stack = refs::stack_or_removed(&view.state, &asked.r#ref)?;
    let revision = history::find(&stack, asked.revision).map_err(refused)?;
    let (mut services, mut lost) = (Vec::new(), Vec::new());
    for id in revision.services.keys() {
        match service(&view.state, revision, *id) {
            Some(spec) => services.push(spec),
            None => lost.push(name(&view.state, revision, *id)),
        }
    }
    services.sort_by(|a, b| a.name.cmp(&b.name));
    lost.sort();
    let names = names(&view.state, services.iter().map(|spec| &spec.template));
    let newest = stack.revisions.last().map_or(0, |newest| newest.number);
    let detail = wire::StackRevisionDetail {
        name: stack.name.clone(),
        id: stack.id.to_string(),
        revision: Some(revision.into()),
        services: services.iter().map(Into::into).collect(),
        lost,
        names: Some(stack_answer::names(names)),
        newest,
    };
    Ok(view.answer(detail))
}
