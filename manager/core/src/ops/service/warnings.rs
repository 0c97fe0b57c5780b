//! Admission warnings for a service spec that the cluster cannot satisfy at present.
//!
//! These are not errors, because nodes may join and labels may change. They are returned with the response so
//! that the operator knows immediately why tasks stay pending.

use std::sync::Arc;

use shoal_proto::object::node::Node;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::release::Strategy;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::stack::IMAGE_LABEL;
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::spec::container::Mount;

use crate::ops::route;
use crate::scheduler::explain::tally;
use crate::scheduler::filter::{PlacementRequest, availability_obstacle};
use crate::settings::{differences, restrictions};
use crate::state::State;

/// Returns the warnings for a service, one sentence each, most serious first.
pub fn admission_warnings(state: &State, settings: &ServiceSettings, template: &TaskTemplate) -> Vec<String> {
    let request = PlacementRequest::for_template(template);
    // Count nodes that are not ready, because they are expected to return.
    let is_candidate =
        |node: &&Arc<Node>| matches!(availability_obstacle(node), None | Some(Obstacle::NotReady));
    let nodes: Vec<_> = state.nodes().filter(is_candidate).collect();
    let obstacles: Vec<_> = nodes
        .iter()
        .filter_map(|node| request.suitability_obstacle(node))
        .collect();
    let suitable = nodes.len() - obstacles.len();
    if suitable == 0 && !nodes.is_empty() {
        let reason = Reason::NoSuitableNode(tally(obstacles.into_iter()));
        let keeps_tasks = settings.update.failure_action.may_roll_back() || settings.min_available > 0;
        let effect = match settings.mode {
            SchedulingMode::Global if keeps_tasks => {
                "no node is eligible, so no task starts, and an update that would stop all tasks fails"
            }
            SchedulingMode::Global => "no node is eligible, so all its tasks stop and none starts",
            _ => "tasks will stay pending",
        };
        return vec![format!("{effect}: {reason}")];
    }
    let port_warning = host_port_warning(settings, template, suitable);
    let warnings = [
        port_warning,
        min_available_warning(settings),
        lease_warning(settings, template),
        cgroup_parent_warning(template),
        traefik_warning(settings),
    ];
    warnings
        .into_iter()
        .flatten()
        .chain(route::warnings(state, settings, template))
        .collect()
}

/// Warns about a lease that no task would get.
fn lease_warning(settings: &ServiceSettings, template: &TaskTemplate) -> Option<String> {
    let applies = settings.is_exclusive(settings.update.order)
        && template.container.mounts.iter().any(Mount::may_be_shared);
    (settings.lease_ms > 0 && !applies).then(|| {
        "the lease has no effect: it is for a single replica that writes to shared storage, without start-first or a \
         release strategy"
            .to_owned()
    })
}

/// Warns if Traefik would bypass the weights of a canary, because it dials task addresses instead of the virtual IP.
fn traefik_warning(settings: &ServiceSettings) -> Option<String> {
    let is_canary = settings.release.as_ref()?.strategy == Strategy::Canary;
    let mut labels = settings.labels.iter();
    let is_routed = settings.labels.keys().any(|key| key.starts_with("traefik.http."));
    let uses_vip = labels.any(|(key, value)| key.to_lowercase().ends_with(".lbswarm") && value == "true");
    (is_canary && is_routed && !uses_vip).then(|| {
        "Traefik dials task addresses, so it sends the canary no traffic before promotion; set the label \
         traefik.swarm.lbswarm=true (Traefik 2: traefik.docker.lbswarm=true)"
            .to_owned()
    })
}

/// Warns about a cgroup parent that is not a systemd slice. Nodes do not report their cgroup driver, so this
/// cannot be a placement filter.
fn cgroup_parent_warning(template: &TaskTemplate) -> Option<String> {
    let parent = &template.container.engine.cgroup_parent;
    (!parent.is_empty() && !parent.ends_with(".slice")).then(|| {
        format!(
            "cgroup_parent {parent:?} is not a systemd slice, so nodes with the systemd cgroup driver will reject its \
             tasks; use a name such as apps.slice"
        )
    })
}

/// Warns if a service with a fixed host port has more replicas than suitable nodes.
fn host_port_warning(settings: &ServiceSettings, template: &TaskTemplate, nodes: usize) -> Option<String> {
    let SchedulingMode::Replicated { replicas } = settings.mode else {
        return None;
    };
    let port = template.host_ports.iter().find(|port| port.published_port != 0)?;
    let nodes = nodes as u64;
    (nodes != 0 && replicas > nodes).then(|| {
        format!(
            "{replicas} replicas need host port {}, but only {nodes} nodes can run them: {} will stay \
             pending",
            port.published_port,
            replicas - nodes
        )
    })
}

