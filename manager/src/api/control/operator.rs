//! Handlers for operators, the users of the API. `shoal_core::ops::operator` plans the changes.
//!
//! A named operator has a role (admin, deployer or viewer), and exchanges a one-use token for its
//! certificate. A deployer may be limited to some stacks, and needs grants for access outside them, such as
//! to a host path.
//!
//! The auditor records when an operator was last used. It queues these records, so handlers that depend on
//! them flush it first.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::ops::PlanContext;
use shoal_core::ops::operator::{self, OperatorUpdate};
use shoal_core::state::{State, Transaction};
use shoal_identity::{Caller, JoinToken, Principal, Role};
use shoal_proto::digest::Digest;
use shoal_proto::limits::DURATION_MS_MAX;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::grant::Grant;
use shoal_proto::object::operator::{
    Operator, OperatorRole, OperatorStatus, validate_name, validate_pattern,
};
use shoal_proto::time::Timestamp;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::cluster::token_response;
use crate::api::filters::Filters;
use crate::api::read::{authority, require_cluster};
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::ca::token_for_request;
use crate::clock::system_now;
use crate::commit::{WriteContext, WriteOutcome};
use crate::names::actor_name;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, parse_field};

const DAY_MS: u64 = 86_400_000;
const FORMER_ADMIN_WARNING: &str = "an admin can read the join tokens, and could have kept them: replace them with \
    `shoal cluster join-token --rotate ROLE` for manager and worker";
const ALL_STACKS_WARNING: &str = "a deployer without --stack manages every stack";

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListOperatorsResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["id", "name", "role", "status"])?;
    filters.validate_values("role", &OperatorRole::ALL.map(OperatorRole::as_str))?;
    filters.validate_values(
        "status",
        &[
            "active",
            "pending",
            "needs token",
            "unconfirmed",
            "expired",
            "revoked",
        ],
    )?;
    // The caller's own first use may still be queued.
    api.auditor.flush().await;
    let view = api.view(request.stale).await?;
    let cluster = require_cluster(&view.state)?;
    let rows = view.state.operators().map(|operator| to_wire(cluster, operator));
    let is_match = |row: &wire::Operator| {
        filters.matches_id(&row.id)
            && filters.matches_name("name", &row.name)
            && filters.matches("role", |role| role == row.role)
            && filters.matches("status", |status| status == row.status)
    };
    Ok(view.respond(wire::ListOperatorsResponse {
        operators: rows.filter(is_match).collect(),
    }))
}

/// Returns the caller's operator record. A caller without one, such as a user of the local socket, is an
/// admin.
pub(super) async fn who_am_i(api: &Api, request: Request<wire::WhoAmIRequest>) -> RpcResult<wire::Operator> {
    let caller = Caller::from_request(&request)?;
    if let Some(operator) = &caller.operator {
        return Ok(Response::new(to_wire(require_cluster(&api.state())?, operator)));
    }
    let mut row = wire::Operator {
        role: OperatorRole::Admin.to_string(),
        status: OperatorStatus::Active.to_string(),
        ..wire::Operator::default()
    };
    match caller.identity() {
        Some(identity) => row.id = identity.subject.id().to_string(),
        None => row.name = actor_name(&caller.actor()),
    }
    Ok(Response::new(row))
}

fn to_wire(cluster: &Cluster, operator: &Operator) -> wire::Operator {
    let last_use = operator.last_use.as_ref();
    wire::Operator {
        id: operator.id.to_string(),
        name: operator.name.clone().unwrap_or_default(),
        role: operator.rights.role.to_string(),
        stacks: operator.rights.stacks.iter().cloned().collect(),
        grants: operator.rights.grants.iter().map(Grant::to_string).collect(),
        status: operator.status(cluster, system_now()).to_string(),
        created_at_ms: Some(operator.id.created_at().as_ms()),
        expires_at_ms: operator.expires_at.map(Timestamp::as_ms),
        last_used_at_ms: last_use.map(|used| used.at.as_ms()),
        last_source: last_use.map(|used| used.source.clone()).unwrap_or_default(),
    }
}

