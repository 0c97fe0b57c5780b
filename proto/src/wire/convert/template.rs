//! Wire conversions for task templates, placement and network attachments.

use super::InvalidField;
use super::checks::{id, list, map, message, name, optional, required, strings};
use super::generic::{requests_from_wire, requests_to_wire};
use crate::limits::NAME_MAX;
use crate::object::service::{NetworkTarget, Placement, TaskNetwork, TaskTemplate};
use crate::wire::{self, network_use};

impl From<&TaskTemplate> for wire::TaskTemplate {
    fn from(template: &TaskTemplate) -> Self {
        Self {
            container: Some((&template.container).into()),
            resources: Some((&template.resources).into()),
            placement: Some((&template.placement).into()),
            networks: template.networks.iter().map(Into::into).collect(),
            host_ports: template.host_ports.iter().map(Into::into).collect(),
            log_driver: template.log_driver.as_ref().map(Into::into),
            force_update: template.force_update,
            generic: requests_to_wire(&template.generic),
        }
    }
}

impl TryFrom<wire::TaskTemplate> for TaskTemplate {
    type Error = InvalidField;
    fn try_from(template: wire::TaskTemplate) -> Result<Self, InvalidField> {
        Ok(Self {
            container: message(template.container, "container")?,
            resources: message(template.resources, "resources")?,
            placement: message(template.placement, "placement")?,
            networks: list(template.networks, "networks")?,
            host_ports: list(template.host_ports, "host_ports")?,
            log_driver: optional(template.log_driver, "log_driver")?,
            force_update: template.force_update,
            generic: requests_from_wire(template.generic)?,
        })
    }
}

impl From<&Placement> for wire::Placement {
    fn from(placement: &Placement) -> Self {
        Self {
            constraints: placement.constraints.clone(),
            spread: placement.spread.clone(),
            max_replicas_per_node: placement.max_replicas_per_node,
            platforms: placement.platforms.iter().map(Into::into).collect(),
            max_skew: placement.max_skew,
            platforms_asked: placement.platforms_explicit,
        }
    }
}

impl TryFrom<wire::Placement> for Placement {
    type Error = InvalidField;
    fn try_from(placement: wire::Placement) -> Result<Self, InvalidField> {
        Ok(Self {
            constraints: strings(placement.constraints, "constraints")?,
            spread: strings(placement.spread, "spread")?,
            max_replicas_per_node: placement.max_replicas_per_node,
            platforms: list(placement.platforms, "platforms")?,
            max_skew: placement.max_skew,
            platforms_explicit: placement.platforms_asked,
        })
    }
}

impl From<&TaskNetwork> for wire::NetworkUse {
    fn from(attachment: &TaskNetwork) -> Self {
        let network = match &attachment.network {
            NetworkTarget::Named(name) => network_use::Network::Named(name.clone()),
            NetworkTarget::Cluster(id) => network_use::Network::Cluster(id.to_string()),
            NetworkTarget::Host => network_use::Network::Host(wire::Nothing {}),
            NetworkTarget::None => network_use::Network::None(wire::Nothing {}),
        };
        Self {
            network: Some(network),
            aliases: attachment.aliases.clone(),
            driver_options: attachment.driver_options.clone(),
        }
    }
}

impl TryFrom<wire::NetworkUse> for TaskNetwork {
    type Error = InvalidField;
    fn try_from(attachment: wire::NetworkUse) -> Result<Self, InvalidField> {
        let network = match required(attachment.network, "network")? {
            network_use::Network::Named(named) => NetworkTarget::Named(name(named, NAME_MAX, "named")?),
            network_use::Network::Cluster(cluster) => NetworkTarget::Cluster(id(&cluster, "cluster")?),
            network_use::Network::Host(_) => NetworkTarget::Host,
            network_use::Network::None(_) => NetworkTarget::None,
        };
        Ok(Self {
            network,
            aliases: strings(attachment.aliases, "aliases")?,
            driver_options: map(attachment.driver_options, "driver_options")?,
        })
    }
}
