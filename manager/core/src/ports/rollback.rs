//! Returns a service's frontends to the ports of the revision that a rollback restores.
//!
//! A frontend gets the revision's port, or goes if the revision does not serve it. One that an update removed returns
//! if the revision needs it, unless another service has taken it. Everything else about a frontend stays, such as a
//! route's password.

use std::collections::BTreeSet;
use std::slice::from_ref;

use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{IngressPort, Revision, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::target::{EarlierPorts, Frontend};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::rebase::{Occasion, rebase, targets};
use super::{earlier, has_same_frontends, is_same_version, position};
use crate::allocator::{port, route};
use crate::settings::{self, AUTOMATIC_WRITER, restrictions};
use crate::state::{Change, Object, State, Transaction};

/// The ports to which one service returns. The default changes nothing.
#[derive(Debug, Clone, Default)]
pub struct PortRollback {
    ports: Option<EarlierPorts>,
    /// The frontends that services give up in the same transaction.
    vacated: BTreeSet<String>,
    /// Settings with the routes and published ports with which the service ends, if they are already decided.
    decided: Option<ServiceSettings>,
}

impl PortRollback {
    pub fn new(state: &State, service: &Service, revision: RevisionId) -> Self {
        let earlier = earlier(state, service);
        let mut rollback = Self {
            ports: position(&earlier, revision).map(|index| earlier[index].clone()),
            ..Self::default()
        };
        Self::share_vacated([&mut rollback].into_iter());
        rollback
    }

    /// Like [`Self::new`], but uses the `declared` settings of a stack's history for a revision from before the
    /// service was created again, of which the service has no record.
    pub fn in_stack(
        state: &State,
        service: &Service,
        revision: &Revision,
        declared: &ServiceSettings,
    ) -> Self {
        let mut rollback = Self::new(state, service, revision.id);
        let is_recorded = revision.service == service.id;
        let current = state.revision(service.revision);
        let is_current =
            current.is_some_and(|current| current.template.container == revision.template.container);
        if !is_recorded && !is_current {
            let mut declared = declared.clone();
            if let Ok(ports) = port::allocate(
                state,
                service.id,
                &declared.ingress_ports,
                &service.settings.ingress_ports,
            ) {
                declared.ingress_ports = ports;
            }
            declared.ingress_ports.retain(|port| port.published_port != 0);
            rollback.ports = Some(rebase(
                &EarlierPorts::default(),
                &declared,
                &service.settings,
                Occasion::NewVersion,
            ));
        }
        rollback
    }

    /// Lets the rollbacks of one transaction take over the frontends that the others give up.
    pub fn share_vacated<'r>(rollbacks: impl Iterator<Item = &'r mut Self>) {
        let rollbacks: Vec<_> = rollbacks.collect();
        let ports = rollbacks.iter().filter_map(|rollback| rollback.ports.as_ref());
        let unserved = ports
            .flat_map(|ports| &ports.targets.overrides)
            .filter(|entry| entry.port.is_none());
        let vacated: BTreeSet<_> = unserved.map(|entry| entry.frontend.clone()).collect();
        for rollback in rollbacks {
            rollback.vacated.clone_from(&vacated);
        }
    }

    /// Makes the service end with the frontends of `decided`, if given, in place of those that the revision's ports imply.
    #[must_use]
    pub fn ending_with(self, decided: Option<ServiceSettings>) -> Self {
        Self { decided, ..self }
    }

    pub fn is_vacated(&self, frontend: &str) -> bool {
        self.vacated.contains(frontend)
    }

    /// Changes the frontends of `after`, which is `before` with any other settings that the rollback restores.
    pub fn apply(&self, state: &State, before: &Service, after: &mut Service, now: Timestamp) {
        self.restore_ports(state, before, after, now);
        if let Some(decided) = &self.decided {
            restrictions::set_frontends(after, decided, now);
        }
        restrictions::keep_addresses(&before.settings.ingress_ports, &mut after.settings.ingress_ports);
    }

    fn restore_ports(&self, state: &State, before: &Service, after: &mut Service, now: Timestamp) {
        let Some(ports) = &self.ports else {
            return;
        };
        let has_proxy = state
            .routes()
            .any(|(_, route)| !self.is_vacated(&route.frontend_name()));
        let mut ports = rebase(ports, &before.settings, &after.settings, Occasion::Settings);
        ports.removed_ports.retain(|port| {
            self.is_vacated(&port.frontend_name()) || can_publish(state, before, port, has_proxy)
        });
        ports
            .removed_routes
            .retain(|route| self.is_vacated(&route.frontend_name()) || can_route(state, before, route));
        let restored = with_ports(&after.settings, ports);
        if settings::replace(after, restored, AUTOMATIC_WRITER, now).is_some() {
            after.previous_settings = Some(Box::new(before.settings.clone()));
        }
    }

    /// Returns a warning for each frontend that the revision needs, and that could not return to `after`.
    pub fn warnings(&self, state: &State, after: &Service) -> Vec<String> {
        let Some(ports) = &self.ports else {
            return Vec::new();
        };
        let present = targets(&after.settings.ingress_ports, &after.settings.routes);
        // A port that stays closed for the sake of a route has a warning of its own.
        let mut wanted = ServiceSettings {
            ingress_ports: ports.removed_ports.clone(),
            ..after.settings.clone()
        };
        restrictions::keep_closed(&after.settings, &mut wanted, &[]);
        restrictions::keep_replaced(state, after, &after.settings, &mut wanted);
        let needed = targets(&wanted.ingress_ports, &ports.removed_routes).into_keys();
        let warning = |name: String| {
            format!(
                "service {} does not get {name} back, because it is in use or no longer valid: add it with `shoal service update`",
                after.name
            )
        };
        needed
            .filter(|name| !present.contains_key(name))
            .map(warning)
            .collect()
    }

    /// Changes only the targets, in the `kept` settings of an automatic rollback that cannot restore all frontends.
    pub fn retarget(&self, before: &Service, kept: &mut ServiceSettings) {
        if let Some(ports) = &self.ports {
            let mut targets = rebase(ports, &before.settings, kept, Occasion::Settings).targets;
            targets.overrides.retain(|entry| entry.port.is_some());
            kept.ingress_ports = targets.served(&kept.ingress_ports);
            kept.routes = targets.served(&kept.routes);
        }
    }
}

