//! Automatic rollback and the other failure actions (pause, continue), which apply when too many slots of a
//! rollout have failed. A rollback by an operator is in `ops/service/revise.rs`, and that of a stack in
//! `ops/stack/rollback.rs`.
//!
//! A *rollout* is one update or rollback of a service, and a *slot* is one of its replicas. A *revision* is
//! one version of the service's task template. A rollback copies an older revision under a new number.
//!
//! A slot has failed if its new task ends through its own fault before the monitor period is over. After that period,
//! it fails with its third crash, when the restart policy gives up, or when a scale-down removes it before it has recovered.
//! A successful exit is not a failure if the
//! restart policy does not restart it.
//!
//! A slot has also failed if its new task is not running within the progress deadline, 10 minutes by default. The
//! deadline excludes the start period of the health check, the restart delay, the old task's shutdown, time before a
//! resume, and waits for dependencies or at the stop gate. Each progress report from the agent, such as for an
//! image pull, restarts it.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::Fault;
use shoal_proto::object::update::{FailureAction, Rollout, RolloutDirection, RolloutState};

use super::super::{global, restart};
use super::undo::Undo;
use super::{RolloutProgress, tolerates};
use crate::draft::Draft;
use crate::orchestrator::context::ServiceContext;
use crate::state::predicates::is_unfinished;
use crate::text;

impl RolloutProgress<'_, '_> {
    /// Pauses or rolls back a running rollout that has failed, and returns the changed service.
    pub(super) fn apply_failure_action(
        &self,
        draft: &mut Draft<'_>,
        abandoned: &[SlotKey],
    ) -> Option<Service> {
        let (rollout, policy) = (self.scope.running_rollout()?, self.scope.policy());
        let abandoned = if self.slots.len() == 0 { &[] } else { abandoned };
        let (failed, total) = (
            self.failed.len() + abandoned.len(),
            self.slots.len() + abandoned.len(),
        );
        let (failed, mut last) = match (global::refused_placement(self.scope), abandoned.first()) {
            (Some(obstacles), _) => (total as u64, obstacles.to_string()),
            _ if tolerates(policy, failed, total) => return None,
            (None, Some(slot)) => {
                let slot = text::slot_name(self.scope.state, self.scope.service.id, *slot);
                (
                    failed as u64,
                    format!("{slot} crashed, and was scaled down before it had recovered"),
                )
            }
            (None, None) => (failed as u64, self.last_error(draft)),
        };
        let service = Service::clone(self.scope.service);
        // A failed rollback pauses instead of starting another rollback.
        let may_roll_back =
            policy.failure_action.may_roll_back() && rollout.direction == RolloutDirection::Update;
        let mut undo = may_roll_back
            .then(|| plan_rollback(draft, self.scope, rollout))
            .flatten();
        if policy.failure_action == FailureAction::Auto
            && let Some(hazard) = undo
                .as_ref()
                .and_then(|undo| self.rollback_hazard(draft, &undo.target))
        {
            let name = &service.name;
            last += &format!(
                "; not rolled back, because {hazard}; if the old version still works, run `shoal service rollback {name}`"
            );
            undo = None;
        }
        let reason = Reason::TooManyFailures {
            failed,
            total: total as u64,
            last,
        };
        if let Some(undo) = undo {
            return Some(undo.start(draft, reason));
        }
        let rollout = Some(Rollout {
            state: RolloutState::Paused,
            ended_at: Some(draft.now),
            failed_slots: failed,
            reason: Some(reason),
            ..rollout.clone()
        });
        Some(Service { rollout, ..service })
    }

    /// Returns the exit reason of the most recently failed task, or else the progress deadline error.
    fn last_error(&self, draft: &Draft<'_>) -> String {
        let tasks = self
            .failed
            .iter()
            .filter_map(|key| self.slots.get(key))
            .flat_map(|slot_tasks| &slot_tasks.all);
        let failed = tasks.filter(|task| self.scope.is_up_to_date(task) && task.status.fault == Fault::Own);
        let last = failed
            .filter(|task| !is_unfinished(task))
            .max_by_key(|task| (task.status.since, task.id));
        last.map(|task| restart::end_reason(task).to_string())
            .or_else(|| self.deadline_error(draft))
            .unwrap_or_default()
    }
}

