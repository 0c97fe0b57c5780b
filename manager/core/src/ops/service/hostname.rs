//! Warns about a hostname that hides the service's own DNS name. `dispatcher::hostname` explains the problem.

use shoal_proto::object::service::{ServiceSettings, TaskTemplate};

use crate::dispatcher::hostname::hidden_name;

/// Returns a warning if the hostname of the service's tasks equals its name or one of its aliases.
pub fn hostname_warning(
    service: &str,
    settings: &ServiceSettings,
    template: &TaskTemplate,
) -> Option<String> {
    let name = hidden_name(service, template)?;
    let problem = match settings.release {
        Some(_) => {
            "is not applied, because clients would reach a release's new version before it is promoted"
        }
        None => {
            "hides the service's name: clients on a node with one of its tasks reach only that node's tasks, even an \
             unhealthy one, without load balancing"
        }
    };
    Some(format!(
        "the hostname {name} {problem}; remove the hostname, or use one such as \"{name}-{{{{.Task.Slot}}}}\""
    ))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::release::{ReleasePolicy, Strategy};
    use shoal_proto::object::service::{NetworkTarget, TaskNetwork};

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
