//! The write path, with optimistic concurrency. A write is planned against the latest local state and
//! proposed as one guarded group. If a concurrent change makes a guard fail, the write is planned again.
//!
//! Every write carries a request id. A retry with the same id returns the result of the first attempt.

use std::sync::{Arc, PoisonError};

use shoal_core::ids::IdSource;
use shoal_core::plan::Plan;
use shoal_core::state::{Conflict, Group, GroupResult, ObjectKey, Proposal, State, Written};
use shoal_proto::id::RequestId;
use shoal_proto::identity::Caller;
use shoal_proto::level;
use shoal_proto::object::{Cause, Kind};
use shoal_proto::time::Timestamp;
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Status};

use super::{Api, fault};
use crate::machine::Reply;

/// Maximum number of times that a write is planned when it keeps conflicting with concurrent changes.
const ATTEMPTS_MAX: usize = 8;

/// The context of a write: its request id, its caller and action, and whether it is a dry run.
#[derive(Debug, Clone)]
pub(crate) struct Intent {
    pub(crate) request: RequestId,
    pub(crate) cause: Cause,
    extent: Extent,
}

/// Whether a write is committed or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    Full,
    /// Dry run: fails as the real write would, but proposes no entry.
    Plan,
}

impl Intent {
    /// Creates the context for a caller's request. `action` is phrased as a CLI command, such as `service
    /// update web`.
    pub(crate) fn new(caller: &Caller, request_id: &str, action: String) -> Result<Self, Status> {
        let request = request_id.parse().map_err(|error| match request_id {
            "" => Invalid::new("request_id", "is missing: every writing call carries one"),
            _ => Invalid::new("request_id", format!("{error}")),
        })?;
        Ok(Self {
            request,
            cause: Cause {
                actor: caller.actor(),
                action,
            },
            extent: Extent::Full,
        })
    }

    /// Creates the context for a write that the leader initiates, with a new request id.
    pub(crate) fn of_leader(api: &Api, action: String) -> Self {
        Self {
            request: api.with_ids(|ids| ids.request(api.inner.leader.now())),
            cause: Cause {
                action,
                ..Cause::default()
            },
            extent: Extent::Full,
        }
    }

    /// Makes the write a dry run if `dry_run` is set.
    pub(crate) const fn only_planned_if(mut self, dry_run: bool) -> Self {
        if dry_run {
            self.extent = Extent::Plan;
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
pub(crate) fn open<T>(request: Request<T>) -> Result<(Caller, T), Status> {
    let caller = Caller::from_request(&request)?.clone();
    Ok((caller, request.into_inner()))
}

/// Whether a read barrier has confirmed that the local state is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Newest {
    Assumed,
    Confirmed,
}

/// The result of a successful write. `written` is empty for a no-op or a dry run.
pub(crate) struct Outcome {
    pub(crate) index: u64,
    pub(crate) written: Vec<Written>,
    /// The state at or after the write.
    pub(crate) state: Arc<State>,
}

impl Api {
    /// Plans one group and commits it atomically, retrying on transient conflicts. An empty group succeeds
    /// without a log entry.
    pub(crate) async fn write(
        &self,
        intent: &Intent,
        mut plan: impl FnMut(&mut Plan<'_>) -> Result<Group, Status> + Send,
    ) -> Result<Outcome, Status> {
        let mut last = None;
        let mut newest = Newest::Assumed;
        for _ in 0..ATTEMPTS_MAX {
            let state = self.inner.machine.state();
            if let Some(answer) = state.answer(intent.request) {
                return self.outcome(answer.index, &answer.results);
            }
            let now = self.inner.leader.now();
            let planned = self.planned(&mut plan, &state, now);
            let carried_out = intent.extent == Extent::Full;
            let writes = carried_out && planned.as_ref().is_ok_and(|group| !group.is_empty());
            if !writes && newest == Newest::Assumed {
                // Guards protect a write from stale state. An error, a no-op or a dry run has no guards, so
                // plan it again after a read barrier.
                self.inner
                    .raft
                    .read_barrier()
                    .await
                    .map_err(|error| fault::read(&error))?;
                newest = Newest::Confirmed;
                continue;
            }
            let group = planned?;
            if !carried_out && let Some(addition) = level::missing_at(state.level(), &group) {
                return Err(fault::level(addition));
            }
            if group.is_empty() || !carried_out {
                let (index, written) = (state.index(), Vec::new());
                return Ok(Outcome {
                    index,
                    written,
                    state,
                });
            }
            let proposal = Proposal::new(now, intent.cause.clone(), vec![group]).with_request(intent.request);
            let reply = self.propose(proposal).await?;
            match reply.results.first() {
                Some(Err(conflict)) if is_passing(conflict) => last = Some(conflict.clone()),
                _ => return self.outcome(reply.index, &reply.results),
            }
        }
        let conflict = last.expect("a write is planned again eight times only for conflicts");
        Err(fault::conflict_in(&self.inner.machine.state(), &conflict))
    }

    fn planned(
        &self,
        plan: &mut (impl FnMut(&mut Plan<'_>) -> Result<Group, Status> + Send),
        state: &State,
        now: Timestamp,
    ) -> Result<Group, Status> {
        let mut ids = self.inner.ids.lock().unwrap_or_else(PoisonError::into_inner);
        plan(&mut Plan {
            state,
            ids: &mut ids,
            now,
        })
    }

    /// Proposes one log entry and decodes the state machine's reply.
    pub(crate) async fn propose(&self, mut proposal: Proposal) -> Result<Reply, Status> {
        let entry = self.inner.machine.state().encode_entry(&mut proposal);
        let entry = entry.map_err(|error| fault::encode(&error))?;
        let (_, answer) = self
            .inner
            .raft
            .propose(entry)
            .await
            .map_err(|error| fault::propose(&error))?;
        rmp_serde::from_slice(&answer)
            .map_err(|error| Status::internal(format!("the machine's answer cannot be read: {error}")))
    }

    fn outcome(&self, index: u64, results: &[GroupResult]) -> Result<Outcome, Status> {
        let state = self.inner.machine.state();
        let mut written = Vec::new();
        for result in results {
            let result = result.as_ref();
            written.extend(
                result
                    .map_err(|found| fault::conflict_in(&state, found))?
                    .iter()
                    .cloned(),
            );
        }
        Ok(Outcome {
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

impl Outcome {
    /// Returns the first written object of the given kind.
    pub(crate) fn first(&self, kind: Kind) -> Option<&Written> {
        self.written.iter().find(|written| written.key.kind() == kind)
    }

    pub(crate) fn done(&self) -> wire::Done {
        wire::Done {
            index: self.index,
            warnings: Vec::new(),
        }
    }

    /// Builds the response to a create request.
    pub(crate) fn created(&self, kind: Kind) -> Result<wire::Created, Status> {
        let written = self
            .first(kind)
            .ok_or_else(|| Status::internal("the creation wrote nothing"))?;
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
const fn is_passing(conflict: &Conflict) -> bool {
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
pub(crate) fn check_version(what: &str, seen: u64, found: u64) -> Result<(), Status> {
    if seen == 0 || seen == found {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "{what} is at version {found}, not {seen}: read it again"
    )))
}
