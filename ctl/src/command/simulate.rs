//! `shoal simulate`: shows which tasks would move, and which could not be rescheduled, if nodes failed or
//! were drained.

use clap::Args;
use serde_json::{Value, json};

use crate::client::simulate::{Fate, Simulation};
use crate::exit::{Ends, Exit};
use crate::render::output::{Format, FormatArgs, say};
use crate::render::table::Table;
use crate::session::Session;
use crate::values::show_duration;

/// Help text shown after the options.
pub const HELP: &str = "Examples:\n  shoal simulate --kill h3                 # may h3 be lost?\n  shoal simulate --drain h2 --drain h3     # where would everything go?\n  shoal simulate --kill h1 --drain h2 --format json\n\nEnds with 1 where a task would be left without a place.";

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
        let message = "nothing to simulate: name nodes with --kill NODE or --drain NODE";
        return Err(Ends::with(Exit::Usage, message));
    }
    let found = session.cluster().await?.simulate(&args.kill, &args.drain).await?;
    Ok(tell(&found, args.output.format))
}

/// Prints a simulation. Returns exit code 1 if any task could not be rescheduled.
pub(super) fn tell(found: &Simulation, format: Format) -> Exit {
    match format {
        Format::Json => say(&format!("{}\n", data(found))),
        Format::Table => say(&text(found)),
    };
    super::warn(&found.warnings);
    if found.losses == 0 {
        Exit::Done
    } else {
        Exit::Refused
    }
}

fn text(found: &Simulation) -> String {
    table(&found.tasks) + &verdict(found)
}

/// Renders each task's destination, or its reason for not moving, followed by a blank line. Returns an empty
/// string if there are no tasks.
pub(super) fn table(fates: &[Fate]) -> String {
    let tells_why = fates.iter().any(|fate| !fate.reason.is_empty());
    let columns = if tells_why { 4 } else { 3 };
    let mut table = Table::new(&["TASK", "FROM", "TO", "WHY"][..columns]);
    for fate in fates {
        let cells = [&fate.name, &fate.from, &place(fate), &fate.reason];
        table.row(cells[..columns].iter().map(|cell| (*cell).clone()).collect());
    }
    if fates.is_empty() {
        String::new()
    } else {
        format!("{}\n", table.render())
    }
}

fn place(fate: &Fate) -> String {
    match fate.end.as_str() {
        "moves" => fate.to.clone(),
        end => format!("({end})"),
    }
}

fn verdict(found: &Simulation) -> String {
    let moves = found.tasks.iter().filter(|fate| fate.end == "moves").count();
    let plural = |number: u64| if number == 1 { "task" } else { "tasks" };
    let moved = format!("{moves} {} would move", plural(moves as u64));
    let time = match found.lasted_ms {
        0 => String::new(),
        ms => format!(", within {} beside pulls and starts", show_duration(ms)),
    };
    let rest = match found.losses {
        0 => "; every one has a place".to_owned(),
        lost => format!("; {lost} {} would be WITHOUT A PLACE", plural(lost)),
    };
    if found.tasks.is_empty() {
        return "No task would be touched.\n".to_owned();
    }
    format!("{moved}{time}{rest}.\n")
}

/// Converts the task outcomes to JSON.
pub(super) fn fates(fates: &[Fate]) -> Vec<Value> {
    let fate = |fate: &Fate| {
        json!({
            "Name": fate.name, "TaskID": fate.task, "Node": fate.from, "End": fate.end, "To": fate.to,
            "Reason": fate.reason,
        })
    };
    fates.iter().map(fate).collect()
}

fn data(found: &Simulation) -> Value {
    json!({
        "Type": "simulation",
        "Tasks": fates(&found.tasks),
        "Losses": found.losses,
        "LastedMs": found.lasted_ms,
        "Warnings": found.warnings,
        "Index": found.index,
    })
}

#[cfg(test)]
mod tests {
    use super::{data, text};
    use crate::client::simulate::{Fate, Simulation};

    fn fate(name: &str, end: &str, to: &str, reason: &str) -> Fate {
        Fate {
            name: name.to_owned(),
            from: "h1".to_owned(),
            end: end.to_owned(),
            to: to.to_owned(),
            reason: reason.to_owned(),
            ..Fate::default()
        }
    }

    #[test]
    fn moves_and_losses_are_told_apart() {
        let mut found = Simulation {
            tasks: vec![
                fate("web.1", "moves", "h2", ""),
                fate("web.2", "waits", "", "no suitable node"),
            ],
            losses: 1,
            lasted_ms: 2_000,
            ..Simulation::default()
        };
        let expected = "TASK    FROM   TO        WHY\n\
                        web.1   h1     h2\n\
                        web.2   h1     (waits)   no suitable node\n\n\
                        1 task would move, within 2s beside pulls and starts; 1 task would be WITHOUT A PLACE.\n";
        assert_eq!(text(&found), expected);
        assert_eq!(data(&found)["Tasks"][1]["End"], "waits");
        found.tasks.pop();
        (found.losses, found.lasted_ms) = (0, 0);
        assert!(
            text(&found).ends_with("1 task would move; every one has a place.\n"),
            "{}",
            text(&found)
        );
        assert_eq!(text(&Simulation::default()), "No task would be touched.\n");
    }
}
