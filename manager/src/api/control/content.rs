//! Handlers shared by secrets and configs: list, create from an uploaded blob, and remove if unused.

use std::sync::Arc;

use shoal_core::content::{Bytes, ContentId, put_new};
use shoal_core::state::{Group, Guard};
use shoal_proto::content::Content;
use shoal_proto::stack::ContentSpec;
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Response, Status};

use super::Answer;
use super::content_users::users;
use crate::api::fault::refused;
use crate::api::filters::Filters;
use crate::api::read::{Freshness, View};
use crate::api::write::{Intent, open};
use crate::api::{Api, refs};

/// Returns the view that was read, the secrets or configs that match the filters, and the services that use
/// them.
pub(super) async fn list<I: ContentId, T>(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> Result<(View, Vec<T>, Vec<wire::ContentUser>), Status>
where
    T: for<'a> From<&'a Content<I>>,
{
    let asked = request.into_inner();
    let filters = Filters::parse(&asked.filters, &["id", "name", "label", "stack"])?;
    let view = api.view(Freshness::of(asked.stale)).await?;
    let fits = |content: &&Arc<Content<I>>| {
        filters.holds_id(&content.id.to_string())
            && filters.holds_name("name", &content.name)
            && filters.holds_labels("label", &content.labels)
            && filters.holds("stack", |stack| {
                stack == refs::stack_name(&view.state, content.stack)
            })
    };
    let found: Vec<_> = I::all(&view.state).filter(fits).collect();
    let users = found.iter().flat_map(|content| users(&view.state, content));
    let users = users.collect();
    let found = found.iter().map(|content| content.as_ref().into()).collect();
    Ok((view, found, users))
}

pub(super) async fn create<I: ContentId>(
    api: &Api,
    request: Request<wire::CreateContentRequest>,
) -> Answer<wire::Created> {
    let (caller, asked) = open(request)?;
    let spec = asked
        .content
        .ok_or_else(|| Invalid::new("content", "is missing"))?;
    let spec = ContentSpec::try_from(spec).map_err(|error| error.within("content"))?;
    let what = format!("{} create {}", I::NAME, spec.name);
    let intent = Intent::new(&caller, &asked.request_id, what)?;
    let outcome = api
        .write(&intent, |plan| {
            let mut group = Group::new();
            put_new::<I>(&mut group, plan, (&spec, Bytes::Uploaded), None).map_err(refused)?;
            Ok(group)
        })
        .await?;
    outcome.created(I::KIND).map(Response::new)
}

pub(super) async fn remove<I: ContentId>(
    api: &Api,
    request: Request<wire::RemoveRequest>,
) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let what = format!("{} rm {}", I::NAME, asked.r#ref);
    let intent = Intent::new(&caller, &asked.request_id, what)?;
    let outcome = api
        .write(&intent, |plan| {
            let content = refs::content::<I>(plan.state, &asked.r#ref)?;
            let mut group = Group::new();
            group
                .guard(Guard::Unreferenced(content.id.key()))
                .delete(I::object(content));
            Ok(group)
        })
        .await?;
    Ok(Response::new(outcome.done()))
}
