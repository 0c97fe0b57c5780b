//! The write path, with optimistic concurrency. A write is planned against the latest local state and
//! proposed as one transaction. The transaction has guards: preconditions, such as an object's version, that
//! the state machine checks when it applies the entry. If a concurrent change makes a guard fail, the write
//! is planned again.
//!
//! Every write carries a request id. A retry with the same id returns the result of the first attempt.

use std::sync::{Arc, PoisonError};

use shoal_core::ids::IdSource;
use shoal_core::ops::PlanContext;
use shoal_core::state::{Conflict, ObjectKey, Proposal, State, Transaction, TransactionResult, WriteResult};
use shoal_identity::Caller;
use shoal_proto::id::RequestId;
use shoal_proto::level;
use shoal_proto::object::audit::AuditResult;
use shoal_proto::object::{Actor, Cause, ObjectKind};
use shoal_proto::wire::{self, InvalidField};
use tonic::{Code, Request, Status};

use super::audit::{attach_record, object_of_action};
use super::{Api, error};
use crate::state_machine::new_cause;

/// Maximum number of times that a write is planned when it keeps conflicting with concurrent changes.
const ATTEMPTS_MAX: usize = 8;

/// The context of a write: its request id, its caller and action, and whether it is a dry run.
#[derive(Debug, Clone)]
pub(crate) struct WriteContext {
    pub(crate) request: RequestId,
    pub(crate) cause: Cause,
    /// `None` for a write that the leader initiates, which is neither checked nor audited.
    pub(super) caller: Option<Arc<Caller>>,
    /// A dry run fails as the real write would, but proposes no entry.
    dry_run: bool,
}

impl WriteContext {
    /// Creates the context for a caller's request. `action` is phrased as a CLI command, such as `service
    /// update web`.
    pub(crate) fn new(caller: &Arc<Caller>, request_id: &str, action: String) -> Result<Self, Status> {
        let request = request_id.parse().map_err(|error| match request_id {
            "" => InvalidField::new("request_id", "is required for every write request"),
            _ => InvalidField::new("request_id", format!("{error}")),
        })?;
        Ok(Self {
            request,
            cause: Cause {
                actor: caller.actor(),
                action,
            },
            caller: Some(caller.clone()),
            dry_run: false,
        })
    }

    /// Creates the context for a write that the leader initiates, with a new request id.
    pub(crate) fn for_leader(api: &Api, action: String) -> Self {
        Self {
            request: api.with_ids(|ids| ids.request(api.leader.now())),
            cause: new_cause(Actor::Leader, action),
            caller: None,
            dry_run: false,
        }
    }

    /// Makes the write a dry run if `dry_run` is set.
    pub(crate) fn with_dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        if dry_run {
            self.cause.action.push_str(" --dry-run");
        }
        self
    }

    /// Returns the name under which the caller is recorded as a writer.
    pub(crate) fn writer(&self) -> String {
        actor_name(&self.cause.actor)
    }
}

