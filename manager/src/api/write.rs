//! The write path, with optimistic concurrency. A write is planned against the latest local state and
//! proposed as one guarded group. If a concurrent change makes a guard fail, the write is planned again.
//!
//! Every write carries a request id. A retry with the same id returns the result of the first attempt.

use std::sync::{Arc, PoisonError};

use shoal_core::ids::IdSource;
use shoal_core::ops::PlanContext;
use shoal_core::state::{Conflict, Group, GroupResult, ObjectKey, Proposal, State, WriteResult};
use shoal_identity::Caller;
use shoal_proto::id::RequestId;
use shoal_proto::level;
use shoal_proto::object::{Cause, ObjectKind};
use shoal_proto::time::Timestamp;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Status};

use super::{Api, error};
use crate::state_machine::ApplyReply;

/// Maximum number of times that a write is planned when it keeps conflicting with concurrent changes.
const ATTEMPTS_MAX: usize = 8;

/// The context of a write: its request id, its caller and action, and whether it is a dry run.
#[derive(Debug, Clone)]
pub(crate) struct WriteContext {
    pub(crate) request: RequestId,
    pub(crate) cause: Cause,
    mode: WriteMode,
}

/// Whether a write is committed or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    Commit,
    /// Dry run: fails as the real write would, but proposes no entry.
    DryRun,
}

impl WriteContext {
    /// Creates the context for a caller's request. `action` is phrased as a CLI command, such as `service
    /// update web`.
    pub(crate) fn new(caller: &Caller, request_id: &str, action: String) -> Result<Self, Status> {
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
            mode: WriteMode::Commit,
        })
    }

    /// Creates the context for a write that the leader initiates, with a new request id.
    pub(crate) fn for_leader(api: &Api, action: String) -> Self {
        Self {
            request: api.with_ids(|ids| ids.request(api.inner.leader.now())),
            cause: Cause {
                action,
                ..Cause::default()
            },
            mode: WriteMode::Commit,
        }
    }

    /// Makes the write a dry run if `dry_run` is set.
    pub(crate) const fn with_dry_run(mut self, dry_run: bool) -> Self {
        if dry_run {
            self.mode = WriteMode::DryRun;
        }
        self
    }

    /// Returns the name under which the caller is recorded as a writer.
    pub(crate) fn writer(&self) -> String {
        match &self.cause.actor {
            shoal_proto::object::Actor::Operator(name) => name.clone(),
            shoal_proto::object::Actor::Node(node) => format!("node {node}"),
            shoal_proto::object::Actor::Leader => "leader".to_owned(),
        }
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
pub(crate) fn split_request<T>(request: Request<T>) -> Result<(Caller, T), Status> {
    let caller = Caller::from_request(&request)?.clone();
    Ok((caller, request.into_inner()))
}

/// Whether a read barrier has confirmed that the local state is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateFreshness {
    Assumed,
    Confirmed,
}

/// The result of a successful write. `written` is empty for a no-op or a dry run.
pub(crate) struct WriteOutcome {
    pub(crate) index: u64,
    pub(crate) written: Vec<WriteResult>,
    /// The state at or after the write.
    pub(crate) state: Arc<State>,
}

impl Api {
    /// Plans one group and commits it atomically, retrying on transient conflicts. An empty group succeeds
    /// without a log entry.
    pub(crate) async fn write(
        &self,
        context: &WriteContext,
        mut plan: impl FnMut(&mut PlanContext<'_>) -> Result<Group, Status> + Send,
    ) -> Result<WriteOutcome, Status> {
        let mut last_conflict = None;
        let mut freshness = StateFreshness::Assumed;
        for _ in 0..ATTEMPTS_MAX {
            let state = self.inner.machine.state();
            if let Some(record) = state.idempotency_record(context.request) {
                return self.outcome(record.index, &record.results);
            }
            let now = self.inner.leader.now();
            let run_plan = self.run_plan(&mut plan, &state, now);
            let commits = context.mode == WriteMode::Commit;
            let writes = commits && run_plan.as_ref().is_ok_and(|group| !group.is_empty());
            if !writes && freshness == StateFreshness::Assumed {
                // Guards protect a write from stale state. An error, a no-op or a dry run has no guards, so
                // plan it again after a read barrier.
                self.inner.raft.read_barrier().await?;
                freshness = StateFreshness::Confirmed;
                continue;
            }
            let group = run_plan?;
            if !commits && let Some(addition) = level::missing_at(state.level(), &group) {
                return Err(error::upgrade_required(addition));
            }
            if group.is_empty() || !commits {
                let (index, written) = (state.index(), Vec::new());
                return Ok(WriteOutcome {
                    index,
                    written,
                    state,
                });
            }
            let proposal =
                Proposal::new(now, context.cause.clone(), vec![group]).with_request(context.request);
            let reply = self.propose(proposal).await?;
            match reply.results.first() {
                Some(Err(conflict)) if is_transient(conflict) => last_conflict = Some(conflict.clone()),
                _ => return self.outcome(reply.index, &reply.results),
            }
        }
        let conflict = last_conflict.expect("only conflicts exhaust the write attempts");
        Err(error::from_conflict(&self.inner.machine.state(), &conflict))
    }

    fn run_plan(
        &self,
        plan: &mut (impl FnMut(&mut PlanContext<'_>) -> Result<Group, Status> + Send),
        state: &State,
        now: Timestamp,
    ) -> Result<Group, Status> {
        let mut ids = self.inner.ids.lock().unwrap_or_else(PoisonError::into_inner);
        plan(&mut PlanContext {
            state,
            ids: &mut ids,
            now,
        })
    }

    /// Proposes one log entry and decodes the state machine's reply.
    pub(crate) async fn propose(&self, mut proposal: Proposal) -> Result<ApplyReply, Status> {
        let entry = self.inner.machine.state().encode_entry(&mut proposal);
        let entry = entry.map_err(|error| error::from_encode_error(&error))?;
        let (_, reply) = self.inner.raft.propose(entry).await?;
        rmp_serde::from_slice(&reply).map_err(|error| {
            Status::internal(format!("failed to decode the state machine's response: {error}"))
        })
    }

    fn outcome(&self, index: u64, results: &[GroupResult]) -> Result<WriteOutcome, Status> {
        let state = self.inner.machine.state();
        let mut written = Vec::new();
        for result in results {
            let result = result.as_ref();
            written.extend(
                result
                    .map_err(|conflict| error::from_conflict(&state, conflict))?
                    .iter()
                    .cloned(),
            );
        }
        Ok(WriteOutcome {
            index,
            written,
            state,
        })
    }

    /// Runs `make` with the API's id source, for ids that are needed outside a write.
    pub(crate) fn with_ids<R>(&self, make: impl FnOnce(&mut IdSource) -> R) -> R {
        make(&mut self.inner.ids.lock().unwrap_or_else(PoisonError::into_inner))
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
