//! The write path, with optimistic concurrency. A write is planned against the latest local state and
//! proposed as one transaction. The transaction has guards: preconditions, such as an object's version, that
//! the state machine checks when it applies the entry. If a concurrent change makes a guard fail, the write
//! is planned again.
//!
//! Every write carries a request id. A retry with the same id returns the result of the first attempt.

use std::sync::Arc;

use shoal_core::ops::{PlanContext, backup, route};
use shoal_core::state::{Conflict, ObjectKey, Proposal, State, Transaction, TransactionResult, WriteResult};
use shoal_identity::Caller;
use shoal_proto::id::RequestId;
use shoal_proto::object::{Actor, Cause, ObjectKind};
use shoal_proto::wire::InvalidField;
use tonic::Status;

use super::Store;
use super::audit::attach_record;
use crate::names::actor_name;
use crate::rpc::error;
use crate::state_machine::new_cause;

/// Maximum number of times that a write is planned when it keeps conflicting with concurrent changes.
const ATTEMPTS_MAX: usize = 8;

/// The context of a write: its request id, its caller and action, and whether it is a dry run.
#[derive(Debug, Clone)]
pub(crate) struct WriteContext {
    pub(crate) request: RequestId,
    pub(crate) cause: Cause,
    /// `None` for a write that the leader initiates, which is neither checked nor audited.
    pub(crate) caller: Option<Arc<Caller>>,
    /// A dry run fails as the real write would, but proposes no entry.
    pub(crate) dry_run: bool,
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
    pub(crate) fn for_leader(store: &Store, action: String) -> Self {
        Self {
            request: store.with_ids(|ids| ids.request(store.leader.now())),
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

/// The result of a successful write. `written` is empty for a no-op or a dry run.
pub(crate) struct WriteOutcome {
    pub(crate) index: u64,
    pub(crate) written: Vec<WriteResult>,
    /// Whether this call added an audit record. A no-op, a dry run and a retry do not.
    pub(crate) is_recorded: bool,
    /// The state at or after the write.
    pub(crate) state: Arc<State>,
    /// The parts of the change that are stored, but may not be in effect.
    pub(crate) warnings: Vec<String>,
}

/// Plans a write against a state. It runs again after a conflict.
pub(crate) type Planner<'a> = dyn FnMut(&mut PlanContext<'_>) -> Result<Transaction, Status> + Send + 'a;

/// Decides whether a planned transaction may be committed.
#[async_trait::async_trait]
pub(crate) trait WriteAuthorizer: Send {
    async fn authorize(&mut self, state: &State, transaction: &Transaction) -> Result<(), Status>;
}

impl Store {
    /// Plans one transaction and commits it atomically, retrying on transient conflicts. An empty transaction succeeds
    /// without a log entry. The leader's own writes have no `authorizer`.
    pub(crate) async fn write(
        &self,
        context: &WriteContext,
        mut authorizer: Option<&mut dyn WriteAuthorizer>,
        plan: &mut Planner<'_>,
    ) -> Result<WriteOutcome, Status> {
        let mut last_conflict = None;
        let mut passed_barrier = false;
        for _ in 0..ATTEMPTS_MAX {
            let state = self.state();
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
            let planned = planned.and_then(|mut transaction| {
                route::admit(&state, &mut transaction).map_err(error::from_rejection)?;
                backup::request::admit(&state, &mut transaction).map_err(error::from_rejection)?;
                Ok(transaction)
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
            if let Some(authorizer) = &mut authorizer {
                authorizer.authorize(&state, &transaction).await?;
            }
            if context.dry_run && !transaction.is_empty() {
                self.check_encoding(&state, context, &transaction)?;
            }
            if transaction.is_empty() || context.dry_run {
                let index = state.index();
                return Ok(WriteOutcome {
                    index,
                    written: Vec::new(),
                    is_recorded: false,
                    warnings: Vec::new(),
                    state,
                });
            }
            let proposal =
                Proposal::new(now, context.cause.clone(), vec![transaction]).with_request(context.request);
            let reply = self.queue.propose(context.caller.as_ref(), proposal).await?;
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

    /// Converts the results of a log entry to an outcome, or to the error for its first conflict.
    fn outcome(
        &self,
        index: u64,
        results: &[TransactionResult],
        repeated: bool,
    ) -> Result<WriteOutcome, Status> {
        let state = self.state();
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
            warnings: Vec::new(),
            state,
        })
    }
}

impl WriteOutcome {
    /// Returns the first written object of the given kind.
    pub(crate) fn first(&self, kind: ObjectKind) -> Option<&WriteResult> {
        self.written.iter().find(|written| written.key.kind() == kind)
    }
}

/// Returns whether planning again may resolve the conflict: an object changed, or a concurrent write took an
/// automatically allocated port, address or subnet.
const fn is_transient(conflict: &Conflict) -> bool {
    matches!(
        conflict,
        Conflict::Version { .. }
            | Conflict::Missing(_)
            | Conflict::Exists(
                ObjectKey::Ingress
                    | ObjectKey::Certificate(_)
                    | ObjectKey::BackupTarget(_)
                    | ObjectKey::BackupSeries(_)
                    | ObjectKey::Notifier(_)
                    | ObjectKey::Outbox
            )
            | Conflict::PortTaken { .. }
            | Conflict::AddressTaken { .. }
            | Conflict::SubnetTaken { .. }
    )
}