/// Creates a named operator and returns its one-use token. The state stores only the digest of the token's
/// secret.
pub(super) async fn add(api: &Api, request: Request<wire::AddOperatorRequest>) -> RpcResult<wire::JoinToken> {
    let (caller, request) = split_request(request)?;
    let settings = OperatorUpdate {
        confirms: false,
        name: Some(parse_name(&request.name)?),
        role: Some(parse_field("role", &request.role)?),
        stacks: Some(parse_patterns(&request.stacks)?).filter(|stacks| !stacks.is_empty()),
        grants_add: parse_grants("grants", &request.grants)?,
        grants_rm: BTreeSet::new(),
        expires_in_ms: check_expiry(Some(request.expires_in_ms).filter(|ms| *ms > 0))?,
    };
    let flags = to_flags(&OperatorUpdate {
        name: None,
        ..settings.clone()
    });
    let context = WriteContext::new(
        &caller,
        &request.request_id,
        format!("operator add{flags} {}", request.name),
    )?;
    let outcome = api.write(&context, |plan| {
        // An operator expires by the wall clock.
        plan.now = system_now();
        let secret = Digest::of(one_use_token(plan.state, &context)?.secret());
        operator::add(plan, &settings, secret).map_err(from_rejection)
    });
    Ok(token_response(
        api,
        &one_use_token(&outcome.await?.state, &context)?,
    ))
}