/// Warns if `min_available` has no effect or is too high. If all replicas were required, none could be
/// replaced, so one at a time is allowed to stop.
fn min_available_warning(settings: &ServiceSettings) -> Option<String> {
    let min_available = settings.min_available;
    match settings.mode {
        _ if min_available == 0 => None,
        SchedulingMode::ReplicatedJob { .. } | SchedulingMode::GlobalJob => {
            Some("min_available has no effect on a job, whose tasks run to completion".to_owned())
        }
        SchedulingMode::Replicated { replicas } if min_available >= replicas => Some(format!(
            "min_available {min_available} of {replicas} replicas is treated as {}, so that one task at a \
             time can be replaced",
            settings.min_available_of(replicas)
        )),
        SchedulingMode::Replicated { .. } | SchedulingMode::Global => None,
    }
}

/// Returns a warning for each setting of the last update that remains after an operator's rollback or abort, which
/// changed the service from `before` to `after`.
pub fn kept_settings_warnings(before: &Service, after: &Service) -> Vec<String> {
    let is_rollback = after
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.direction == RolloutDirection::Rollback);
    let earlier = before.rollback_settings.as_deref();
    let Some(earlier) = earlier.filter(|_| is_rollback && after.revision != before.revision) else {
        return Vec::new();
    };
    let mut kept = differences(earlier, &before.settings);
    // `rollback --settings` would keep the restrictions too, and they have a warning of their own.
    let earlier = &restrictions::applied_to(earlier, after, &[]).0;
    // A port or route that the rollback restores may have another position.
    let [earlier, restored] = [earlier, &after.settings].map(|settings| {
        let mut sorted = settings.clone();
        sorted.ingress_ports.sort();
        sorted.routes.sort();
        // The operator did not set this label.
        sorted.labels.remove(IMAGE_LABEL);
        sorted
    });
    let remaining = differences(&earlier, &restored);
    kept.retain(|name| remaining.contains(name));
    let warning = |setting| {
        format!(
            "service {} keeps the setting {setting} of the update that is rolled back: change it with `shoal service \
             update`, or use `shoal service rollback --settings` to roll back both",
            after.name
        )
    };
    kept.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{HostPort, SchedulingMode, ServiceSettings, TaskTemplate};

    use shoal_proto::object::update::FailureAction;

    use super::admission_warnings;
    use crate::fixture::Fixture;

    #[test]
    fn warns_about_a_cgroup_parent_that_is_not_a_slice() {
        let warnings = |parent: &str| {
            let mut template = TaskTemplate::default();
            template.container.engine.cgroup_parent = parent.to_owned();
            admission_warnings(&Fixture::new().state, &ServiceSettings::default(), &template)
        };
        assert!(warnings("/mine")[0].contains("systemd cgroup driver"));
        assert!(warnings("mine.slice").is_empty());
    }

    #[test]
    fn warns_about_unsatisfiable_specs() {
        let mut fixture = Fixture::new();
        let warnings_for = |fixture: &Fixture, change: fn(&mut ServiceSettings, &mut TaskTemplate)| {
            let (mut settings, mut template) = (ServiceSettings::default(), TaskTemplate::default());
            change(&mut settings, &mut template);
            admission_warnings(&fixture.state, &settings, &template).join("; ")
        };
        let unsatisfiable: fn(&mut ServiceSettings, &mut TaskTemplate) =
            |_, template| template.placement.constraints = vec!["node.labels.zone==mars".to_owned()];
        assert_eq!(
            warnings_for(&fixture, unsatisfiable),
            "",
            "no warning while the cluster has no nodes"
        );
        fixture.node();
        fixture.node();
        assert_eq!(warnings_for(&fixture, |_, _| {}), "");
        let message = warnings_for(&fixture, unsatisfiable);
        assert!(
            message.starts_with("tasks will stay pending: no suitable node")
                && message.contains("zone==mars"),
            "{message}"
        );
        let parked = warnings_for(&fixture, |settings, template| {
            settings.mode = SchedulingMode::Global;
            settings.update.failure_action = FailureAction::Pause;
            template.placement.constraints = vec!["node.labels.zone==mars".to_owned()];
        });
        assert!(parked.contains("all its tasks stop"), "{parked}");
        let port_warning = warnings_for(&fixture, |settings, template| {
            settings.mode = SchedulingMode::Replicated { replicas: 5 };
            template.host_ports = vec![HostPort::tcp(8080, 80)];
        });
        assert_eq!(
            port_warning,
            "5 replicas need host port 8080, but only 2 nodes can run them: 3 will stay pending"
        );
        let min_available_warning = warnings_for(&fixture, |settings, _| {
            settings.mode = SchedulingMode::Replicated { replicas: 2 };
            settings.min_available = 2;
        });
        assert!(
            min_available_warning.starts_with("min_available 2 of 2 replicas is treated as 1"),
            "{min_available_warning}"
        );
        let job_warning = warnings_for(&fixture, |settings, _| {
            settings.mode = SchedulingMode::GlobalJob;
            settings.min_available = 1;
        });
        assert!(job_warning.contains("has no effect on a job"), "{job_warning}");
    }
}