/// Returns a warning for each frontend that the rollbacks in `transaction` cannot bring back, and for each route
/// that stays restricted.
pub fn rollback_warnings(state: &State, transaction: &Transaction) -> Vec<String> {
    let warnings = transaction.changes.iter().filter_map(|change| {
        let Change::Put(Object::Revision(copy)) = change else {
            return None;
        };
        let after = transaction
            .services()
            .find(|service| service.revision == copy.id)?;
        let mut originals = state
            .revisions_of(after.id)
            .filter(|older| is_same_version(&older.template, &copy.template));
        let ports = PortRollback::new(state, state.service(after.id)?, originals.next_back()?.id);
        (after.rollout.as_ref()?.direction == RolloutDirection::Rollback)
            .then(|| ports.warnings(state, after))
    });
    let restricted = transaction
        .services()
        .filter_map(|after| restriction_warnings(state, transaction, after));
    warnings.chain(restricted).flatten().collect()
}

/// Returns the routes and ports that are stricter than in the earlier settings, if the write of `after` starts a rollback.
fn restriction_warnings(state: &State, transaction: &Transaction, after: &Service) -> Option<Vec<String>> {
    let before = state.service(after.id)?;
    if before.revision == after.revision || after.rollout.as_ref()?.direction != RolloutDirection::Rollback {
        return None;
    }
    let others = state.routes().filter(|(owner, _)| owner.id != after.id);
    let others: Vec<_> = others.map(|(_, route)| route).collect();
    let earlier = [&before.rollback_settings, &before.previous_settings]
        .into_iter()
        .flatten();
    let notes = earlier
        .clone()
        .flat_map(|earlier| restrictions::applied_to(earlier, after, &others).1);
    let mut notes: BTreeSet<_> = notes.collect();
    if let Some(template) = original_template(state, transaction, before, after) {
        for settings in earlier.map(AsRef::as_ref).chain([&after.settings]) {
            notes.extend(restrictions::port_notes(state, before, after, settings, template));
        }
    }
    Some(Vec::from_iter(notes))
}

/// Returns the stored template that the rollback of `after` has copied, apart from its host ports.
fn original_template<'s>(
    state: &'s State,
    transaction: &Transaction,
    before: &Service,
    after: &Service,
) -> Option<&'s TaskTemplate> {
    let copy = transaction.changes.iter().find_map(|change| match change {
        Change::Put(Object::Revision(copy)) if copy.id == after.revision => Some(&copy.template),
        _ => None,
    })?;
    let older = state
        .revisions_of(after.id)
        .filter(|older| older.id != before.revision);
    older.map(|older| older.template.as_ref()).rfind(|older| {
        let with_its_ports = TaskTemplate {
            host_ports: older.host_ports.clone(),
            ..TaskTemplate::clone(copy)
        };
        is_same_version(older, &with_its_ports)
    })
}

/// Gives the settings that an automatic rollback of `service` would restore the ports of the revision that it would
/// restore. They otherwise follow every manual change, even a port that was corrected for the new version.
pub(super) fn prepare_automatic(
    state: &State,
    service: &mut Service,
    all: &[EarlierPorts],
    template: &TaskTemplate,
) {
    let update = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == RolloutDirection::Update);
    let Some(update) = update else {
        return;
    };
    let good = service.good_revision.filter(|_| service.release.is_none());
    let mut revisions = good
        .into_iter()
        .chain([update.from])
        .filter_map(|id| state.revision(id));
    let target = revisions.find(|revision| *revision.template != *template);
    let Some(index) = target.and_then(|target| position(all, target.id)) else {
        return;
    };
    let saved = service.rollback_settings.as_deref().unwrap_or(&service.settings);
    let restored = with_ports(
        saved,
        rebase(&all[index], &service.settings, saved, Occasion::Settings),
    );
    if !has_same_frontends(&restored, saved) {
        service.rollback_settings = Some(Box::new(restored));
    }
}

fn with_ports(settings: &ServiceSettings, ports: EarlierPorts) -> ServiceSettings {
    ServiceSettings {
        ingress_ports: [ports.targets.served(&settings.ingress_ports), ports.removed_ports].concat(),
        routes: [ports.targets.served(&settings.routes), ports.removed_routes].concat(),
        ..settings.clone()
    }
}

fn can_publish(state: &State, service: &Service, port: &IngressPort, has_proxy: bool) -> bool {
    let settings = ServiceSettings {
        ingress_ports: vec![port.clone()],
        ..ServiceSettings::default()
    };
    let template = TaskTemplate::default();
    port::allocate(state, service.id, from_ref(port), &[]).is_ok()
        && port::validate_host_mode(state, service.id, from_ref(port), &template).is_ok()
        && !(has_proxy && route::published_proxy_port(state, &settings, &template).is_some())
}

fn can_route(state: &State, service: &Service, route: &Route) -> bool {
    route::check_routes(state, service, from_ref(route)).is_ok()
        && (state.has_routes() || route::check_proxy_ports(state, service).is_ok())
}