/// Plans a rollback to the last good revision, or else to the revision from which the rollout started. Returns
/// `None` if neither differs from the failed template.
fn plan_rollback(draft: &Draft<'_>, scope: &ServiceContext<'_>, rollout: &Rollout) -> Option<Undo> {
    let candidates = [scope.service.good_revision, Some(rollout.from)].into_iter();
    let targets = candidates.flatten().filter(|id| !scope.has_desired_template(*id));
    let mut plans = targets
        .filter_map(|id| draft.revision(id))
        .map(|older| Undo::plan(draft, Service::clone(scope.service), &older));
    // After adjustment for the published ports, the older template may equal the one that failed.
    plans.find(|undo| undo.target.digest != scope.desired.digest)
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NetworkId;
    use shoal_proto::object::network::ingress_network;
    use shoal_proto::object::service::{IngressPort, Revision};

    use super::{Draft, Service, ServiceContext, Undo, plan_rollback};
    use crate::allocator::address::networks_of;
    use crate::allocator::subnet;
    use crate::fixture::{Fixture, TestService};
    use crate::ids::IdSource;

    /// Returns the service's revision as an automatic rollback would restore it.
    fn with_current_ports(fixture: &Fixture, scope: &ServiceContext<'_>) -> Revision {
        let mut ids = IdSource::from_seed(7);
        let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        Undo::plan(&draft, Service::clone(scope.service), scope.desired).target
    }

    /// Creates a service on an internal network, and publishes a port after its revision was created. With
    /// only internal networks, a published port needs the ingress network, which that revision lacks.
    fn service_with_late_port() -> (Fixture, TestService, NetworkId) {
        let mut fixture = Fixture::new();
        let ingress = subnet::ingress(fixture.state.cluster_spec(), &[]).unwrap();
        fixture.put(ingress);
        let inner = fixture.network_with("inner", "", |spec| spec.internal = true);
        let web = fixture.service_on("web", 1, &[inner]);
        fixture.edit_service(web.id, |web| {
            web.settings.ingress_ports = vec![IngressPort::tcp(8080, 80)];
        });
        (fixture, web, inner)
    }

    #[test]
    fn old_template_joins_ingress_if_ports_were_published_since() {
        let (fixture, web, inner) = service_with_late_port();
        let service = fixture.state.service(web.id).unwrap();
        let scope = ServiceContext::new(&fixture.state, service).unwrap();
        let adjusted = with_current_ports(&fixture, &scope);
        let networks: Vec<_> = networks_of(&adjusted.template).into_iter().collect();
        assert_eq!(networks, [ingress_network(), inner]);
        assert_ne!(adjusted.digest, scope.desired.digest);
    }

    #[test]
    fn never_rolls_back_to_the_failed_template() {
        let (mut fixture, web, _) = service_with_late_port();
        let service = fixture.state.service(web.id).unwrap();
        let scope = ServiceContext::new(&fixture.state, service).unwrap();
        // Revision 2 is revision 1 adjusted for the port, so the only rollback target would equal it.
        let adjusted = with_current_ports(&fixture, &scope);
        let failed = Revision {
            id: fixture.ids.revision(fixture.now),
            meta: Default::default(),
            number: 2,
            ..adjusted
        };
        let to = failed.id;
        fixture.put(failed);
        fixture.begin_rollout(web.id, to);
        let service = fixture.state.service(web.id).unwrap();
        let scope = ServiceContext::new(&fixture.state, service).unwrap();
        let mut ids = IdSource::from_seed(7);
        let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        let rollback = plan_rollback(&draft, &scope, service.rollout.as_ref().unwrap());
        assert!(rollback.is_none());
    }
}
