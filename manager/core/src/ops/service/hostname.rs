//! Detects a hostname that hides the service's own DNS name.
//!
//! The Engine's resolver answers for the hostnames of local containers before it forwards a query to the
//! agent. If a task's hostname is also a name of its service, clients on that node get the task's address
//! instead of the virtual IP. They bypass load balancing, health checks and the weights of a release.

use shoal_proto::object::service::{NetworkTarget, ServiceSettings, TaskTemplate};
use shoal_proto::spec::placeholder::{Segment, parse_segments};

/// Returns a warning if the hostname of the service's tasks equals its name or one of its aliases.
pub fn hostname_warning(
    service: &str,
    settings: &ServiceSettings,
    template: &TaskTemplate,
) -> Option<String> {
    let hostname = shared_hostname(service, template.container.hostname.as_deref()?)?;
    let networks = template.networks.iter();
    let networks = networks.filter(|used| !matches!(used.network, NetworkTarget::Host | NetworkTarget::None));
    let mut names = networks.flat_map(|used| used.aliases.iter().map(String::as_str).chain([service]));
    let name = names.find(|name| name.eq_ignore_ascii_case(&hostname))?;
    let effect = match settings.release {
        Some(_) => "so in a release they reach the new version before it is promoted, whatever its weight",
        None => "even an unhealthy one, without load balancing",
    };
    Some(format!(
        "the hostname {hostname} hides the service's name: clients on a node with one of its tasks reach \
         only that node's tasks, {effect}; remove the hostname, or use one such as \"{name}-{{{{.Task.Slot}}}}\""
    ))
}

/// Expands a hostname template. Returns `None` if the result depends on more than the service's name.
fn shared_hostname(service: &str, template: &str) -> Option<String> {
    let segments = parse_segments(template).ok()?.into_iter();
    segments
        .map(|segment| match segment {
            Segment::Text(text) => Some(text.to_owned()),
            Segment::Value(".Service.Name") => Some(service.to_owned()),
            _ => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::release::{ReleasePolicy, Strategy};
    use shoal_proto::object::service::TaskNetwork;

    use super::*;

    /// Returns the warning for the service `shop_api`, which has the alias `api` on `network`.
    fn warning(hostname: &str, network: NetworkTarget, settings: &ServiceSettings) -> Option<String> {
        let mut template = TaskTemplate::default();
        template.container.hostname = Some(hostname.to_owned());
        template.networks.push(TaskNetwork {
            network,
            aliases: vec!["api".to_owned()],
            driver_options: Default::default(),
        });
        hostname_warning("shop_api", settings, &template)
    }

    #[test]
    fn warns_only_about_a_hostname_that_is_a_name_of_the_service() {
        let mut settings = ServiceSettings::default();
        let overlay = || NetworkTarget::Named("shop_default".to_owned());
        for hostname in ["api", "API", "shop_api", "{{.Service.Name}}"] {
            let text = warning(hostname, overlay(), &settings).unwrap();
            assert!(text.ends_with("api-{{.Task.Slot}}\""), "{text}");
        }
        for hostname in ["other", "api.example", "api-{{.Task.Slot}}"] {
            assert_eq!(warning(hostname, overlay(), &settings), None);
        }
        assert_eq!(warning("shop_api", NetworkTarget::Host, &settings), None);
        settings.release = Some(Box::new(ReleasePolicy::new(Strategy::BlueGreen)));
        let text = warning("api", overlay(), &settings).unwrap();
        assert!(text.contains("before it is promoted"), "{text}");
    }
}
