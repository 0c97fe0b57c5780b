//! `shoal rebalance`: moves tasks from heavily loaded nodes to less loaded ones, such as newly joined nodes.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use super::simulate::{fates, table};
use super::warn;
use crate::client::simulate::Fate;
use crate::client::{Cluster, TaskRow};
use crate::exit::{Ends, Exit};
use crate::render::output::{Format, say};
use crate::session::Session;
use crate::wait::{self, Goal, WaitArgs};

/// Help text shown after the options.
pub const HELP: &str = "Each task runs on until its successor does, at most 20 move at once, and `min_available` holds. These stay where they are: tasks that write to volumes or folders of their host, images that --ship sent, and services that are being updated.\n\nExamples:\n  shoal rebalance --dry-run\n  shoal rebalance";

/// Arguments of `rebalance`.
#[derive(Debug, Args)]
pub struct RebalanceArgs {
    /// Only show which tasks would move, and where
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn run(session: &Session, args: RebalanceArgs) -> anyhow::Result<Exit> {
    let wait = args.wait.only_planned_if(args.dry_run);
    wait.carry_out(rebalance(session, args)).await
}

async fn rebalance(session: &Session, args: RebalanceArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let (moves, more) = cluster.rebalance(args.dry_run).await?;
    match args.wait.format {
        Format::Json => say(&format!("{}\n", json!({"Type": "moves", "Tasks": fates(&moves)}))),
        Format::Table => say(&text(&moves, args.dry_run)),
    };
    if more {
        warn(&["there may be more to move: ask again when this is done".to_owned()]);
    }
    if args.dry_run {
        return Ok(Exit::Done);
    }
    let services: BTreeSet<String> = moves.iter().map(|fate| fate.service.clone()).collect();
    let goals = wait::each(services.into_iter().collect(), Goal::Moved);
    match wait::all(&mut cluster, goals, args.wait).await {
        Ok(Exit::Done) if !args.wait.detach => arrived(&mut cluster, &moves).await,
        ended => ended,
    }
}

/// Verifies that every task moved. A task stays on its old node if its replacement failed or could not be
/// scheduled.
async fn arrived(cluster: &mut Cluster, moves: &[Fate]) -> anyhow::Result<Exit> {
    let services: BTreeSet<&str> = moves.iter().map(|fate| fate.service.as_str()).collect();
    let filters: Vec<String> = services.iter().map(|id| format!("service={id}")).collect();
    if filters.is_empty() {
        return Ok(Exit::Done);
    }
    let tasks = cluster.tasks(filters).await?;
    let stayed = stayed(&tasks, moves);
    if stayed.is_empty() {
        return Ok(Exit::Done);
    }
    let message = format!(
        "{} could not move and runs on where it was: `shoal events --since 1h` says why",
        stayed.join(", ")
    );
    Err(Ends::with(Exit::Failed, message))
}

fn stayed<'m>(tasks: &[TaskRow], moves: &'m [Fate]) -> Vec<&'m str> {
    let runs = |fate: &&Fate| {
        tasks.iter().any(|row| {
            let old = row.task.id.to_string() == fate.task;
            old && row.task.plan.desired.wants_to_run()
        })
    };
    moves.iter().filter(runs).map(|fate| fate.name.as_str()).collect()
}

fn text(moves: &[Fate], dry_run: bool) -> String {
    let would = if dry_run { "would move" } else { "to move" };
    match moves.len() {
        0 => "No task would be better off elsewhere.\n".to_owned(),
        1 => format!("{}1 task {would}.\n", table(moves)),
        many => format!("{}{many} tasks {would}.\n", table(moves)),
    }
}

#[cfg(test)]
mod tests {
    use super::text;
    use crate::client::simulate::Fate;

    #[test]
    fn each_move_is_told_with_its_goal() {
        let fate = Fate {
            name: "web.3".to_owned(),
            from: "h1".to_owned(),
            end: "moves".to_owned(),
            to: "h3".to_owned(),
            ..Fate::default()
        };
        let told = text(std::slice::from_ref(&fate), true);
        assert!(told.starts_with("TASK    FROM   TO\nweb.3   h1     h3"), "{told}");
        assert!(told.ends_with("\n1 task would move.\n"), "{told}");
        assert!(text(&[fate.clone(), fate], false).ends_with("\n2 tasks to move.\n"));
        assert_eq!(text(&[], false), "No task would be better off elsewhere.\n");
    }
}
