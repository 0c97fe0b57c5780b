//! Validates that each host and path has one route or redirect in the stack.

use std::collections::BTreeMap;

use crate::finding::{Finding, Findings};
use crate::model::{ComposeModel, Spanned};

pub(super) fn check(model: &ComposeModel, findings: &mut Findings) {
    let mut seen = BTreeMap::new();
    for (name, service) in &model.services {
        for Spanned { value: route, span } in &service.routes {
            for key @ (host, _) in route.keys() {
                let Some((owner, other)) = seen.insert(key, (name, *span)) else {
                    continue;
                };
                let location = route.location(host);
                let message = match host == route.host {
                    true => format!(
                        "route {location} already leads to {owner}; remove one, or give it another path"
                    ),
                    false => format!(
                        "{location} already leads to {owner}, so it cannot redirect; remove it from redirect_from"
                    ),
                };
                let finding = Finding::error(format!("services.{name}.x-shoal.routes"), message).at(*span);
                findings.push(finding.with_related(other, "also routed here"));
            }
        }
    }
}
