//! Lists the effects of restoring a backup, for `shoal-manager restore --dry-run`.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::object::job::JobState;
use shoal_proto::object::service::Service;

use crate::old_data::is_revoked;
use crate::scheduler::data::TaskData;
use crate::state::State;
use crate::status::StatusEvaluator;
use crate::text;

/// Describes what a restore of the state in `backup` starts, and which later changes it undoes.
pub fn restore_effects(backup: &State) -> String {
    let services = backup.services().filter(|service| service.removed_at.is_none());
    let mut starting: Vec<String> = services
        .filter_map(|service| service_line(backup, service))
        .collect();
    starting.sort();
    if starting.is_empty() {
        starting.push("none".to_owned());
    }
    format!(
        "Tasks that start after `shoal cluster resume`, unless they still run:\n  {}\n\n\
         Changes since the backup no longer hold:\n  {}\n",
        starting.join("\n  "),
        undone_lines(backup).join("\n  ")
    )
}

/// Describes the tasks of a service and the volumes that they need. Returns `None` if none would start.
fn service_line(state: &State, service: &Arc<Service>) -> Option<String> {
    let desired = StatusEvaluator::new(state, state.newest_time())
        .service(service)
        .desired;
    if desired == 0
        || service
            .job
            .as_ref()
            .is_some_and(|job| job.state != JobState::Running)
    {
        return None;
    }
    let template = &state.revision(service.revision)?.template;
    let (tasks, image) = (
        text::count(desired, "task"),
        template.container.image.escape_debug(),
    );
    let mut line = format!("{}: {tasks} of {image}", service.name);
    if service.job.is_some() {
        line += ", a job that runs again even if it has completed since";
    }
    let volumes = TaskData::of_service(state, service.id, template)
        .names()
        .flat_map(|name| state.volumes_named(name));
    let volumes = volumes.map(|volume| format!("{} on {}", volume.name, text::node_name(state, volume.node)));
    let volumes = Vec::from_iter(volumes.collect::<BTreeSet<_>>());
    if !volumes.is_empty() {
        line += &format!(", with {}", text::volumes(&volumes));
    }
    Some(line)
}

fn undone_lines(state: &State) -> Vec<String> {
    let mut lines = vec![
        "services, secrets, configs, networks and settings return to their state in the backup".to_owned(),
        "the backup's root CA is valid, even if it was rotated; no join token is".to_owned(),
    ];
    let mut add = |description: &str, names: Vec<String>| {
        lines.extend((!names.is_empty()).then(|| format!("{description}: {}", text::list(&names))));
    };
    let nodes = state.nodes().map(|node| node.name().into_owned());
    add(
        "these nodes are members, even if they were removed",
        nodes.collect(),
    );
    let operators = state.operators().filter(|operator| !is_revoked(state, operator));
    add(
        "these operators are locked out until you confirm them, and then have their rights from the backup",
        operators.map(|operator| operator.display_name()).collect(),
    );
    lines
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::volume::Volume;

    use super::restore_effects;
    use crate::fixture::{Fixture, volume_mount};
    use crate::ids::IdSource;

    #[test]
    fn lists_the_tasks_that_start_and_the_nodes_that_return() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let mut template = TaskTemplate::default();
        template.container.image = "postgres".to_owned();
        template.container.mounts = vec![volume_mount("data")];
        let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
        fixture.put(Volume::new(
            IdSource::from_seed(9).volume(fixture.now),
            "data",
            node,
            db.id,
        ));
        fixture.service("stopped", 0);
        let text = restore_effects(&fixture.state);
        assert!(
            text.contains("run:\n  db: 1 task of postgres, with volume data on n1\n\n"),
            "{text}"
        );
        assert!(text.contains("even if they were removed: n1\n"), "{text}");
    }
}
