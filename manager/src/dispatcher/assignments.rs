//! Converts assignment sets to the messages that the leader sends to an agent. A set holds a node's tasks,
//! its networks, and its view: the services and endpoints in those networks that the node needs to know.
//!
//! `agent_level` is the newest feature level that the node's agent supports. An older agent does not know the
//! fields that later levels added.

use shoal_core::dispatcher::assignment::{Assignment, AssignmentSet};
use shoal_core::dispatcher::diff::AssignmentDiff;
use shoal_proto::net::view::ViewChange;
use shoal_proto::object::registry::Registry;
use shoal_proto::wire;

/// Builds a complete set, which replaces all of the agent's assignments.
pub(super) fn complete(set: &AssignmentSet, agent_level: u32) -> wire::Assignments {
    wire::Assignments {
        cluster_id: set.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
        incarnation: set.incarnation,
        index: set.index,
        complete: true,
        tasks: tasks_to_wire(set.tasks.values(), agent_level),
        removed_tasks: Vec::new(),
        networks: set
            .networks
            .values()
            .map(|network| network.as_ref().into())
            .collect(),
        removed_networks: Vec::new(),
        view: Some((&ViewChange::full(&set.view)).into()),
    }
}

/// Builds an incremental update.
pub(super) fn incremental(difference: &AssignmentDiff, agent_level: u32) -> wire::Assignments {
    wire::Assignments {
        cluster_id: difference
            .cluster
            .map(|cluster| cluster.to_string())
            .unwrap_or_default(),
        incarnation: difference.incarnation,
        index: difference.index,
        complete: false,
        tasks: tasks_to_wire(difference.tasks.iter(), agent_level),
        removed_tasks: difference.removed_tasks.iter().map(ToString::to_string).collect(),
        networks: difference
            .networks
            .iter()
            .map(|network| network.as_ref().into())
            .collect(),
        removed_networks: difference
            .removed_networks
            .iter()
            .map(ToString::to_string)
            .collect(),
        view: (!difference.view.is_empty()).then(|| (&difference.view).into()),
    }
}

/// Converts task assignments, and withholds any task that the agent would start without some of its options.
/// The scheduler never places such a task, but the agent may have been downgraded since.
fn tasks_to_wire<'a>(
    assignments: impl Iterator<Item = &'a Assignment>,
    agent_level: u32,
) -> Vec<wire::TaskAssignment> {
    assignments
        .filter(|assignment| assignment.is_supported_at(agent_level))
        .map(task_to_wire)
        .collect()
}

fn task_to_wire(assignment: &Assignment) -> wire::TaskAssignment {
    let config = &assignment.config;
    let contents = config.contents.iter().map(|content| wire::ContentRef {
        version_id: content.version.to_string(),
        digest: content.digest.to_string(),
        size_bytes: content.size_bytes,
        template: content.form.is_template(),
    });
    let mut credentials = config.credentials.iter().map(|registry| credential(registry));
    wire::TaskAssignment {
        task: Some(assignment.task.as_ref().into()),
        template: Some(config.template.as_ref().into()),
        service_name: config.service_name.clone(),
        service_labels: config.service_labels.clone(),
        stack_name: config.stack_name.clone().unwrap_or_default(),
        revision_number: config.revision_number,
        contents: contents.collect(),
        credential: credentials.next(),
        fallback_credential: credentials.next(),
        further_credentials: credentials.collect(),
        default_log_driver: Some((&config.default_log_driver).into()),
        required_volumes: config.required_volumes.clone(),
        expected_copies: config
            .expected_copies
            .iter()
            .map(|(name, copy)| (name.clone(), copy.into()))
            .collect(),
        kept_data: Some((&assignment.kept_data).into()),
        refresh_image: config.refresh_image,
    }
}

/// Converts a registry's stored credential for an agent.
pub(crate) fn credential(registry: &Registry) -> wire::RegistryCredential {
    wire::RegistryCredential {
        host: registry.host.clone(),
        username: registry.username.clone(),
        password: registry.password.clone(),
    }
}