/// Returns the newest level that the client supports.
pub(crate) fn client_level<T>(request: &Request<T>) -> u32 {
    let announced = request.metadata().get(wire::LEVEL_METADATA);
    level::of_peer(
        announced
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .unwrap_or_default(),
    )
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

/// Returns the name under which an actor is recorded as a writer.
pub(crate) fn actor_name(actor: &Actor) -> String {
    match actor {
        Actor::Operator(name) => name.clone(),
        Actor::Node(node) => format!("node {node}"),
        Actor::Leader => "leader".to_owned(),
    }
}

/// The result of a successful write. `written` is empty for a no-op or a dry run.
pub(crate) struct WriteOutcome {
    pub(crate) index: u64,
    pub(crate) written: Vec<WriteResult>,
    /// Whether this call added an audit record. A no-op, a dry run and a retry do not.
    pub(crate) is_recorded: bool,
    /// The state at or after the write.
    pub(crate) state: Arc<State>,
}

impl Api {
    /// Plans one transaction and commits it atomically, retrying on transient conflicts. An empty transaction succeeds
    /// without a log entry. Checks the caller's permissions, and records the result in the audit log.
    pub(crate) async fn write(
        &self,
        context: &WriteContext,
        plan: impl FnMut(&mut PlanContext<'_>) -> Result<Transaction, Status> + Send,
    ) -> Result<WriteOutcome, Status> {
        let result = self.write_with_retries(context, plan).await;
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

    async fn write_with_retries(
        &self,
        context: &WriteContext,
        mut plan: impl FnMut(&mut PlanContext<'_>) -> Result<Transaction, Status> + Send,
    ) -> Result<WriteOutcome, Status> {
        let mut last_conflict = None;
        let mut passed_barrier = false;
        let mut facts = None;
        for _ in 0..ATTEMPTS_MAX {
            let state = self.machine.state();
            // A retry of a committed request gets the stored result.
            if let Some(record) = state.idempotency_record(context.request) {
                return self.outcome(record.index, &record.results, true);
            }
            let now = self.leader.now();
            let planned = self.with_ids(|ids| {
                plan(&mut PlanContext {
                    state: &state,
                    ids,
                    now,
                })
            });
            let has_changes = planned.as_ref().is_ok_and(|transaction| !transaction.is_empty());
            if (context.dry_run || !has_changes) && !passed_barrier {
                // Guards protect a write from stale state. An error, a no-op or a dry run has no guards, so
                // plan it again after a read barrier.
                self.raft.read_barrier().await?;
                passed_barrier = true;
                continue;
            }
            let transaction = planned?;
            self.authorize_transaction(&state, context, &transaction, &mut facts)
                .await?;
            if context.dry_run && !transaction.is_empty() {
                self.check_encoding(&state, context, &transaction)?;
            }
            if transaction.is_empty() || context.dry_run {
                let index = state.index();
                return Ok(WriteOutcome {
                    index,
                    written: Vec::new(),
                    is_recorded: false,
                    state,
                });
            }
            let proposal =
                Proposal::new(now, context.cause.clone(), vec![transaction]).with_request(context.request);
            let reply = self.commits.propose(context.caller.as_ref(), proposal).await?;
            match reply.results.first() {
                Some(Err(conflict)) if is_transient(conflict) => last_conflict = Some(conflict.clone()),
                _ => return self.outcome(reply.index, &reply.results, reply.repeated),
            }
        }
        let conflict = last_conflict.expect("only conflicts exhaust the write attempts");
        Err(error::from_conflict(&conflict))
    }

    /// Fails as the encoding of a real write would: if the entry is too large, or the cluster's level lacks a feature.
    fn check_encoding(
        &self,
        state: &State,
        context: &WriteContext,
        transaction: &Transaction,
    ) -> Result<(), Status> {
        let proposal = Proposal::new(
            self.leader.now(),
            context.cause.clone(),
            vec![transaction.clone()],
        );
        let mut proposal = proposal.with_request(context.request);
        if let Some(caller) = &context.caller {
            attach_record(state, self.node, caller, &mut proposal);
        }
        state
            .encode_entry(&mut proposal)
            .map(drop)
            .map_err(error::from_encode_error)
    }

    /// Commits one transaction without a request id or retries.
    pub(crate) async fn commit(&self, cause: Cause, transaction: Transaction) -> Result<(), Status> {
        let proposal = Proposal::new(self.leader.now(), cause, vec![transaction]);
        self.commits.commit(None, proposal).await
    }

    /// Converts the results of a log entry to an outcome, or to the error for its first conflict.
    fn outcome(
        &self,
        index: u64,
        results: &[TransactionResult],
        repeated: bool,
    ) -> Result<WriteOutcome, Status> {
        let state = self.machine.state();
        let mut written = Vec::new();
        for result in results {
            match result {
                Ok(objects) => written.extend_from_slice(objects),
                Err(conflict) => return Err(error::from_conflict(conflict)),
            }
        }
        Ok(WriteOutcome {
            index,
            written,
            is_recorded: !repeated,
            state,
        })
    }

    /// Runs `make` with the API's id source, for ids that are needed outside a write.
    pub(crate) fn with_ids<R>(&self, make: impl FnOnce(&mut IdSource) -> R) -> R {
        make(&mut self.ids.lock().unwrap_or_else(PoisonError::into_inner))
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
    /// Returns the first written object of the given kind.
    pub(crate) fn first(&self, kind: ObjectKind) -> Option<&WriteResult> {
        self.written.iter().find(|written| written.key.kind() == kind)
    }

    pub(crate) fn to_done(&self) -> wire::Done {
        wire::Done {
            index: self.index,
            warnings: Vec::new(),
        }
    }

    /// Builds the response to a create request.
    pub(crate) fn to_created(&self, kind: ObjectKind) -> Result<wire::Created, Status> {
        let written = self
            .first(kind)
            .ok_or_else(|| Status::internal("the write result contains no created object"))?;
        Ok(wire::Created {
            id: id_of(&written.key),
            index: self.index,
            warnings: Vec::new(),
        })
    }
}

/// Returns the id part of an object key. A registry's id is its host.
pub(crate) fn id_of(key: &ObjectKey) -> String {
    match key {
        ObjectKey::Cluster => "cluster".to_owned(),
        ObjectKey::Node(id) => id.to_string(),
        ObjectKey::Service(id) => id.to_string(),
        ObjectKey::Revision(id) => id.to_string(),
        ObjectKey::Slot(service, slot) => format!("{service}.{slot}"),
        ObjectKey::Task(id) => id.to_string(),
        ObjectKey::Network(id) => id.to_string(),
        ObjectKey::Secret(id) => id.to_string(),
        ObjectKey::Config(id) => id.to_string(),
        ObjectKey::Volume(id) => id.to_string(),
        ObjectKey::Stack(id) => id.to_string(),
        ObjectKey::Registry(host) => host.clone(),
        ObjectKey::Operator(id) => id.to_string(),
    }
}

/// Returns whether planning again may resolve the conflict: an object changed, or a concurrent write took an
/// automatically allocated port, address or subnet.
const fn is_transient(conflict: &Conflict) -> bool {
    matches!(
        conflict,
        Conflict::Version { .. }
            | Conflict::Missing(_)
            | Conflict::PortTaken { .. }
            | Conflict::AddressTaken { .. }
            | Conflict::SubnetTaken { .. }
    )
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
