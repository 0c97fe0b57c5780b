//! Names a container's interfaces in the same order on every Engine.
//!
//! Engines before 28 give `eth0` to the network with the default route, and sort the others. Later ones number the
//! interfaces at random, but accept a name for each.

use std::borrow::Cow;

use shoal_proto::object::network::OPTION_INTERFACE;

use crate::engine::{Attachment, ContainerPlan, NetworkMode, NetworkPlan};

/// First API version that accepts [`OPTION_INTERFACE`].
const API_INTERFACE_NAME: (u32, u32) = (1, 49);

/// Returns the plan with a name for each interface, if the container has several and the Engine accepts names.
pub(super) fn with_names(plan: &ContainerPlan, api: (u32, u32)) -> Cow<'_, ContainerPlan> {
    let mut named = Cow::Borrowed(plan);
    if api >= API_INTERFACE_NAME
        && plan.networks.len() > 1
        && let NetworkMode::Bridges(attachments) = &mut named.to_mut().network_mode
    {
        assign_names(attachments, &plan.networks);
    }
    named
}

/// Gives each attachment without a name the lowest `ethN` that is free.
fn assign_names(attachments: &mut [Attachment], networks: &[NetworkPlan]) {
    let name_of = |attachment: &Attachment| attachment.options.get(OPTION_INTERFACE).cloned();
    let taken: Vec<String> = attachments.iter().filter_map(name_of).collect();
    let free = (0..attachments.len()).map(|number| format!("eth{number}"));
    let free = free.filter(|name| !taken.contains(name));
    let mut unnamed: Vec<_> = attachments
        .iter_mut()
        .filter(|attachment| name_of(attachment).is_none())
        .collect();
    unnamed.sort_by_key(|attachment| {
        let network = networks.iter().find(|network| network.name == attachment.network);
        let order = network.map(|network| (network.internal, network.prefix.is_none(), &network.name));
        (!attachment.is_default_route, order)
    });
    for (attachment, name) in unnamed.into_iter().zip(free) {
        attachment.options.insert(OPTION_INTERFACE.to_owned(), name);
    }
}

#[cfg(test)]
mod tests {
    use super::{Attachment, NetworkPlan, OPTION_INTERFACE, assign_names};

    #[test]
    fn default_route_comes_first_and_internal_networks_last_around_a_chosen_name() {
        let names = ["admin", "zone", "chosen", "back"];
        let networks = names.map(|name| NetworkPlan {
            name: name.to_owned(),
            internal: name == "admin",
            ..NetworkPlan::default()
        });
        let mut attachments = names.map(|name| Attachment {
            network: name.to_owned(),
            address: None,
            ipv6_address: None,
            is_default_route: name == "back",
            options: [].into(),
        });
        attachments[2]
            .options
            .insert(OPTION_INTERFACE.to_owned(), "eth1".to_owned());
        assign_names(&mut attachments, &networks);
        let assigned = attachments.map(|attachment| attachment.options[OPTION_INTERFACE].clone());
        assert_eq!(assigned, ["eth3", "eth2", "eth1", "eth0"]);
    }
}
