//! Admission warnings for a service spec that the cluster cannot satisfy at present.
//!
//! These are not errors, because nodes may join and labels may change. They are returned with the response so
//! that the operator knows immediately why tasks stay pending.

use std::sync::Arc;

use shoal_proto::node::Node;
use shoal_proto::reason::{Obstacle, Reason};
use shoal_proto::service::{Mode, ServiceSettings, TaskTemplate};

use crate::scheduler::explain::tally;
use crate::scheduler::filter::{Request, availability};
use crate::state::State;

/// Returns the warnings for a service, one sentence each, most serious first.
#[must_use]
pub fn doubts(state: &State, settings: &ServiceSettings, template: &TaskTemplate) -> Vec<String> {
    let request = Request::of_anyone(template);
    // Count nodes that are not ready, because they are expected to return.
    let takes = |node: &&Arc<Node>| matches!(availability(node), None | Some(Obstacle::NotReady));
    let nodes: Vec<_> = state.nodes().filter(takes).collect();
    let obstacles: Vec<_> = nodes
        .iter()
        .filter_map(|node| request.suitability(node))
        .collect();
    let suitable = nodes.len() - obstacles.len();
    if suitable == 0 && !nodes.is_empty() {
        let why = Reason::NoSuitableNode(tally(obstacles.into_iter()));
        return vec![format!("its tasks wait: {why}")];
    }
    let ports = ports(settings, template, suitable);
    let warnings = [ports, kept_running(settings), cgroup_parent(template)];
    warnings.into_iter().flatten().collect()
}

/// Warns about a cgroup parent that is not a systemd slice. Nodes do not report their cgroup driver, so this
/// cannot be a placement filter.
fn cgroup_parent(template: &TaskTemplate) -> Option<String> {
    let parent = &template.container.engine.cgroup_parent;
    (!parent.is_empty() && !parent.ends_with(".slice")).then(|| {
        format!(
            "cgroup_parent {parent:?} is not a systemd slice, so nodes with the systemd cgroup driver will reject its \
             tasks; use a name such as apps.slice"
        )
    })
}

/// Warns if a service with a fixed host port has more replicas than suitable nodes.
fn ports(settings: &ServiceSettings, template: &TaskTemplate, nodes: usize) -> Option<String> {
    let Mode::Replicated { replicas } = settings.mode else {
        return None;
    };
    let port = template.host_ports.iter().find(|port| port.published_port != 0)?;
    let nodes = nodes as u64;
    (nodes != 0 && replicas > nodes).then(|| {
        format!(
            "{replicas} replicas want port {} of their node, and {nodes} nodes can run them: {} wait",
            port.published_port,
            replicas - nodes
        )
    })
}

/// Warns if `min_available` has no effect or is too high. If all replicas were required, none could be
/// replaced, so one at a time is allowed to stop.
fn kept_running(settings: &ServiceSettings) -> Option<String> {
    let asked = settings.min_available;
    match settings.mode {
        _ if asked == 0 => None,
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => {
            Some("min_available says nothing about a job: its tasks end by themselves".to_owned())
        }
        Mode::Replicated { replicas } if asked >= replicas => Some(format!(
            "min_available {asked} of {replicas} replicas counts as {}: one at a time may be replaced",
            replicas.saturating_sub(1)
        )),
        Mode::Replicated { .. } | Mode::Global => None,
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::service::{HostPort, Mode, Protocol, ServiceSettings, TaskTemplate};

    use super::doubts;
    use crate::fixture::Fixture;

    #[test]
    fn a_cgroup_parent_that_is_not_a_slice_gets_a_warning() {
        let warnings = |parent: &str| {
            let mut template = TaskTemplate::default();
            template.container.engine.cgroup_parent = parent.to_owned();
            doubts(&Fixture::new().state, &ServiceSettings::default(), &template)
        };
        assert!(warnings("/mine")[0].contains("systemd cgroup driver"));
        assert!(warnings("mine.slice").is_empty());
    }

    #[test]
    fn what_no_node_can_give_is_said_when_it_is_asked_for() {
        let mut fixture = Fixture::new();
        let told = |fixture: &Fixture, change: fn(&mut ServiceSettings, &mut TaskTemplate)| {
            let (mut settings, mut template) = (ServiceSettings::default(), TaskTemplate::default());
            change(&mut settings, &mut template);
            doubts(&fixture.state, &settings, &template).join("; ")
        };
        let far: fn(&mut ServiceSettings, &mut TaskTemplate) =
            |_, template| template.placement.constraints = vec!["node.labels.zone==mars".to_owned()];
        assert_eq!(told(&fixture, far), "", "nodes are to come");
        fixture.node();
        fixture.node();
        assert_eq!(told(&fixture, |_, _| {}), "");
        let words = told(&fixture, far);
        assert!(
            words.starts_with("its tasks wait: no suitable node") && words.contains("zone==mars"),
            "{words}"
        );
        let ports = told(&fixture, |settings, template| {
            settings.mode = Mode::Replicated { replicas: 5 };
            template.host_ports = vec![HostPort {
                protocol: Protocol::Tcp,
                container_port: 80,
                published_port: 8080,
                host_ip: None,
            }];
        });
        assert_eq!(
            ports,
            "5 replicas want port 8080 of their node, and 2 nodes can run them: 3 wait"
        );
        let all = told(&fixture, |settings, _| {
            settings.mode = Mode::Replicated { replicas: 2 };
            settings.min_available = 2;
        });
        assert!(
            all.starts_with("min_available 2 of 2 replicas counts as 1"),
            "{all}"
        );
        let job = told(&fixture, |settings, _| {
            settings.mode = Mode::GlobalJob;
            settings.min_available = 1;
        });
        assert!(job.contains("says nothing about a job"), "{job}");
    }
}
