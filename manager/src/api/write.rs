//! The parts of a write that concern its caller: permissions, the audit of failures, versions and responses.

use std::sync::Arc;

use shoal_core::ops::PlanContext;
use shoal_core::state::Transaction;
use shoal_identity::Caller;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::audit::AuditResult;
use shoal_proto::{level, wire};
use tonic::{Code, Request, Status};

use super::Api;
use super::access::CallerAuthorizer;
use crate::commit::audit::object_of_action;
use crate::commit::{WriteContext, WriteOutcome};

/// Returns the newest level that the client supports.
pub(crate) fn client_level<T>(request: &Request<T>) -> u32 {
    let announced = request.metadata().get(wire::LEVEL_METADATA);
    announced
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .unwrap_or(level::FIRST)
}

/// Refuses a CLI or an agent's Docker API from before the previous release. Users' own programs may announce no level.
pub(crate) fn check_client<T>(api: &Api, request: &Request<T>) -> Result<(), Status> {
    let required = level::PREVIOUS.min(api.state().level());
    match request.metadata().contains_key(wire::LEVEL_METADATA) && client_level(request) < required {
        true => Err(Status::failed_precondition(format!(
            "this client is older than Shoal {}, which the managers require: install Shoal {} on the client's machine",
            level::PREVIOUS_VERSION,
            level::VERSION
        ))),
        false => Ok(()),
    }
}

/// Copies into `requested` the fields of `stored` that a client at `level` does not know and has therefore
/// dropped.
pub(crate) fn keep_newer_fields<M: prost::Name>(stored: &M, requested: M, level: u32) -> Result<M, Status> {
    wire::schema::keep_newer_fields(stored, requested, level).map_err(|field| {
        Status::failed_precondition(format!(
            "this client would drop the setting {}, which it does not know: use Shoal {} for this update",
            field.path,
            level::VERSION
        ))
    })
}

/// Splits a request into its authenticated caller and its message.
pub(crate) fn split_request<T>(request: Request<T>) -> Result<(Arc<Caller>, T), Status> {
    let caller = Caller::from_request(&request)?.clone();
    Ok((caller, request.into_inner()))
}

impl Api {
    /// Commits a write if the caller may make its changes, and records the result in the audit log.
    pub(crate) async fn write(
        &self,
        context: &WriteContext,
        mut plan: impl FnMut(&mut PlanContext<'_>) -> Result<Transaction, Status> + Send,
    ) -> Result<WriteOutcome, Status> {
        let mut authorizer = CallerAuthorizer::new(self, context);
        let before = self.state();
        let mut result = self.store.write(context, Some(&mut authorizer), &mut plan).await;
        if let Ok(outcome) = &mut result
            && !outcome.written.is_empty()
        {
            outcome.warnings = self.dispatcher.ingress.confirm_access(&before, outcome).await;
        }
        // A denial is recorded where it is decided.
        if let (Err(status), Some(caller), false) = (&result, &context.caller, context.dry_run)
            && status.code() != Code::PermissionDenied
        {
            let action = &context.cause.action;
            let record = self.auditor.record(caller, action, &object_of_action(action));
            self.auditor
                .record_rejection(record, AuditResult::Failed, failure_reason(status.code()));
        }
        result
    }
}

/// Describes a failure for the audit log. The error's own message may quote a confidential part of the request.
const fn failure_reason(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument => "the request is invalid",
        Code::NotFound => "an object does not exist",
        Code::AlreadyExists => "a name or port is in use",
        Code::Aborted | Code::OutOfRange => "the object changed in the meantime",
        Code::ResourceExhausted => "a limit is reached or a disk is full",
        Code::Unavailable => "no leader confirmed the change, which may still be applied",
        _ => "the cluster's state does not allow it",
    }
}

impl WriteOutcome {
    pub(crate) fn to_done(&self) -> wire::Done {
        wire::Done {
            index: self.index,
            warnings: self.warnings.clone(),
        }
    }

    /// Builds the response to a create request.
    pub(crate) fn to_created(&self, kind: ObjectKind) -> Result<wire::Created, Status> {
        let written = self
            .first(kind)
            .ok_or_else(|| Status::internal("the write result contains no created object"))?;
        Ok(wire::Created {
            id: written.key.id(),
            index: self.index,
            warnings: self.warnings.clone(),
        })
    }
}

/// Fails with `Aborted` unless the version that the caller read is still current. Zero matches any version.
pub(crate) fn check_version(object: &str, expected: u64, actual: u64) -> Result<(), Status> {
    if expected == 0 || expected == actual {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "{object} is at version {actual}, not {expected}: read it again"
    )))
}