pub(super) async fn update(
    api: &Api,
    request: Request<wire::UpdateOperatorRequest>,
) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let changes = OperatorUpdate {
        name: non_empty(&request.name)
            .map(|name| parse_name(&name))
            .transpose()?,
        role: non_empty(&request.role)
            .map(|role| parse_field("role", &role))
            .transpose()?,
        stacks: request
            .stacks
            .map(|stacks| parse_patterns(&stacks.values))
            .transpose()?,
        grants_add: parse_grants("grants_add", &request.grants_add)?,
        grants_rm: parse_grants("grants_rm", &request.grants_rm)?,
        expires_in_ms: check_expiry(request.expires_in_ms)?,
        confirms: request.confirm,
    };
    let action = format!("operator update{} {}", to_flags(&changes), request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let is_restricting = changes.role.is_some_and(|role| role != OperatorRole::Admin);
    let mut warnings = former_admin_warnings(&api.state(), &request.r#ref, is_restricting);
    let was_deployer = refs::operator(&api.state(), &request.r#ref)
        .is_ok_and(|stored| stored.rights.role == OperatorRole::Deployer);
    if changes.role == Some(OperatorRole::Deployer) && !was_deployer && changes.stacks.is_none() {
        warnings.push(ALL_STACKS_WARNING.to_owned());
    }
    let outcome = write_keeping_an_admin(api, &caller, &context, |plan| {
        let stored = refs::operator(plan.state, &request.r#ref)?;
        operator::update(plan, &stored, &changes).map_err(from_rejection)
    });
    Ok(Response::new(wire::Done {
        warnings,
        ..outcome.await?.to_done()
    }))
}

/// Gives a named operator a new one-use token, and returns it.
pub(super) async fn replace_token(
    api: &Api,
    request: Request<wire::ReplaceOperatorTokenRequest>,
) -> RpcResult<wire::JoinToken> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(
        &caller,
        &request.request_id,
        format!("operator token {}", request.r#ref),
    )?;
    let outcome = write_keeping_an_admin(api, &caller, &context, |plan| {
        let stored = refs::operator(plan.state, &request.r#ref)?;
        let secret = Digest::of(one_use_token(plan.state, &context)?.secret());
        operator::replace_token(plan, &stored, secret).map_err(from_rejection)
    });
    Ok(token_response(
        api,
        &one_use_token(&outcome.await?.state, &context)?,
    ))
}

pub(super) async fn revoke(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(
        &caller,
        &request.request_id,
        format!("operator revoke {}", request.r#ref),
    )?;
    let warnings = former_admin_warnings(&api.state(), &request.r#ref, true);
    let outcome = write_keeping_an_admin(api, &caller, &context, |plan| {
        Ok(operator::revoke(
            plan,
            &*refs::operator(plan.state, &request.r#ref)?,
        ))
    });
    Ok(Response::new(wire::Done {
        warnings,
        ..outcome.await?.to_done()
    }))
}

/// Like [`Api::write`], but only a caller on a manager's socket may remove the last admin.
async fn write_keeping_an_admin(
    api: &Api,
    caller: &Caller,
    context: &WriteContext,
    plan_change: impl Fn(&PlanContext<'_>) -> Result<Transaction, Status> + Send + Sync,
) -> Result<WriteOutcome, Status> {
    // The caller may be an admin whose first use is still queued.
    api.auditor.flush().await;
    let written = api.write(context, |plan| {
        // An operator expires by the wall clock.
        plan.now = system_now();
        let mut transaction = plan_change(plan)?;
        if !matches!(caller.principal, Principal::Local { .. }) {
            operator::keep_an_admin(plan, &mut transaction).map_err(from_rejection)?;
        }
        Ok(transaction)
    });
    written.await
}

/// Returns the warning for a change that takes the admin role away from the referenced operator.
fn former_admin_warnings(state: &State, reference: &str, is_restricting: bool) -> Vec<String> {
    let is_admin = |operator: Arc<Operator>| {
        operator.rights.role == OperatorRole::Admin
            && operator.revoked_at.is_none()
            && operator.last_use.is_some()
    };
    let applies = is_restricting && refs::operator(state, reference).is_ok_and(is_admin);
    applies
        .then(|| FORMER_ADMIN_WARNING.to_owned())
        .into_iter()
        .collect()
}

/// Derives the one-use token from the request's id, so that a retry returns the same token.
fn one_use_token(state: &State, context: &WriteContext) -> Result<JoinToken, Status> {
    let authority = authority(require_cluster(state)?)?;
    Ok(token_for_request(&authority, Role::Operator, context.request))
}

/// Formats the changes as the CLI's flags, each with a leading space, for the audit log.
fn to_flags(changes: &OperatorUpdate) -> String {
    let mut flags: Vec<String> = Vec::new();
    flags.extend(changes.name.iter().map(|name| format!(" --name {name}")));
    flags.extend(changes.role.iter().map(|role| format!(" --role {role}")));
    flags.extend(
        changes
            .stacks
            .iter()
            .flatten()
            .map(|stack| format!(" --stack {stack}")),
    );
    flags.extend(
        changes
            .stacks
            .iter()
            .filter(|stacks| stacks.is_empty())
            .map(|_| " --all-stacks".to_owned()),
    );
    flags.extend(changes.grants_add.iter().map(|grant| format!(" --allow {grant}")));
    flags.extend(
        changes
            .grants_rm
            .iter()
            .map(|grant| format!(" --disallow {grant}")),
    );
    flags.extend(changes.expires_in_ms.map(|ms| match ms {
        0 => " --expires never".to_owned(),
        ms if ms % DAY_MS == 0 => format!(" --expires {}d", ms / DAY_MS),
        ms => format!(" --expires {}s", ms.div_ceil(1_000)),
    }));
    flags.extend(changes.confirms.then(|| " --confirm".to_owned()));
    flags.concat()
}

fn parse_name(name: &str) -> Result<String, InvalidField> {
    validate_name(name).map_err(|problem| InvalidField::new("name", problem.0))
}

fn parse_patterns(patterns: &[String]) -> Result<BTreeSet<String>, InvalidField> {
    let parsed: Result<_, _> = patterns.iter().map(|pattern| validate_pattern(pattern)).collect();
    parsed.map_err(|problem| InvalidField::new("stacks", problem.0))
}

fn parse_grants(field: &str, grants: &[String]) -> Result<BTreeSet<Grant>, InvalidField> {
    grants.iter().map(|grant| parse_field(field, grant)).collect()
}

fn check_expiry(expires_in_ms: Option<u64>) -> Result<Option<u64>, InvalidField> {
    match expires_in_ms {
        Some(ms) if ms > DURATION_MS_MAX => Err(InvalidField::new(
            "expires_in_ms",
            "exceeds the limit of ten years",
        )),
        valid => Ok(valid),
    }
}
