//! Describes the order of a rollout, and warns about one that leaves a service without a running task.
//!
//! That happens if one batch covers all tasks, and each old task stops before its replacement starts. A worker without
//! an order gets no warning, because it has no clients. Each rule is a function of `shoal_proto` that the managers apply too.

use shoal_proto::object::overlap::{Handover, OverlapObstacle, TaskTraits, node_resource};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec, TaskTemplate, differs_only_in_placement};
use shoal_proto::object::update::RolloutDirection;

use crate::api::{DeployResult, ServiceDetail, ServiceRow, StackChange};

/// Returns the warnings for the dry run of a stack's deploy or rollback.
pub fn in_plan(planned: &DeployResult) -> Vec<String> {
    planned.changes.iter().filter_map(for_planned).collect()
}

/// Returns the warning for one change of a dry run.
pub fn for_planned(change: &StackChange) -> Option<String> {
    let (before, after) = (change.before.as_ref()?, change.after.as_ref()?);
    // Replicas that the same change adds are not running yet when the old tasks stop.
    let replicas = before.settings.mode.scale().min(after.settings.mode.scale());
    // A global service has a task on each predicted node. Without a prediction, assume more nodes than any batch.
    let nodes = Some(change.placements.len() as u64).filter(|nodes| *nodes > 0);
    Replacement::planned(change)?.warning(replicas.or(nodes).unwrap_or(u64::MAX))
}

/// Returns the warning for a change of one service to the spec `after`.
pub fn for_change(
    detail: &ServiceDetail,
    after: &ServiceSpec,
    direction: RolloutDirection,
) -> Option<String> {
    Replacement::of(detail, after, direction)
        .unless_tasks_stay()?
        .warning(detail.row.desired)
}

/// Returns the warning for a rollout that has just started. `before` is the service before the request.
pub fn for_started(before: &ServiceRow, after: &ServiceDetail) -> Option<String> {
    let service = &after.row.service;
    // A retry starts the rollout again without a new revision.
    let started_at = |row: &ServiceRow| row.service.rollout.as_ref().map(|rollout| rollout.started_at);
    let keeps_tasks = (service.revision == before.service.revision
        && started_at(before) == started_at(&after.row))
        || service.release.is_some()
        || after.row.status.updated > 0;
    if keeps_tasks || before.running == 0 {
        return None;
    }
    let replacement = Replacement {
        old: &after.previous.as_ref().unwrap_or(&after.revision).template,
        new: &after.spec(),
        traits: before.status.traits,
        direction: service.rollout.as_ref()?.direction,
    };
    replacement.warning(before.desired.min(after.row.desired))
}

/// A rolling replacement of all tasks of a service.
#[derive(Debug, Clone, Copy)]
pub struct Replacement<'a> {
    old: &'a TaskTemplate,
    new: &'a ServiceSpec,
    /// The traits of the running tasks.
    traits: TaskTraits,
    direction: RolloutDirection,
}

impl<'a> Replacement<'a> {
    /// Returns the replacement of a service's tasks by those of `new`.
    pub fn of(detail: &'a ServiceDetail, new: &'a ServiceSpec, direction: RolloutDirection) -> Self {
        Self {
            old: &detail.revision.template,
            new,
            traits: detail.row.status.traits,
            direction,
        }
    }

    /// Returns the replacement in one change of a dry run.
    pub(super) fn planned(change: &'a StackChange) -> Option<Self> {
        if !change.replaces_tasks || change.starts_release || change.reverts_release {
            return None;
        }
        let replacement = Self {
            old: &change.before.as_ref()?.template,
            new: change.after.as_ref()?,
            traits: change.traits,
            direction: match change.action.as_str() {
                "rolled back" => RolloutDirection::Rollback,
                _ => RolloutDirection::Update,
            },
        };
        replacement.unless_tasks_stay()
    }

    /// Returns `None` if the old tasks may stay, as after a change of placement alone, or if they are a job's.
    fn unless_tasks_stay(self) -> Option<Self> {
        let may_stay = differs_only_in_placement(self.old, &self.new.template);
        (!may_stay && !self.new.settings.mode.is_job()).then_some(self)
    }

    /// Describes the order, such as `stop-first, because it uses a device`.
    pub fn order(&self) -> String {
        match self.obstacle() {
            None => "start-first".to_owned(),
            Some(OverlapObstacle::Order) => "stop-first".to_owned(),
            Some(obstacle) => format!("stop-first, because {obstacle}"),
        }
    }

    /// Returns the warning for a service with this many tasks, or `None` if it keeps running.
    pub fn warning(&self, tasks: u64) -> Option<String> {
        let ServiceSpec {
            name,
            settings,
            template,
        } = self.new;
        let (kind, policy) = match self.direction {
            RolloutDirection::Update => ("update", &settings.update),
            RolloutDirection::Rollback => ("rollback", &settings.rollback),
        };
        let keeps_a_task = !policy.replaces_at_once(|| tasks) || settings.min_available_of(tasks) > 0;
        if settings.mode.is_job() || tasks == 0 || keeps_a_task {
            return None;
        }
        // The scheduler falls back to stop-first for a host port unless another node is free.
        let (verb, obstacle) = match (self.obstacle(), node_resource(template)) {
            (Some(OverlapObstacle::Worker), _) => return None,
            (Some(obstacle), _) => ("interrupts", obstacle),
            (None, Some(port @ OverlapObstacle::HostPort(_))) if settings.mode == SchedulingMode::Global => {
                ("interrupts", port)
            }
            (None, Some(port @ OverlapObstacle::HostPort(_))) => ("may interrupt", port),
            (None, _) => return None,
        };
        let detail = match tasks {
            1 => format!("its only task stops before the new one starts, because {obstacle}"),
            _ => format!(
                "all its tasks stop at once; set deploy.{kind}_config.parallelism: 1 (--{kind}-parallelism 1)"
            ),
        };
        Some(format!("the {kind} {verb} {name}: {detail}"))
    }

