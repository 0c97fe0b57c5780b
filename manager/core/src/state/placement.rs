//! Queries on the settings by which one service affects the placement of others: `apart_from` and `priority`.
//! Each is an index lookup, so a cluster without these settings pays nothing for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::spec::separation::Separation;

use super::{State, fold_name};

impl State {
    /// Returns whether any service has an `apart_from` rule.
    pub(crate) fn has_separations(&self) -> bool {
        self.indexes.separated_from.values().next().is_some()
    }

    /// Returns whether any service has a priority other than zero.
    pub(crate) fn has_priorities(&self) -> bool {
        self.indexes.priorities.values().next().is_some()
    }

    /// Returns the *partners* of a service, each with the rule that separates the two. Either of them may have the rule.
    pub(crate) fn partners_of<'a>(&'a self, service: &'a Service) -> Vec<(&'a Arc<Service>, &'a Separation)> {
        if service.settings.apart_from.is_empty() && !self.has_separations() {
            return Vec::new();
        }
        let rules = service.settings.apart_from.iter();
        let named = rules.filter_map(|rule| Some((self.service_named(&rule.service)?, rule)));
        let name = fold_name(&service.name);
        let others = self.indexes.separated_from.get(&name);
        let naming = others.filter_map(|id| self.service(*id)).flat_map(|other| {
            let rules = other.settings.apart_from.iter();
            rules
                .filter(|rule| rule.names(&service.name))
                .map(move |rule| (other, rule))
        });
        let partners = named.chain(naming);
        partners
            .filter(|(other, _)| other.stack == service.stack)
            .collect()
    }

    /// Returns the services that have a partner.
    pub(crate) fn separated_services(&self) -> BTreeSet<ServiceId> {
        let owners = self.indexes.separated_from.values();
        let pairs = owners.filter_map(|id| self.service(*id)).flat_map(|owner| {
            let partners = self.partners_of(owner).into_iter();
            partners.map(|(partner, _)| [owner.id, partner.id])
        });
        pairs.flatten().collect()
    }

    pub(crate) fn priority_of(&self, service: ServiceId) -> i64 {
        let service = self.has_priorities().then(|| self.service(service)).flatten();
        service.map_or(0, |service| service.settings.priority)
    }

    /// Returns whether another service may have a lower priority than `service`.
    pub(crate) fn may_outrank(&self, service: ServiceId) -> bool {
        let lowest = self.indexes.priorities.values().next();
        lowest.is_some_and(|lowest| self.priority_of(service) > self.priority_of(*lowest).min(0))
    }

    /// Returns the pending tasks that displace others.
    pub(crate) fn displacers(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.displacers.values().filter_map(|id| self.task(*id))
    }
}
