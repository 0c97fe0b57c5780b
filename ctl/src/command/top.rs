//! `shoal top`: resource usage per task, sorted by CPU. The table refreshes on a terminal and is printed once
//! to a pipe.
//!
//! Rates are computed from the difference between two samples of cumulative counters.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::warn;
use crate::client::Cluster;
use crate::client::usage::{Look, TaskUsage};
use crate::exit::Exit;
use crate::render::format::{ListFormat, ReadsListFormat};
use crate::render::output::{Heard, Item, PrintArgs, print_list, say};
use crate::render::table::{Table, cut, natural};
use crate::session::Session;
use crate::values::show_bytes;

/// Text that `--help` prints after the options.
pub const HELP: &str = "Examples:\n  shoal top                 # all tasks, live, until Ctrl-C\n  shoal top web db          # those of two services\n  shoal top h2              # those on a node\n  shoal top --no-stream --format json | jq -r 'select(.CPUPercent > 80).Name'\n\nA hundred percent of CPU is one core.";

/// Interval between the first two samples.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Refresh interval of the live display.
const PAUSE: Duration = Duration::from_secs(2);
const HEAD: [&str; 8] = [
    "NAME",
    "NODE",
    "CPU %",
    "MEMORY",
    "LIMIT",
    "RECEIVED/S",
    "SENT/S",
    "PROCESSES",
];

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Print one result and exit (the default when the output is piped)
    #[arg(long)]
    no_stream: bool,
    /// Output format: table, json (one object per line), or a template such as '{{.Name}} {{.CPUPercent}}'
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_possible_values = true,
        value_parser = ReadsListFormat
    )]
    format: ListFormat,
    /// Services, nodes or tasks to show (default: all tasks)
    #[arg(value_name = "SERVICE|NODE|TASK")]
    wanted: Vec<String>,
}

/// A task's latest sample and its rates since the previous sample.
#[derive(Debug, PartialEq)]
struct Row {
    now: TaskUsage,
    cpu_percent: f64,
    received_s: f64,
    sent_s: f64,
}

pub(crate) async fn run(session: &Session, args: TopArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let live = !args.no_stream && matches!(args.format, ListFormat::Table) && std::io::stdout().is_terminal();
    let before = cluster.measure(&args.wanted).await?;
    tokio::time::sleep(FIRST_PAUSE).await;
    if live {
        return tokio::select! {
            ended = follow(&mut cluster, &args.wanted, before) => ended,
            // Ctrl-C is the normal way to quit, so print no error.
            _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
        };
    }
    let now = cluster.measure(&args.wanted).await?;
    let print = PrintArgs {
        format: args.format,
        quiet: false,
    };
    print_list(&print, &HEAD, rows(&before, &now).iter().map(item).collect())?;
    warn(&now.missing);
    Ok(Exit::Done)
}

