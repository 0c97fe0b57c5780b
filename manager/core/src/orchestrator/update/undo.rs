//! Undoes a failed update: its template, and the settings that changed with it.
//!
//! The update stores the settings to return to in `Service::rollback_settings`, and each later manual change is
//! applied to them too:
//!
//! ```text
//!                                   settings             rollback settings
//! before                            port 80, 2 replicas
//! update --image bad, port 90       port 90, 2 replicas  port 80, 2 replicas
//! scale 5                           port 90, 5 replicas  port 80, 5 replicas
//! the update fails                  port 80, 5 replicas
//! ```
//!
//! The restrictions of routes are never undone: see `settings::restrictions`.

use std::slice;
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{Rollout, RolloutDirection};
use shoal_proto::spec::validate::validate;

use super::new_rollout;
use crate::allocator::address::update_ingress_attachment;
use crate::allocator::{port, route};
use crate::draft::Draft;
use crate::images;
use crate::old_data::keep_unset_order;
use crate::orchestrator::depends::find_cycle_through;
use crate::ports::{self, PortRollback};
use crate::settings::{self, AUTOMATIC_WRITER, restrictions};
use crate::state::{State, template_digest};

/// An automatic rollback that is planned, but not written to the draft yet.
pub(crate) struct Undo {
    /// The service with its restored settings.
    pub(crate) service: Service,
    /// The revision to copy. It has the ingress network if the restored ports need it.
    pub(crate) target: Revision,
    /// The settings that are not restored, each with the reason.
    kept: Vec<String>,
}

impl Undo {
    /// Plans the rollback of `service` to the revision `older`.
    pub(crate) fn plan(draft: &Draft<'_>, mut service: Service, older: &Revision) -> Self {
        let (before, mut kept) = (service.clone(), Vec::new());
        if let Some(earlier) = service.rollback_settings.take() {
            let mut restored = restorable(draft.state, &service, *earlier, &older.template, &mut kept);
            keep_unset_order(&mut restored, &before.settings);
            if !kept.is_empty() {
                PortRollback::new(draft.state, &before, older.id).retarget(&before, &mut restored);
            }
            service
                .waits_for
                .retain(|dependency| restored.depends_on.contains(dependency));
            settings::replace(&mut service, restored, AUTOMATIC_WRITER, draft.now);
            kept.extend(restrictions::keep_in(
                draft.state,
                slice::from_mut(&mut service),
                draft.now,
            ));
            // `rollback --settings` must not return to the settings of the failed update.
            service.previous_settings = None;
        }
        let mut template = TaskTemplate::clone(&older.template);
        kept.extend(restrictions::keep_ports(
            draft.state,
            &before,
            &mut service,
            &mut template,
            draft.now,
        ));
        update_ingress_attachment(draft.state, &mut template, &service.settings);
        let target = Revision {
            digest: template_digest(&template),
            template: Arc::new(template),
            ..older.clone()
        };
        Self {
            service,
            target,
            kept,
        }
    }

    /// Adds a copy of the target revision to the draft, and returns the service as it rolls back to that copy.
    pub(crate) fn start(self, draft: &mut Draft<'_>, mut reason: Reason) -> Service {
        let Self {
            service,
            target,
            kept,
        } = self;
        if let Reason::TooManyFailures { last: text, .. } | Reason::ReleaseFailed(text) = &mut reason {
            text.extend(kept.iter().map(|note| format!("; {note}")));
        }
        let number = service.last_revision_number + 1;
        let to = draft.copy_revision(&target, number);
        // The failed revision does not become `previous_revision`, so a later rollback never returns to it.
        let differs_from_target = |id: &RevisionId| digest_of(draft, *id) != Some(target.digest);
        let mut after = Service {
            previous_revision: service.previous_revision.filter(differs_from_target),
            revision: to,
            last_revision_number: number,
            rollout: Some(Rollout {
                reason: Some(reason),
                ..new_rollout(RolloutDirection::Rollback, service.revision, to, draft.now)
            }),
            ..service
        };
        if let Some(before) = draft.state.service(after.id) {
            ports::record(draft.state, before, &mut after, &target.template);
            images::record(draft.state, before, &mut after, Some(target.id));
        }
        after
    }
}

/// Returns the `earlier` settings, except those that other changes have made impossible. The service keeps its
/// current value for them, and `kept` gets a note.
fn restorable(
    state: &State,
    service: &Service,
    mut earlier: ServiceSettings,
    template: &TaskTemplate,
    kept: &mut Vec<String>,
) -> ServiceSettings {
    let ports = port::allocate(state, service.id, &earlier.ingress_ports, &[])
        .and_then(|ports| port::validate_host_mode(state, service.id, &ports, &TaskTemplate::default()));
    if let Err(conflict) = ports {
        kept.push(format!(
            "the published ports were not restored, because {conflict}"
        ));
        earlier.ingress_ports.clone_from(&service.settings.ingress_ports);
    }
    let has_proxy = state.routed_services().any(|other| other.id != service.id);
    if has_proxy && let Some(port) = route::published_proxy_port(state, &earlier, &TaskTemplate::default()) {
        kept.push(format!(
            "the published ports were not restored, because the ingress uses port {port}"
        ));
        earlier.ingress_ports.clone_from(&service.settings.ingress_ports);
    }
    if earlier.routes != service.settings.routes
        && !earlier.routes.is_empty()
        && let Err(conflict) =
            route::check_routes(state, service, &earlier.routes).and(route::check_proxy_ports(state, service))
    {
        kept.push(format!("the routes were not restored, because {conflict}"));
        earlier.routes.clone_from(&service.settings.routes);
    }
    if let Some(cycle) = find_cycle_through(state, &service.name, &earlier.depends_on) {
        kept.push(format!(
            "depends_on was not restored, because of the cycle {}",
            cycle.join(" → ")
        ));
        earlier.depends_on.clone_from(&service.settings.depends_on);
    }
    let spec = ServiceSpec {
        name: service.name.clone(),
        settings: earlier,
        template: template.clone(),
    };
    match validate(&spec) {
        Ok(()) => spec.settings,
        Err(error) => {
            kept.push(format!(
                "no setting was restored, because of a later change: {error}"
            ));
            service.settings.clone()
        }
    }
}

fn digest_of(draft: &Draft<'_>, revision: RevisionId) -> Option<Digest> {
    draft.revision(revision).map(|revision| revision.digest)
}
