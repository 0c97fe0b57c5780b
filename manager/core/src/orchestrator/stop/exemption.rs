//! The stops that need no other replica to serve. Together they are the exceptions to G1.

use shoal_proto::object::network::ingress_network;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, TaskRole};
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;

use super::witnesses::slot_count;
use crate::allocator::ingress_move;
use crate::draft::Draft;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::global;
use crate::orchestrator::moves::is_move;
use crate::orchestrator::presence::Presence;
use crate::orchestrator::update::tolerates;
use crate::scheduler::displacement::has_replica;
use crate::state::predicates::{is_drained, lost_since, policy_of};

/// The reason why a task stops without passing the stages of the gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exemption {
    NotServing,
    Job,
    /// The task is a release's check, or belongs to a scheduled run.
    Run,
    /// A release keeps the task out of traffic, or has moved its traffic to tasks that have proved to be alive.
    OutOfTraffic,
    ServiceRemoved,
    /// The ingress network gets another subnet, and the task has an address in the old one.
    IngressMove,
    /// An operator has overridden the wait.
    Interrupted,
}

impl Exemption {
    pub(super) fn of(draft: &Draft<'_>, task: &Task) -> Option<Self> {
        let state = draft.state;
        let Some(service) = state
            .service(task.plan.service)
            .filter(|it| it.removed_at.is_none())
        else {
            return Some(Self::ServiceRemoved);
        };
        let has_ingress_address = || {
            task.plan
                .addresses
                .iter()
                .any(|(network, _)| *network == ingress_network())
        };
        Some(
            if ingress_move::target(state).is_some() && has_ingress_address() {
                Self::IngressMove
            } else if service.runs.is_some() || task.plan.slot == CHECK_SLOT {
                Self::Run
            } else if service.settings.mode.is_job() {
                Self::Job
            } else if draft.presence(task) == Presence::NotServing {
                Self::NotServing
            } else if !may_have_traffic(service, task) {
                Self::OutOfTraffic
            } else {
                return None;
            },
        )
    }

    pub(super) const fn skips_drain(self) -> bool {
        matches!(
            self,
            Self::Run | Self::ServiceRemoved | Self::IngressMove | Self::Interrupted
        )
    }
}

/// Returns whether a task's set gets requests, or would get them again if the live set failed.
fn may_have_traffic(service: &Service, task: &Task) -> bool {
    match service.role_of(&task.plan) {
        TaskRole::Live => true,
        TaskRole::Preview => service
            .unpromoted_release()
            .is_some_and(|release| release.weight > 0),
        TaskRole::Retired => service.fallback_set == Some(task.plan.replica_set),
        TaskRole::Standby | TaskRole::Check => false,
    }
}

/// Returns whether the operator's settings or command require this stop of a slot's only task, even if no other
/// replica serves. The task still waits for its turn and for `min_available`.
pub(super) fn requires_interruption(draft: &Draft<'_>, service: &Service, reason: &Reason) -> bool {
    let (state, replicas) = (draft.state, service.settings.mode.scale());
    match reason {
        Reason::Displaced(name) => state
            .service_named(name)
            .is_some_and(|other| !has_replica(draft, other.id)),
        Reason::VolumeMoving(_) | Reason::VolumeBackup(_) => true,
        Reason::ScaledDown => service.wants_no_replicas(),
        Reason::Updated => {
            let policy = policy_of(service);
            let has_failures = service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.failed_slots > 0);
            let is_desired = |task: &Task| {
                let slot = || state.slot(service.id, task.plan.slot);
                // A node that was down when the rollout began has no replica, and the command warned accordingly.
                let lost = lost_since(state, task).zip(service.rollout.as_ref());
                lost.is_none_or(|(since, rollout)| since > rollout.started_at)
                    && (task.plan.desired.wants_to_run()
                        || slot().is_some_and(|slot| slot.exhausted.is_some()))
            };
            (has_failures && tolerates(policy, 1, 1))
                || policy.replaces_at_once(|| slot_count(state, service, is_desired))
        }
        _ if !is_move(reason) => false,
        _ if replicas.is_some() => replicas == Some(1),
        // A drain starts no global task elsewhere, so only an existing one is worth waiting for.
        Reason::NodeDrained(_) => global::nodes_in_use(state, service).all(is_drained),
        _ => {
            let scope = state
                .service(service.id)
                .and_then(|service| ServiceContext::new(state, service));
            scope.is_none_or(|scope| !global::has_node(&scope))
        }
    }
}