async fn follow(cluster: &mut Cluster, wanted: &[String], mut before: Look) -> anyhow::Result<Exit> {
    let terminal = console::Term::stdout();
    let mut drawn = 0;
    loop {
        let now = cluster.measure(wanted).await?;
        let (height, width) = terminal.size();
        let lines = screen(&before, &now, height.into(), width.into());
        // If clearing fails, the new table is printed below the old one.
        terminal.clear_last_lines(drawn).ok();
        if say(&lines.iter().map(|line| format!("{line}\n")).collect::<String>()) == Heard::Nobody {
            return Ok(Exit::Done);
        }
        drawn = lines.len();
        before = now;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the lines that fit the terminal: the header, the busiest tasks, the number of omitted tasks, and
/// warnings about missing data.
fn screen(before: &Look, now: &Look, height: usize, width: usize) -> Vec<String> {
    let rows = rows(before, now);
    let missing = now.missing.iter().map(|words| format!("warning: {words}"));
    let mut after: Vec<String> = missing.collect();
    // Reserve one line for the header and one for the cursor.
    let room = height.saturating_sub(2 + after.len()).max(1);
    let mut shown = rows.len();
    if shown > room {
        shown = room.saturating_sub(1).max(1);
        after.insert(0, format!("and {} more", rows.len() - shown));
    }
    let table = table(&rows[..shown]);
    let lines = table.lines().map(str::to_owned).chain(after);
    lines
        .map(|line| cut(&line, width.saturating_sub(1).max(20)))
        .collect()
}

/// Computes one row per task, sorted by descending CPU usage. A task without a previous sample has rates of
/// zero.
fn rows(before: &Look, now: &Look) -> Vec<Row> {
    let known: BTreeMap<&str, &TaskUsage> = before.tasks.iter().map(|one| (one.task.as_str(), one)).collect();
    let mut rows: Vec<Row> = now
        .tasks
        .iter()
        .map(|one| row(known.get(one.task.as_str()).copied(), one))
        .collect();
    rows.sort_by(|a, b| {
        let busier = b.cpu_percent.total_cmp(&a.cpu_percent);
        busier.then_with(|| natural(&a.now.name, &b.now.name))
    });
    rows
}

fn row(before: Option<&TaskUsage>, now: &TaskUsage) -> Row {
    let (before, used) = (&before.unwrap_or(now).usage, &now.usage);
    let passed_ns = used.at_ns.saturating_sub(before.at_ns).max(1) as f64;
    // Saturate, so that a counter reset gives a rate of zero.
    let each_ns = |before: u64, now: u64| now.saturating_sub(before) as f64 / passed_ns;
    Row {
        now: now.clone(),
        cpu_percent: each_ns(before.cpu_ns, used.cpu_ns) * 100.0,
        received_s: each_ns(before.received_bytes, used.received_bytes) * 1e9,
        sent_s: each_ns(before.sent_bytes, used.sent_bytes) * 1e9,
    }
}

fn table(rows: &[Row]) -> String {
    let mut table = Table::new(&HEAD);
    for row in rows {
        table.row(cells(row));
    }
    table.render()
}

fn item(row: &Row) -> Item {
    Item {
        id: row.now.task.clone(),
        cells: cells(row),
        data: data(row),
    }
}

fn cells(row: &Row) -> Vec<String> {
    vec![
        row.now.name.clone(),
        row.now.node.clone(),
        format!("{:.1}", row.cpu_percent),
        show_bytes(row.now.usage.memory_bytes),
        show_bytes(row.now.usage.memory_limit_bytes),
        show_bytes(row.received_s as u64),
        show_bytes(row.sent_s as u64),
        row.now.usage.processes.to_string(),
    ]
}

fn data(row: &Row) -> Value {
    let rounded = |number: f64| (number * 100.0).round() / 100.0;
    json!({
        "ID": row.now.task,
        "Name": row.now.name,
        "Node": row.now.node,
        "CPUPercent": rounded(row.cpu_percent),
        "MemoryBytes": row.now.usage.memory_bytes,
        "MemoryLimitBytes": row.now.usage.memory_limit_bytes,
        "ReceivedBytes": row.now.usage.received_bytes,
        "SentBytes": row.now.usage.sent_bytes,
        "ReceivedBytesPerSecond": rounded(row.received_s),
        "SentBytesPerSecond": rounded(row.sent_s),
        "Processes": row.now.usage.processes,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use shoal_proto::usage::Usage;

    use super::{TopArgs, data, rows, screen, table};
    use crate::client::usage::{Look, TaskUsage};
    use crate::render::format::ListFormat;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: TopArgs,
    }

    fn task(number: u64, at_s: u64, cpu_ms: u64) -> TaskUsage {
        TaskUsage {
            task: format!("t{number}"),
            name: format!("web.{number}"),
            node: "h1".to_owned(),
            usage: Usage {
                at_ns: at_s * 1_000_000_000,
                cpu_ns: cpu_ms * 1_000_000,
                memory_bytes: 3 << 20,
                memory_limit_bytes: 1 << 30,
                received_bytes: at_s * 2_048,
                sent_bytes: 0,
                processes: 2,
            },
        }
    }

    fn look(tasks: Vec<TaskUsage>) -> Look {
        Look {
            tasks,
            missing: Vec::new(),
        }
    }

    #[test]
    fn what_was_used_between_two_looks_is_shown_the_busiest_first() {
        let before = look(vec![task(1, 10, 500), task(2, 10, 0)]);
        let now = look(vec![task(1, 12, 600), task(2, 12, 3_000), task(3, 12, 900)]);
        let rows = rows(&before, &now);
        let shown = table(&rows);
        let expected = "NAME    NODE   CPU %   MEMORY   LIMIT   RECEIVED/S   SENT/S   PROCESSES\n\
                        web.2   h1     150.0   3MiB     1GiB    2KiB         0B       2\n\
                        web.1   h1     5.0     3MiB     1GiB    2KiB         0B       2\n\
                        web.3   h1     0.0     3MiB     1GiB    0B           0B       2\n";
        assert_eq!(shown, expected);
        let data = data(&rows[0]);
        assert_eq!(
            (&data["Name"], &data["CPUPercent"]),
            (&"web.2".into(), &150.0.into())
        );
        let line = Line::parse_from(["top", "--format", "{{.Name}} {{.Processes}}", "web"]);
        let ListFormat::Rows(template) = line.args.format else {
            panic!("it is a template");
        };
        assert_eq!(template.render(&data).unwrap(), "web.2 2");
    }

    #[test]
    fn a_small_window_has_the_busiest_tasks_the_number_of_the_others_and_who_is_missing() {
        let mut now = look((1..=20).map(|number| task(number, 12, number)).collect());
        now.missing = vec!["node h3 is out of touch".to_owned()];
        let before = look((1..=20).map(|number| task(number, 10, 0)).collect());
        let lines = screen(&before, &now, 8, 80);
        assert_eq!(lines.len(), 7, "{lines:?}");
        assert!(lines[1].starts_with("web.20 "), "{lines:?}");
        assert_eq!(lines[5..], ["and 16 more", "warning: node h3 is out of touch"]);
        assert!(
            screen(&before, &now, 40, 30)
                .iter()
                .all(|line| line.chars().count() < 30)
        );
    }
}
