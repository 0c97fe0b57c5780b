//! Converts the leader's assignment sets to the agent's types. In production the wire encoding does this.
//!
//! An assignment set is everything that one node needs: its tasks, their networks, and its view (the services
//! and endpoints that it routes to). The simulation passes these values in memory.

use std::sync::Arc;

use shoal_agent::task::assignments::{AssignedTask, AssignmentUpdate, AssignmentVersion, UpdateKind};
use shoal_core::dispatcher::assignment::{Assignment, AssignmentSet};
use shoal_core::dispatcher::diff::AssignmentDiff;
use shoal_proto::net::view::ViewChange;
use shoal_proto::object::network::Network;

/// Converts a full assignment set.
pub(crate) fn complete_update(set: &AssignmentSet) -> AssignmentUpdate {
    AssignmentUpdate {
        kind: UpdateKind::Complete,
        cluster: set.cluster,
        index: AssignmentVersion {
            incarnation: set.incarnation,
            index: set.index,
        },
        tasks: set.tasks.values().map(assigned_task).collect(),
        networks: set
            .networks
            .values()
            .map(|network| Network::clone(network))
            .collect(),
        view: Some(ViewChange::full(&set.view)),
        ..AssignmentUpdate::default()
    }
}

/// Converts an incremental update.
pub(crate) fn incremental_update(difference: AssignmentDiff) -> AssignmentUpdate {
    AssignmentUpdate {
        kind: UpdateKind::Incremental,
        cluster: difference.cluster,
        index: AssignmentVersion {
            incarnation: difference.incarnation,
            index: difference.index,
        },
        tasks: difference.tasks.iter().map(assigned_task).collect(),
        removed: difference.removed_tasks,
        networks: difference
            .networks
            .iter()
            .map(|network| Network::clone(network))
            .collect(),
        removed_networks: difference.removed_networks,
        view: Some(difference.view).filter(|view| !view.is_empty()),
    }
}

fn assigned_task(assignment: &Assignment) -> AssignedTask {
    let config = &assignment.config;
    let plan = &assignment.task.plan;
    AssignedTask {
        task: assignment.task.id,
        service: plan.service,
        service_name: config.service_name.clone(),
        service_labels: config.service_labels.clone(),
        stack: config.stack_name.clone(),
        slot: plan.slot,
        revision: plan.revision,
        desired: plan.desired,
        inherits: plan.inherits_from,
        stop_reason: plan.stop_reason.as_deref().cloned(),
        template: config.template.clone(),
        revision_number: config.revision_number,
        contents: config
            .contents
            .iter()
            .map(|content| (content.version, content.digest))
            .collect(),
        required_volumes: config.required_volumes.clone(),
        expected_copies: config.expected_copies.clone(),
        kept_data: assignment.kept_data.clone(),
        refresh_image: config.refresh_image,
        awaited_ports: plan.awaited_ports.as_deref().cloned(),
        start_grace_ms: plan.start_grace_ms,
        lease_ms: plan.lease_ms,
        declares_port: plan.declares_port,
        image_pin: plan.image_pin.as_deref().cloned(),
        trial_ms: plan.trial_ms,
        templates: {
            let templates = config
                .contents
                .iter()
                .filter(|content| content.form.is_template());
            templates.map(|content| content.version).collect()
        },
        credentials: Vec::new(),
        default_log: Some(Arc::new(config.default_log_driver.clone())),
        spares: Vec::new(),
        addresses: plan.addresses.iter().copied().collect(),
        generic_resources: plan.generic_resources.clone(),
        status: assignment.task.status.clone(),
    }
}
