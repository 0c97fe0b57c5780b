//! Expresses the ports of earlier revisions as differences from new settings.
//!
//! The first row that applies gives the port on which the revisions serve a frontend:
//!
//! | the frontend | port |
//! | --- | --- |
//! | is one that they served | the same as before |
//! | shares its target with one that they served | that one's port |
//! | leads to a port on which they served another | its own target |
//! | was added on its own, and leads to a new port | its own target |
//! | is a path below a route that they served | that route's port, which received its requests before |
//! | any other | none |

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::service::{Protocol, ServiceSettings};
use shoal_proto::object::target::{EarlierPorts, Frontend, TargetOverride, TargetPorts};

/// The cause of a change of frontends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    Settings,
    NewVersion,
}

/// The target of each frontend, by name.
type Targets = BTreeMap<String, (Protocol, u16)>;

pub(super) fn targets(ports: &[impl Frontend], routes: &[impl Frontend]) -> Targets {
    let ports = ports.iter().map(|port| (port.frontend_name(), port.target()));
    ports
        .chain(routes.iter().map(|route| (route.frontend_name(), route.target())))
        .collect()
}

/// Converts `ports`, which differ from the `old` settings, to their differences from the `new` ones.
pub(crate) fn rebase(
    ports: &EarlierPorts,
    old: &ServiceSettings,
    new: &ServiceSettings,
    occasion: Occasion,
) -> EarlierPorts {
    let mut own_ports = [
        ports.targets.served(&old.ingress_ports),
        ports.removed_ports.clone(),
    ]
    .concat();
    let mut own_routes = [ports.targets.served(&old.routes), ports.removed_routes.clone()].concat();
    let own = targets(&own_ports, &own_routes);
    let [old, new] = [old, new].map(|settings| targets(&settings.ingress_ports, &settings.routes));
    let [own_targets, old_targets, new_targets] =
        [&own, &old, &new].map(|all| all.values().collect::<BTreeSet<_>>());
    // Replacing `80:80` with `90:90` changes a target, although it removes one frontend and adds another.
    let is_move = !old_targets.is_subset(&new_targets) && !new_targets.is_subset(&old_targets);
    let is_for_all = occasion == Occasion::Settings && !is_move;
    let shared = old.iter().filter(|_| is_for_all).chain(&new);
    let shared: BTreeMap<_, _> = shared
        .filter_map(|(name, target)| Some((target, own.get(name)?)))
        .collect();

    let (mut overrides, mut reached) = (Vec::new(), BTreeSet::new());
    for (name, target) in &new {
        let is_added_alone = is_for_all && !old.contains_key(name) && !old_targets.contains(target);
        let served = own
            .get(name)
            .or_else(|| shared.get(target).copied())
            .or_else(|| (own_targets.contains(target) || is_added_alone).then_some(target))
            .or_else(|| {
                name.rmatch_indices('/')
                    .find_map(|(end, _)| own.get(&name[..end]))
            });
        reached.extend(served.copied());
        if served != Some(target) {
            overrides.push(TargetOverride {
                frontend: name.clone(),
                port: served.map(|(_, port)| *port),
            });
        }
    }
    // A frontend that was removed on its own never returns.
    let is_missed =
        |name: String, target| !(reached.contains(&target) || (is_for_all && old.contains_key(&name)));
    own_ports.retain(|port| is_missed(port.frontend_name(), port.target()));
    own_routes.retain(|route| is_missed(route.frontend_name(), route.target()));
    EarlierPorts {
        revisions: ports.revisions.clone(),
        targets: TargetPorts { overrides },
        removed_ports: own_ports,
        removed_routes: own_routes,
    }
}
