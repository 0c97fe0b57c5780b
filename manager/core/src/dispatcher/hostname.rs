//! Detects a hostname that hides the service's own DNS name.
//!
//! The Engine's resolver answers for the hostnames of local containers before it forwards a query to the
//! agent. If a task's hostname is also a name of its service, clients on that node get the task's address
//! instead of the virtual IP. They bypass load balancing, health checks and the weights of a release. The tasks of a
//! service with a canary or blue-green strategy therefore do not get such a hostname.

use std::sync::Arc;

use shoal_proto::object::service::{NetworkTarget, Service, TaskTemplate};
use shoal_proto::spec::placeholder::{Segment, parse_segments};

/// Returns the name or alias of the service that equals the hostname of its tasks, if there is one.
pub fn hidden_name<'a>(service: &'a str, template: &'a TaskTemplate) -> Option<&'a str> {
    let hostname = shared_hostname(service, template.container.hostname.as_deref()?)?;
    let networks = template.networks.iter();
    let networks = networks.filter(|used| !matches!(used.network, NetworkTarget::Host | NetworkTarget::None));
    let mut names = networks.flat_map(|used| used.aliases.iter().map(String::as_str).chain([service]));
    names.find(|name| name.eq_ignore_ascii_case(&hostname))
}

/// Returns the template from which agents create the service's containers.
pub(super) fn template_for_agents(
    service: Option<&Service>,
    template: &Arc<TaskTemplate>,
) -> Arc<TaskTemplate> {
    let mut sent = Arc::clone(template);
    let released = service.filter(|service| service.settings.release.is_some());
    if released.is_some_and(|service| hidden_name(&service.name, template).is_some()) {
        Arc::make_mut(&mut sent).container.hostname = None;
    }
    sent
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
    use shoal_proto::object::task::TaskState;

    use crate::dispatcher::assignment::assignments_for;
    use crate::fixture::Fixture;

    #[test]
    fn task_of_a_released_service_does_not_get_the_services_name_as_its_hostname() {
        for (hostname, is_released, is_kept) in
            [("api", true, false), ("api", false, true), ("other", true, true)]
        {
            let mut fixture = Fixture::new();
            let (node, network) = (fixture.node(), fixture.network("front", "10.1.0.0/24"));
            let api = fixture.service_on("api", 1, &[network]);
            let mut template =
                super::TaskTemplate::clone(&fixture.state.revision(api.revision).unwrap().template);
            template.container.hostname = Some(hostname.to_owned());
            let api = api.with_revision(fixture.revision(api.id, 2, template));
            let policy = is_released.then(|| Box::new(ReleasePolicy::new(Strategy::BlueGreen)));
            fixture.edit_service(api.id, |api| api.settings.release = policy);
            let task = fixture.task(api, 1, Some(node), TaskState::Assigned);
            let set = assignments_for(&fixture.state, node);
            assert_eq!(
                set.tasks[&task].config.template.container.hostname.is_some(),
                is_kept
            );
        }
    }
}
