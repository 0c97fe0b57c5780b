//! Finds earlier moves that have left their group running on neither system, or on both.

use crate::engine::Engine;
use crate::record::{MovePhase, MoveRecord};
use crate::view::SwarmService;
use crate::{list, project, swarm};

/// Returns a problem, with its remedy, for each such move from this origin.
pub(crate) async fn find(engine: &Engine, records: &[MoveRecord]) -> anyhow::Result<Vec<String>> {
    let mut problems = Vec::new();
    if engine.is_swarm_manager() {
        swarm::read_nodes(engine).await?;
        problems = swarm::control::unfinished_elsewhere(engine, records).await?;
    }
    for record in records {
        problems.extend(of_move(engine, record).await?);
    }
    Ok(problems)
}

pub(crate) async fn of_move(engine: &Engine, record: &MoveRecord) -> anyhow::Result<Option<String>> {
    let names = list(record.names());
    let stop_command = if record.phase != MovePhase::Moved {
        return Ok(Some(record.status(engine)));
    } else if record.is_project() {
        let containers = project::read_all(engine)
            .await?
            .remove(&names)
            .unwrap_or_default();
        containers
            .iter()
            .any(project::ProjectContainer::is_running)
            .then(|| format!("docker compose -p {names} stop"))
    } else if engine.is_swarm_manager() {
        let services: Vec<SwarmService> = engine.get("/services").await?;
        let again: Vec<_> = services
            .iter()
            .map(|service| service.spec.name.as_str())
            .filter(|name| record.origin.services.contains_key(*name))
            .collect();
        (!again.is_empty()).then(|| format!("docker service rm {}", again.join(" ")))
    } else {
        None
    };
    let origin = record.origin_name();
    Ok(stop_command.map(|command| {
    format!("{origin} runs {names} again, so two systems may write to the same data: keep Shoal's with `{command}`")
}))
}
