//! The container ports to which a service's published ports and routes lead.
//!
//! A service's settings name the ports of its current revision. An earlier revision may listen on others, and
//! [`TargetPorts`] lists the differences. `shoal-core` decides them in its module `ports`.

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;
use crate::object::service::{IngressPort, Protocol};
use crate::spec::route::Route;

/// A published port or a route.
pub trait Frontend: Clone + PartialEq {
    /// Returns a name that is unique in the cluster, such as `tcp:8080` or `shop.example.com/api`. It is stored.
    fn frontend_name(&self) -> String;

    /// Returns the protocol and the port in the container.
    fn target(&self) -> (Protocol, u16);

    #[must_use]
    fn with_target(&self, port: u16) -> Self;
}

pub fn published_name(protocol: Protocol, port: u16) -> String {
    format!("{protocol}:{port}")
}

impl Frontend for IngressPort {
    fn frontend_name(&self) -> String {
        published_name(self.protocol, self.published_port)
    }

    fn target(&self) -> (Protocol, u16) {
        (self.protocol, self.container_port)
    }

    fn with_target(&self, container_port: u16) -> Self {
        Self {
            container_port,
            ..self.clone()
        }
    }
}

impl Frontend for Route {
    fn frontend_name(&self) -> String {
        self.to_string()
    }

    fn target(&self) -> (Protocol, u16) {
        (Protocol::Tcp, self.port)
    }

    fn with_target(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }
}

/// The ports on which a revision serves the frontends. The default is that of the current revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetPorts {
    /// Sorted by frontend. A frontend without an entry leads to its own target.
    pub overrides: Vec<TargetOverride>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TargetOverride {
    /// See [`Frontend::frontend_name`].
    pub frontend: String,
    /// `None` if the revision does not serve the frontend.
    pub port: Option<u16>,
}

impl TargetPorts {
    /// Returns the element of `earlier` to which a task refers, or else the ports of the current revision.
    pub fn select(earlier: &[Self], index: Option<u32>) -> &Self {
        static CURRENT: TargetPorts = TargetPorts {
            overrides: Vec::new(),
        };
        index
            .and_then(|index| earlier.get(index as usize))
            .unwrap_or(&CURRENT)
    }

    /// Returns the container port for `frontend`, or `None` if the revision does not serve it.
    pub fn port(&self, frontend: &impl Frontend) -> Option<u16> {
        let own = Some(frontend.target().1);
        if self.overrides.is_empty() {
            return own;
        }
        let name = frontend.frontend_name();
        let found = self.overrides.binary_search_by(|entry| entry.frontend.cmp(&name));
        found.map_or(own, |index| self.overrides[index].port)
    }

    /// Returns the frontends that the revision serves, with its ports as their targets.
    pub fn served<F: Frontend>(&self, frontends: &[F]) -> Vec<F> {
        let retarget = |frontend: &F| Some(frontend.with_target(self.port(frontend)?));
        frontends.iter().filter_map(retarget).collect()
    }
}

/// The ports of some earlier revisions of a service, as their differences from its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierPorts {
    pub revisions: Vec<RevisionId>,
    pub targets: TargetPorts,
    /// The published ports that an update removed, and without which a port of these revisions is unreachable.
    pub removed_ports: Vec<IngressPort>,
    /// The same for routes.
    pub removed_routes: Vec<Route>,
}
