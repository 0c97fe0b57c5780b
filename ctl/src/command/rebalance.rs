//! `shoal rebalance`: moves tasks from heavily loaded nodes to less loaded ones, such as newly joined nodes.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use shoal_client::api::ClusterClient;
use shoal_client::api::simulate::TaskOutcome;
use shoal_client::exit::{Exit, ExitError};
use shoal_client::session::Session;
use shoal_terminal::render::output::{Format, print_line, write_stdout};
use shoal_terminal::wait::{self, Goal, WaitArgs};
use shoal_text::words::count_of;

use super::simulate::{outcomes_json, table};
use super::warn;

/// Help text shown after the options.
pub const HELP: &str = "Each task keeps running until its replacement is running. At most 20 tasks move at once, and \
     `min_available` is respected. Tasks are not moved if they write to volumes or directories on their \
     host, use a local image with `pull_policy: never`, or belong to a service that is being updated or has \
     --rebalance=false.\n\
     \n\
     Examples:\n  shoal rebalance --dry-run\n  shoal rebalance";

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
    let wait = args.wait.with_dry_run(args.dry_run);
    wait.run(rebalance(session, args)).await
}

async fn rebalance(session: &Session, args: RebalanceArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let (moves, may_have_more) = cluster.rebalance(args.dry_run).await?;
    match args.wait.format {
        Format::Json => print_line(json!({"Type": "moves", "Tasks": outcomes_json(&moves)})),
        Format::Table => write_stdout(&render_text(&moves, args.dry_run)),
    };
    if may_have_more {
        warn(&[
            "more tasks may need to move: run the command again when this rebalance completes".to_owned(),
        ]);
    }
    if args.dry_run {
        return Ok(Exit::Success);
    }
    let services: BTreeSet<String> = moves.iter().map(|task_move| task_move.service.clone()).collect();
    let goals = wait::same_goal(services.into_iter().collect(), Goal::Moved);
    match wait::all(&mut cluster, goals, args.wait).await {
        Ok(Exit::Success) if !args.wait.detach => verify_moves(&mut cluster, &moves).await,
        result => result,
    }
}

/// Verifies that every task moved. A task stays on its old node if its replacement failed or could not be
/// scheduled.
async fn verify_moves(cluster: &mut ClusterClient, moves: &[TaskOutcome]) -> anyhow::Result<Exit> {
    let services: BTreeSet<&str> = moves.iter().map(|task_move| task_move.service.as_str()).collect();
    let filters: Vec<String> = services.iter().map(|id| format!("service={id}")).collect();
    if filters.is_empty() {
        return Ok(Exit::Success);
    }
    let tasks = cluster.tasks(filters).await?;
    let running = tasks.iter().filter(|row| row.task.plan.desired.wants_to_run());
    let running: BTreeSet<String> = running.map(|row| row.task.id.to_string()).collect();
    // A move replaces the task with a new one, so an original task that should still run has not moved.
    let unmoved = moves.iter().filter(|task_move| running.contains(&task_move.task));
    let unmoved: Vec<&str> = unmoved.map(|task_move| task_move.name.as_str()).collect();
    if unmoved.is_empty() {
        return Ok(Exit::Success);
    }
    let message = format!(
        "failed to move {} (still running on the original node): see `shoal events --since 1h` for the \
         reason",
        unmoved.join(", ")
    );
    Err(ExitError::with(Exit::RolloutFailed, message))
}

fn render_text(moves: &[TaskOutcome], dry_run: bool) -> String {
    let verb = if dry_run { "would move" } else { "to move" };
    match moves.len() {
        0 => "No tasks need to move.\n".to_owned(),
        count => format!("{}{} {verb}.\n", table(moves), count_of(count as u64, "task")),
    }
}

#[cfg(test)]
mod tests {
    use shoal_client::api::simulate::TaskOutcome;

    use super::render_text;

    #[test]
    fn prints_each_move_with_its_destination() {
        let task_move = TaskOutcome {
            name: "web.3".to_owned(),
            from: "h1".to_owned(),
            result: "moves".to_owned(),
            to: "h3".to_owned(),
            ..TaskOutcome::default()
        };
        let output = render_text(std::slice::from_ref(&task_move), true);
        assert!(
            output.starts_with("TASK    FROM   TO\nweb.3   h1     h3"),
            "{output}"
        );
        assert!(output.ends_with("\n1 task would move.\n"), "{output}");
        assert!(render_text(&[task_move.clone(), task_move], false).ends_with("\n2 tasks to move.\n"));
        assert_eq!(render_text(&[], false), "No tasks need to move.\n");
    }
}