    fn obstacle(&self) -> Option<OverlapObstacle<'a>> {
        let handover = Handover {
            order: self.new.settings.order(self.direction),
            old: self.old,
            new: &self.new.template,
            traits: self.traits,
        };
        handover.placement_obstacle()
    }
}

#[cfg(test)]
mod tests {
    use shoal_compose::{ComposeInput, LoadOptions, convert, load};

    use super::*;

    /// Returns the planned restart of a service with these Compose keys.
    fn restart(keys: &str) -> StackChange {
        let file = format!("services: {{web: {{image: x, {keys}}}}}\nvolumes: {{data: {{}}}}");
        let options = LoadOptions {
            files: vec![ComposeInput::Text("compose.yaml".to_owned(), file)],
            stack_name: Some("shop".to_owned()),
            ..LoadOptions::default()
        };
        let before = convert(&load(&options).unwrap().model, "shop")
            .spec
            .services
            .remove(0);
        let mut after = before.clone();
        after.template.force_update += 1;
        StackChange {
            before: Some(before),
            after: Some(after),
            replaces_tasks: true,
            placements: [("h1".to_owned(), 1), ("h2".to_owned(), 1)].into(),
            ..StackChange::default()
        }
    }

    const START_FIRST: &str = "deploy: {update_config: {order: start-first}}";
    const STOP_FIRST: &str = "deploy: {update_config: {order: stop-first}}";
    const HOST_PORT: &str = "ports: [{target: 80, published: 80, mode: host}]";

    #[test]
    fn names_the_cause_of_an_interruption() {
        for (keys, expected) in [
            (STOP_FIRST, "because its order is stop-first"),
            (
                "volumes: ['/srv:/data'], deploy: {replicas: 3, update_config: {parallelism: 3}}",
                "parallelism: 1",
            ),
            (
                "deploy: {mode: global, update_config: {parallelism: 0, order: stop-first}}",
                "all its tasks",
            ),
            ("volumes: ['/srv/db:/data']", "write to the mount at /data"),
            (
                &format!("volumes: ['data:/data'], {START_FIRST}"),
                "write to the mount at /data",
            ),
            (HOST_PORT, "host port 80"),
            (&format!("{HOST_PORT}, {START_FIRST}"), "may interrupt"),
            ("network_mode: host", "the host network"),
            ("devices: ['/dev/ttyUSB0']", "a device"),
        ] {
            let text = for_planned(&restart(keys)).expect(keys);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn plan_names_the_order_that_the_running_tasks_get() {
        let order = |is_worker, has_image_volume| {
            let change = StackChange {
                traits: TaskTraits {
                    is_worker,
                    has_image_volume,
                },
                ..restart("init: true")
            };
            (
                Replacement::planned(&change).unwrap().order(),
                for_planned(&change).is_some(),
            )
        };
        assert_eq!(order(false, false), ("start-first".to_owned(), false));
        assert_eq!(
            order(true, false),
            ("stop-first, because it listens on no TCP port".to_owned(), false)
        );
        assert_eq!(
            order(false, true),
            ("stop-first, because its image has a VOLUME".to_owned(), true)
        );
    }

    #[test]
    fn service_that_keeps_running_gets_no_warning() {
        for keys in [
            "init: true",
            "volumes: ['data:/data:ro'], tmpfs: /tmp",
            START_FIRST,
            "deploy: {replicas: 0}",
            "deploy: {replicas: 2}",
            "deploy: {mode: replicated-job}",
            "deploy: {replicas: 2, update_config: {parallelism: 0}}, x-shoal: {min_available: 1}",
        ] {
            assert_eq!(for_planned(&restart(keys)), None, "{keys}");
        }
        let mut change = restart(STOP_FIRST);
        change.starts_release = true;
        assert_eq!(for_planned(&change), None);
        change.starts_release = false;
        change.after = restart(
            "deploy: {placement: {constraints: [node.role==worker]}, update_config: {order: stop-first}}",
        )
        .before;
        assert_eq!(for_planned(&change), None);
    }

    #[test]
    fn lower_limit_per_node_replaces_the_tasks() {
        let limited = "deploy: {placement: {max_replicas_per_node: 1}, update_config: {order: stop-first}}";
        let mut change = restart(STOP_FIRST);
        change.after = restart(limited).before;
        assert!(for_planned(&change).is_some());
        std::mem::swap(&mut change.before, &mut change.after);
        assert_eq!(for_planned(&change), None);
    }

    #[test]
    fn rollback_follows_the_update_unless_it_has_an_order() {
        let warns = |keys| {
            let mut change = restart(keys);
            change.action = "rolled back".to_owned();
            for_planned(&change).is_some()
        };
        assert!(!warns(START_FIRST));
        assert!(warns(STOP_FIRST));
        assert!(warns("deploy: {rollback_config: {order: stop-first}}"));
    }
}
