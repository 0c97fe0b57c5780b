//! `shoal simulate`: shows which tasks would move, and which could not be rescheduled, if nodes failed or
//! were drained.

use clap::Args;
use serde_json::{Value, json};
use shoal_client::api::simulate::{Simulation, TaskOutcome};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_client::view::simulation::{destination, summary};
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_terminal::render::table;

/// Help text shown after the options.
pub const HELP: &str = "Examples:\n  shoal simulate --kill h3                 # can the cluster tolerate losing h3?\n  shoal \
     simulate --drain h2 --drain h3     # where would the tasks move?\n  shoal simulate --kill h1 --drain \
     h2 --format json\n\
     \n\
     Exits with code 1 if a task could not be rescheduled.";

/// Arguments of `simulate`.
#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// Simulate the sudden failure of this node (repeatable)
    #[arg(long, value_name = "NODE")]
    kill: Vec<String>,
    /// Simulate draining this node (repeatable)
    #[arg(long, value_name = "NODE")]
    drain: Vec<String>,
    #[command(flatten)]
    output: FormatArgs,
}

pub(crate) async fn run(session: &Session, args: SimulateArgs) -> anyhow::Result<Exit> {
    if args.kill.is_empty() && args.drain.is_empty() {
        let message = "nothing to simulate: specify --kill NODE or --drain NODE";
        return Err(usage_error(message));
    }
    let simulation = session.cluster().await?.simulate(&args.kill, &args.drain).await?;
    Ok(print_simulation(&simulation, args.output.format))
}

/// Prints a simulation. Returns exit code 1 if any task could not be rescheduled.
pub(super) fn print_simulation(simulation: &Simulation, format: Format) -> Exit {
    match format {
        Format::Json => print_line(to_json(simulation)),
        Format::Table => write_stdout(&render_text(simulation)),
    };
    super::warn(&simulation.warnings);
    if simulation.unschedulable == 0 {
        Exit::Success
    } else {
        Exit::Failure
    }
}

fn render_text(simulation: &Simulation) -> String {
    table(&simulation.tasks) + &summary(simulation)
}

/// Renders each task's destination, or its reason for not moving, followed by a blank line. Returns an empty
/// string if there are no tasks.
pub(super) fn table(outcomes: &[TaskOutcome]) -> String {
    if outcomes.is_empty() {
        return String::new();
    }
    let has_reasons = outcomes.iter().any(|outcome| !outcome.reason.is_empty());
    let columns = if has_reasons { 4 } else { 3 };
    let rows = outcomes.iter().map(|task| {
        let to = destination(task);
        [task.name.clone(), task.from.clone(), to, task.reason.clone()][..columns].to_vec()
    });
    table::render(&["TASK", "FROM", "TO", "REASON"][..columns], rows) + "\n"
}

/// Converts the task outcomes to JSON.
pub(super) fn outcomes_json(outcomes: &[TaskOutcome]) -> Vec<Value> {
    let outcome = |outcome: &TaskOutcome| {
        json!({
            "Name": outcome.name, "TaskID": outcome.task, "Node": outcome.from, "Result": outcome.result, "To": outcome.to,
            "Reason": outcome.reason,
        })
    };
    outcomes.iter().map(outcome).collect()
}

fn to_json(simulation: &Simulation) -> Value {
    json!({
        "Type": "simulation",
        "Tasks": outcomes_json(&simulation.tasks),
        "Unschedulable": simulation.unschedulable,
        "DurationMs": simulation.duration_ms,
        "Warnings": simulation.warnings,
        "Index": simulation.index,
    })
}

#[cfg(test)]
mod tests {
    use shoal_client::api::simulate::{Simulation, TaskOutcome};

    use super::{render_text, to_json};

    fn outcome(name: &str, result: &str, to: &str, reason: &str) -> TaskOutcome {
        TaskOutcome {
            name: name.to_owned(),
            from: "h1".to_owned(),
            result: result.to_owned(),
            to: to.to_owned(),
            reason: reason.to_owned(),
            ..TaskOutcome::default()
        }
    }

    #[test]
    fn reports_moved_and_unschedulable_tasks() {
        let mut simulation = Simulation {
            tasks: vec![
                outcome("web.1", "moves", "h2", ""),
                outcome("web.2", "pending", "", "no suitable node"),
            ],
            unschedulable: 1,
            duration_ms: 2_000,
            ..Simulation::default()
        };
        let expected = "TASK    FROM   TO          REASON\n\
             web.1   h1     h2\n\
             web.2   h1     (pending)   no suitable node\n\
             \n\
             1 task would move within 2s, excluding image pulls and container starts; 1 task would be \
             UNSCHEDULABLE.\n";
        assert_eq!(render_text(&simulation), expected);
        let task = &to_json(&simulation)["Tasks"][1];
        assert_eq!(task["Result"], "pending");
        simulation.tasks.pop();
        (simulation.unschedulable, simulation.duration_ms) = (0, 0);
        assert!(
            render_text(&simulation).ends_with("1 task would move; all tasks can be scheduled.\n"),
            "{}",
            render_text(&simulation)
        );
        assert_eq!(
            render_text(&Simulation::default()),
            "No tasks would be affected.\n"
        );
    }
}
