//! Handlers shared by secrets and configs: list, create from an uploaded blob, relabel, and remove if unused.
//!
//! "Content" is the common term for both. The type parameter `I` is `SecretId` or `ConfigId`, and selects the
//! kind. `Api::write` runs a closure that plans one transaction from the current state, and commits it
//! through Raft.

mod users;

use std::sync::Arc;

use shoal_core::ops::content::{BlobCheck, ContentId, put_new};
use shoal_core::ops::stack::membership;
use shoal_core::state::{Guard, Transaction};
use shoal_proto::object::content::Content;
use shoal_proto::object::stack::ContentSpec;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use self::users::users;
use super::member;
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::redact::Redactor;
use crate::api::write::check_version;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

/// Returns the view that was read, the secrets or configs that match the filters, and the services that use
/// them.
pub(super) async fn list<I: ContentId, T>(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> Result<(ReadView, Vec<T>, Vec<wire::ContentUser>), Status>
where
    T: for<'a> From<&'a Content<I>>,
{
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["id", "name", "label", "stack"])?;
    let view = api.view(request.stale).await?;
    let is_match = |content: &&Arc<Content<I>>| {
        filters.matches_id(&content.id.to_string())
            && filters.matches_name("name", &content.name)
            && filters.matches_labels("label", &content.labels)
            && filters.matches("stack", |stack| {
                stack == refs::stack_name(&view.state, content.stack)
            })
    };
    let matching: Vec<_> = I::all(&view.state).filter(is_match).collect();
    let users = matching.iter().flat_map(|content| users(&view.state, content));
    let users = users.collect();
    let matching = matching
        .iter()
        .map(|content| redactor.content(&view.state, content))
        .collect();
    Ok((view, matching, users))
}

/// Creates a secret or config from a blob that the client has uploaded. A non-empty `stack` adds it to that
/// stack, which is created if needed.
pub(super) async fn create<I: ContentId>(
    api: &Api,
    request: Request<wire::CreateContentRequest>,
) -> RpcResult<wire::Created> {
    let (caller, request) = split_request(request)?;
    let spec = request
        .content
        .ok_or_else(|| InvalidField::new("content", "is missing"))?;
    let spec = ContentSpec::try_from(spec).map_err(|error| error.within("content"))?;
    member::validate_stack_name(&request.stack)?;
    let action = format!("{} create {}", I::NAME, spec.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let mut transaction = Transaction::new();
            let stack = membership::join(plan, &mut transaction, &request.stack);
            put_new::<I>(&mut transaction, plan, (&spec, BlobCheck::Required), stack)
                .map_err(from_rejection)?;
            Ok(transaction)
        })
        .await?;
    outcome.to_created(I::KIND).map(Response::new)
}

/// Replaces the labels. Writes nothing if they are unchanged.
pub(super) async fn relabel<I: ContentId>(
    api: &Api,
    request: Request<wire::RelabelRequest>,
) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let labels = wire::labels(request.labels)?;
    let action = format!("{} update {}", I::NAME, request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let stored = refs::content::<I>(plan.state, &request.r#ref)?;
            check_version(
                &format!("{} {}", I::NAME, stored.name),
                request.version,
                stored.meta.version,
            )?;
            let mut transaction = Transaction::new();
            if stored.labels != labels {
                let labels = labels.clone();
                transaction.put(I::object(Arc::new(Content {
                    labels,
                    ..Content::clone(&stored)
                })));
            }
            Ok(transaction)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

/// Deletes a secret or config. Fails while another object refers to it.
pub(super) async fn remove<I: ContentId>(
    api: &Api,
    request: Request<wire::RemoveRequest>,
) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    if let Ok(content) = refs::content::<I>(&api.state(), &request.r#ref) {
        member::check_stopping_tasks(api, content.id.key(), request.wait_for_tasks).await?;
    }
    let action = format!("{} rm {}", I::NAME, request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let content = refs::content::<I>(plan.state, &request.r#ref)?;
            let mut transaction = Transaction::new();
            transaction
                .guard(Guard::Unreferenced(content.id.key()))
                .delete(I::object(content));
            Ok(transaction)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}
