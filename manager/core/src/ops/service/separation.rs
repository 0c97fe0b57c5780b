//! Validates a service's `apart_from` rules against its partners.

use shoal_proto::object::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::spec::constraint::SeparationError;
use shoal_proto::spec::validate::SpecError;
use shoal_proto::suggest::suggest_names;

use super::error::ReviseError;
use crate::scheduler::separation::shared_volume_node;
use crate::scheduler::spread::label_value;
use crate::state::State;
use crate::state::predicates::is_global;
use crate::text;

/// Fails if a rule that `before` lacks names no service of its stack. A deploy does not call this, because it may
/// create the partner later, or leave it out.
pub(super) fn check_names(
    state: &State,
    before: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), ReviseError> {
    let stack = before.and_then(|before| before.stack);
    let siblings = || {
        let services = state
            .services()
            .filter(|other| other.stack == stack && other.removed_at.is_none());
        services.map(|other| &other.name)
    };
    let is_new = |rule: &&_| before.is_none_or(|before| !before.settings.apart_from.contains(rule));
    let mut new_rules = spec.settings.apart_from.iter().filter(is_new);
    match new_rules.find(|rule| !rule.names(&spec.name) && !siblings().any(|name| rule.names(name))) {
        Some(rule) => Err(ReviseError::UnknownPartner {
            name: rule.service.clone(),
            suggestion: suggest_names(&rule.service, siblings()),
        }),
        None => Ok(()),
    }
}

/// Fails if a rule between `service` and a partner cannot hold. Only new rules are checked, so that a later change of the
/// cluster never blocks an update.
pub(super) fn check_partners(
    state: &State,
    before: Option<&Service>,
    service: &Service,
    template: &TaskTemplate,
) -> Result<(), ReviseError> {
    let earlier = before.map(|before| state.partners_of(before)).unwrap_or_default();
    for (partner, rule) in state.partners_of(service) {
        if earlier.contains(&(partner, rule)) {
            continue;
        }
        if let Some(global) = [service, partner].into_iter().find(|one| is_global(one)) {
            return Err(SpecError::from(SeparationError::Global(global.name.clone())).into());
        }
        if let Some(other) = state.revision(partner.revision) {
            rule.check_constraints(
                &template.placement.constraints,
                &other.template.placement.constraints,
            )
            .map_err(SpecError::from)?;
        }
        let shared = shared_volume_node(state, [service.id, partner.id], rule);
        if let Some(node) = shared.filter(|_| !rule.is_preference) {
            let (service, partner) = (service.name.clone(), partner.name.clone());
            let mut values = rule.label().into_iter().zip(state.node(node));
            return Err(
                if values.any(|(label, node)| label_value(&label, node).is_empty()) {
                    let label = rule.across.clone();
                    ReviseError::PinnedWithoutLabel {
                        service,
                        partner,
                        label,
                    }
                } else {
                    let node = text::node_name(state, node);
                    ReviseError::PinnedTogether {
                        service,
                        partner,
                        node,
                    }
                },
            );
        }
    }
    Ok(())
}
