//! Adds the file and line to the error for a port or hostname that is in use, or for an unknown backup target. Only the
//! manager can detect these, and only the CLI has the files.

use shoal_compose::LoadedStack;

/// Each port, route and target as the manager's errors name it, such as `port 8080/tcp`, with its `file:line:column`.
pub(super) struct ConflictLocations(Vec<(String, String)>);

impl ConflictLocations {
    pub(super) fn new(loaded: &LoadedStack) -> Self {
        let mut named = Vec::new();
        for service in loaded.model.services.values() {
            for port in &service.ports {
                let spec = &port.value.spec;
                named.push((
                    format!("port {}/{}", spec.published_port, spec.protocol),
                    port.span,
                ));
            }
            // The final space keeps a name from matching a longer one.
            for route in &service.routes {
                for host in route.value.hosts() {
                    named.push((format!("route {} ", route.value.location(host)), route.span));
                    named.push((format!("hostname {host} "), route.span));
                }
            }
        }
        for backup in loaded
            .model
            .volumes
            .values()
            .filter_map(|volume| volume.backup.as_ref())
        {
            named.push((
                format!("backup target {} ", backup.spec.target),
                backup.target_span,
            ));
        }
        let locate = |(name, span)| (name, loaded.report.sources.location(span));
        Self(named.into_iter().map(locate).collect())
    }

    /// Prefixes `error` with the location of the port, route or target that it names, if any.
    pub(super) fn add_to(&self, error: anyhow::Error) -> anyhow::Error {
        let message = format!("{error:#}");
        match self.0.iter().find(|(name, _)| message.contains(name)) {
            Some((_, location)) => error.context(location.clone()),
            None => error,
        }
    }
}
