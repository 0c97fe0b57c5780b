//! Adds the file and line to the error for a port that is in use. Only the manager can detect a conflict with another
//! stack or with a process on a node, and only the CLI has the files.

use crate::compose::LoadedStack;

/// Each published port as the manager's errors name it, such as `port 8080/tcp`, with its `file:line:column`.
pub(super) struct PortLocations(Vec<(String, String)>);

impl PortLocations {
    pub(super) fn new(loaded: &LoadedStack) -> Self {
        let ports = loaded.model.services.values().flat_map(|service| &service.ports);
        let located = ports.map(|port| {
            let spec = &port.value.spec;
            let name = format!("port {}/{}", spec.published_port, spec.protocol);
            (name, loaded.report.sources.location(port.span))
        });
        Self(located.collect())
    }

    /// Prefixes `error` with the location of the port that it names, if any.
    pub(super) fn add_to(&self, error: anyhow::Error) -> anyhow::Error {
        let message = format!("{error:#}");
        match self.0.iter().find(|(name, _)| message.contains(name)) {
            Some((_, location)) => error.context(location.clone()),
            None => error,
        }
    }
}
