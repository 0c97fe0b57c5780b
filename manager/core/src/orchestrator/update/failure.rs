//! Applies a rollout's failure action (pause, continue or roll back) when too many slots have failed.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::RevisionId;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Revision, Service, TaskTemplate};
use shoal_proto::task::Fault;
use shoal_proto::update::{Approval, Direction, FailureAction, Rollout, RolloutState};

use super::super::draft::Draft;
use super::super::restart;
use super::super::scope::Scope;
use super::super::slot::is_open;
use super::Round;
use crate::service::content_digest;
use crate::service::resolve::put_on_ingress;

/// 100% in parts per million, the unit of `max_failure_ratio_ppm`.
const WHOLE_PPM: u64 = 1_000_000;

impl Round<'_, '_> {
    pub(super) fn too_many_failures(&self) -> bool {
        let accepted = u64::from(self.scope.policy().max_failure_ratio_ppm) * self.slots.len() as u64;
        self.failed.len() as u64 * WHOLE_PPM > accepted
    }

    /// Applies the failure action and returns the changed service, or `None` if the action is to continue.
    pub(super) fn act_on_failures(&self, draft: &mut Draft<'_>, rollout: &Rollout) -> Option<Service> {
        let mut service = Service::clone(self.scope.service);
        let reason = Reason::TooManyFailures {
            failed: self.failed.len() as u64,
            total: self.slots.len() as u64,
            last: self.last_words(draft),
        };
        let back = match (self.scope.policy().failure_action, rollout.direction) {
            (FailureAction::Continue, _) => return None,
            (FailureAction::Rollback, Direction::Update) => turn_back(draft, self.scope, rollout, &reason),
            // A failed rollback pauses instead of starting another rollback.
            (FailureAction::Rollback, Direction::Rollback) | (FailureAction::Pause, _) => None,
        };
        if let Some(back) = back {
            // The failed revision does not become `previous_revision`, so a later rollback never returns to
            // it.
            let same = |id: &RevisionId| content_of(draft, *id) == content_of(draft, back.to);
            service.previous_revision = service.previous_revision.filter(|id| !same(id));
            service.revision = back.to;
            service.last_revision_number += 1;
            service.rollout = Some(back);
            return Some(service);
        }
        service.rollout = Some(Rollout {
            state: RolloutState::Paused,
            ended_at: Some(draft.now),
            failed_slots: self.failed.len() as u64,
            reason: Some(reason),
            ..rollout.clone()
        });
        Some(service)
    }

    /// Returns the exit reason of the most recently failed task, or else the progress deadline error.
    fn last_words(&self, draft: &Draft<'_>) -> String {
        let tasks = self
            .failed
            .iter()
            .filter_map(|key| self.slots.get(key))
            .flat_map(|facts| &facts.all);
        let failed = tasks.filter(|task| self.scope.is_current(task) && task.status.fault == Fault::Own);
        let last = failed
            .filter(|task| !is_open(task))
            .max_by_key(|task| (task.status.since, task.id));
        last.map(|task| restart::end_reason(task).to_string())
            .or_else(|| self.late_words(draft))
            .unwrap_or_default()
    }
}

/// Creates a rollback to the last good revision, or else to the revision from which the rollout started.
/// Returns `None` if neither differs from the failed template.
fn turn_back(
    draft: &mut Draft<'_>,
    scope: &Scope<'_>,
    rollout: &Rollout,
    reason: &Reason,
) -> Option<Rollout> {
    let candidates = [scope.service.good_revision, Some(rollout.from)].into_iter();
    let others = candidates.flatten().filter(|id| !scope.is_content_wanted(*id));
    let mut others = others
        .filter_map(|id| draft.revision(id))
        .map(|older| as_now(scope, &older));
    // After adjustment for the current ports, the older template may equal the one that failed.
    let older = others.find(|older| older.digest != scope.wanted.digest)?;
    let to = draft.repeat_revision(&older, scope.service.last_revision_number + 1);
    Some(Rollout {
        direction: Direction::Rollback,
        state: RolloutState::Running,
        from: scope.service.revision,
        to,
        started_at: draft.now,
        ended_at: None,
        batch_done_at: None,
        failed_slots: 0,
        reason: Some(reason.clone()),
        reason_before_pause: None,
        resumed_at: None,
        approval: Approval::NotAsked,
        stop_first: None,
    })
}

/// Returns an older revision adjusted for the currently published ports, which determine whether it needs the
/// ingress network.
fn as_now(scope: &Scope<'_>, older: &Revision) -> Revision {
    let mut template = TaskTemplate::clone(&older.template);
    put_on_ingress(scope.state, &mut template, &scope.service.settings);
    let mut revision = older.clone();
    if template != *older.template {
        revision.digest = content_digest(&template);
        revision.template = Arc::new(template);
    }
    revision
}

fn content_of(draft: &Draft<'_>, revision: RevisionId) -> Option<Digest> {
    draft.revision(revision).map(|revision| revision.digest)
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NetworkId, RevisionId, ServiceId};
    use shoal_proto::network::ingress_network;
    use shoal_proto::reason::Reason;
    use shoal_proto::service::{IngressPort, Protocol, Revision};

    use super::{Draft, Scope, as_now, turn_back};
    use crate::allocator::address::networks_of;
    use crate::allocator::subnet;
    use crate::fixture::Fixture;
    use crate::ids::IdSource;

    /// Creates a service on an internal network, and publishes a port after its revision was created.
    fn published() -> (Fixture, (ServiceId, RevisionId), NetworkId) {
        let mut fixture = Fixture::new();
        let own = subnet::ingress(fixture.state.cluster_spec()).unwrap();
        fixture.put(own);
        let inner = fixture.network_with("inner", "", |spec| spec.internal = true);
        let web = fixture.service_on("web", 1, &[inner]);
        fixture.edit_service(web.0, |web| {
            web.settings.ingress_ports = vec![IngressPort {
                name: String::new(),
                protocol: Protocol::Tcp,
                container_port: 80,
                published_port: 8080,
                host_ip: None,
                prefer: None,
            }];
        });
        (fixture, web, inner)
    }

    #[test]
    fn an_older_content_gets_the_clusters_network_where_ports_are_published_since() {
        let (fixture, web, inner) = published();
        let service = fixture.state.service(web.0).unwrap();
        let scope = Scope::of(&fixture.state, service).unwrap();
        let now = as_now(&scope, scope.wanted);
        let on: Vec<_> = networks_of(&now.template).into_iter().collect();
        assert_eq!(on, [ingress_network(), inner]);
        assert_ne!(now.digest, scope.wanted.digest);
    }

    #[test]
    fn what_failed_is_no_way_back_to_itself() {
        let (mut fixture, web, _) = published();
        let service = fixture.state.service(web.0).unwrap();
        let scope = Scope::of(&fixture.state, service).unwrap();
        let failed = Revision {
            id: fixture.ids.revision(fixture.now),
            meta: Default::default(),
            number: 2,
            ..as_now(&scope, scope.wanted)
        };
        let to = failed.id;
        fixture.put(failed);
        fixture.begin_rollout(web.0, to);
        let service = fixture.state.service(web.0).unwrap();
        let scope = Scope::of(&fixture.state, service).unwrap();
        let mut ids = IdSource::from_seed(7);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        let back = turn_back(&mut draft, &scope, scope.rolling().unwrap(), &Reason::Updated);
        assert_eq!(back, None);
    }
}
