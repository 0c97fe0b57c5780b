//! `shoal top`: resource usage per task, sorted by CPU. The table refreshes on a terminal and is printed once
//! to a pipe.
//!
//! Rates are computed from the difference between two samples of cumulative counters.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use shoal_client::api::ClusterClient;
use shoal_client::api::usage::{TaskUsage, UsageSnapshot};
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_terminal::render::fit;
use shoal_terminal::render::format::{ListFormat, ListFormatParser};
use shoal_terminal::render::output::{PipeState, PrintArgs, print_line, print_list};
use shoal_text::values::format_bytes;
use shoal_text::words::{natural_cmp, truncate};

use super::warn;

/// Text that `--help` prints after the options.
pub const HELP: &str = "Examples:\n  shoal top                 # all tasks, live, until Ctrl-C\n  shoal top web db          # \
     tasks of two services\n  shoal top h2              # tasks on a node\n  shoal top --no-stream \
     --format json | jq -r 'select(.CPUPercent > 80).Name'\n\
     \n\
     100% CPU is one core. THROTTLED % is the share of a task's busy time in which it reached its CPU limit. \
     OOM KILLS counts its processes that the kernel has killed for lack of memory.";

/// Interval between the first two samples.
const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Refresh interval of the live display.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const HEADERS: [&str; 10] = [
    "NAME",
    "NODE",
    "CPU %",
    "THROTTLED %",
    "MEMORY",
    "LIMIT",
    "OOM KILLS",
    "RECEIVED/S",
    "SENT/S",
    "PROCESSES",
];
const OPTIONAL: [&str; 7] = [
    "PROCESSES",
    "LIMIT",
    "SENT/S",
    "RECEIVED/S",
    "OOM KILLS",
    "THROTTLED %",
    "NODE",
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
        value_parser = ListFormatParser
    )]
    format: ListFormat,
    /// Services, nodes or tasks to show (default: all tasks)
    #[arg(value_name = "SERVICE|NODE|TASK")]
    pub(crate) wanted: Vec<String>,
}

/// A task's latest sample and its rates since the previous sample.
#[derive(Debug, PartialEq)]
struct UsageRow {
    latest: TaskUsage,
    cpu_percent: f64,
    /// `None` if the node does not report throttling.
    throttled_percent: Option<f64>,
    received_bytes_per_s: f64,
    sent_bytes_per_s: f64,
}

pub(crate) async fn run(session: &Session, args: TopArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let live = !args.no_stream && matches!(args.format, ListFormat::Table) && std::io::stdout().is_terminal();
    let before = cluster.measure(&args.wanted).await?;
    tokio::time::sleep(FIRST_SAMPLE_INTERVAL).await;
    if live {
        return tokio::select! {
            result = run_live(&mut cluster, &args.wanted, before) => result,
            // Ctrl-C is the normal way to quit, so print no error.
            _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
        };
    }
    let now = cluster.measure(&args.wanted).await?;
    let print = PrintArgs {
        format: args.format,
        quiet: false,
    };
    print_list(
        &print,
        &HEADERS,
        rows(&before, &now).iter().map(list_item).collect(),
    )?;
    warn(&now.missing);
    Ok(Exit::Success)
}

async fn run_live(
    cluster: &mut ClusterClient,
    targets: &[String],
    mut before: UsageSnapshot,
) -> anyhow::Result<Exit> {
    let terminal = console::Term::stdout();
    let mut lines_drawn = 0;
    loop {
        let now = cluster.measure(targets).await?;
        let (height, width) = terminal.size();
        let lines = screen_lines(&before, &now, height.into(), width.into());
        // If clearing fails, the new table is printed below the old one.
        terminal.clear_last_lines(lines_drawn).ok();
        if print_line(lines.join("\n")) == PipeState::Closed {
            return Ok(Exit::Success);
        }
        lines_drawn = lines.len();
        before = now;
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Returns the lines that fit the terminal: the header, the busiest tasks, the number of omitted tasks, and
/// warnings about missing data.
fn screen_lines(before: &UsageSnapshot, now: &UsageSnapshot, height: usize, width: usize) -> Vec<String> {
    let mut rows = rows(before, now);
    let missing = now.missing.iter().map(|message| format!("warning: {message}"));
    let mut footer: Vec<String> = missing.collect();
    // Reserve one line for the header and one for the cursor.
    let mut max_rows = height.saturating_sub(2 + footer.len()).max(1);
    if rows.len() > max_rows {
        max_rows = max_rows.saturating_sub(1).max(1);
        footer.insert(0, format!("and {} more", rows.len() - max_rows));
        rows.truncate(max_rows);
    }
    let width = width.saturating_sub(1).max(20);
    let table = table(&rows, width);
    // On a very narrow terminal, a row takes several lines.
    let lines = table.lines().take(1 + max_rows).map(str::to_owned).chain(footer);
    lines.map(|line| truncate(&line, width)).collect()
}

/// Computes one row per task, sorted by descending CPU usage. A task without a previous sample has rates of
/// zero.
fn rows(before: &UsageSnapshot, now: &UsageSnapshot) -> Vec<UsageRow> {
    let previous_by_task: BTreeMap<&str, &TaskUsage> = before
        .tasks
        .iter()
        .map(|sample| (sample.task.as_str(), sample))
        .collect();
    let to_row = |sample: &TaskUsage| usage_row(previous_by_task.get(sample.task.as_str()).copied(), sample);
    let mut rows: Vec<UsageRow> = now.tasks.iter().map(to_row).collect();
    rows.sort_by(|a, b| {
        let busier = b.cpu_percent.total_cmp(&a.cpu_percent);
        busier.then_with(|| natural_cmp(&a.latest.name, &b.latest.name))
    });
    rows
}

fn usage_row(before: Option<&TaskUsage>, now: &TaskUsage) -> UsageRow {
    let before = &before.unwrap_or(now).usage;
    let current = &now.usage;
    let elapsed_ns = current.at_ns.saturating_sub(before.at_ns).max(1) as f64;
    // Saturate, so that a counter reset gives a rate of zero.
    let rate_per_ns = |before: u64, now: u64| now.saturating_sub(before) as f64 / elapsed_ns;
    UsageRow {
        latest: now.clone(),
        cpu_percent: rate_per_ns(before.cpu_ns, current.cpu_ns) * 100.0,
        throttled_percent: current
            .throttling
            .zip(before.throttling)
            .map(|(now, before)| now.percent_since(before)),
        received_bytes_per_s: rate_per_ns(before.received_bytes, current.received_bytes) * 1e9,
        sent_bytes_per_s: rate_per_ns(before.sent_bytes, current.sent_bytes) * 1e9,
    }
}

fn table(rows: &[UsageRow], width: usize) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(cells).collect();
    fit::render(&HEADERS, &rows, &OPTIONAL, width).text
}

fn list_item(row: &UsageRow) -> ListItem {
    ListItem {
        id: row.latest.task.clone(),
        cells: cells(row),
        data: to_json(row),
    }
}

fn cells(row: &UsageRow) -> Vec<String> {
    let known = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    vec![
        row.latest.name.clone(),
        row.latest.node.clone(),
        format!("{:.1}", row.cpu_percent),
        known(row.throttled_percent.map(|percent| format!("{percent:.0}"))),
        format_bytes(row.latest.usage.memory_bytes),
        format_bytes(row.latest.usage.memory_limit_bytes),
        known(row.latest.usage.oom_kills.map(|kills| kills.to_string())),
        format_bytes(row.received_bytes_per_s as u64),
        format_bytes(row.sent_bytes_per_s as u64),
        row.latest.usage.processes.to_string(),
    ]
}

fn to_json(row: &UsageRow) -> Value {
    let round = |number: f64| (number * 100.0).round() / 100.0;
    json!({
        "ID": row.latest.task,
        "Name": row.latest.name,
        "Node": row.latest.node,
        "CPUPercent": round(row.cpu_percent),
        "ThrottledPercent": row.throttled_percent.map(round),
        "MemoryBytes": row.latest.usage.memory_bytes,
        "MemoryLimitBytes": row.latest.usage.memory_limit_bytes,
        "OOMKills": row.latest.usage.oom_kills,
        "ReceivedBytes": row.latest.usage.received_bytes,
        "SentBytes": row.latest.usage.sent_bytes,
        "ReceivedBytesPerSecond": round(row.received_bytes_per_s),
        "SentBytesPerSecond": round(row.sent_bytes_per_s),
        "Processes": row.latest.usage.processes,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use shoal_client::api::usage::{TaskUsage, UsageSnapshot};
    use shoal_proto::usage::{CpuThrottling, Usage};
    use shoal_terminal::render::format::ListFormat;

    use super::{TopArgs, rows, screen_lines, table, to_json};

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: TopArgs,
    }

    /// Returns a sample of `web.NUMBER` at second `at_s`, with `cpu_ms` of CPU time used so far. The task
    /// receives 2 KiB per second. Only the node of `web.2` reports throttling and OOM kills.
    fn task(number: u64, at_s: u64, cpu_ms: u64) -> TaskUsage {
        TaskUsage {
            task: format!("t{number}"),
            name: format!("web.{number}"),
            node: "h1".to_owned(),
            limit_nano_cpus: 0,
            usage: Usage {
                at_ns: at_s * 1_000_000_000,
                cpu_ns: cpu_ms * 1_000_000,
                memory_bytes: 3 << 20,
                memory_limit_bytes: 1 << 30,
                received_bytes: at_s * 2_048,
                sent_bytes: 0,
                processes: 2,
                throttling: (number == 2).then_some(CpuThrottling {
                    periods: at_s * 10,
                    throttled_periods: cpu_ms / 200,
                }),
                oom_kills: (number == 2).then_some(1),
            },
        }
    }

    fn sample(tasks: Vec<TaskUsage>) -> UsageSnapshot {
        UsageSnapshot {
            tasks,
            ..UsageSnapshot::default()
        }
    }

    #[test]
    fn shows_rates_sorted_by_cpu() {
        // In 2 s, `web.1` uses 100 ms of CPU (5%) and `web.2` 3,000 ms (150%). `web.3` has no earlier sample.
        let before = sample(vec![task(1, 10, 500), task(2, 10, 0)]);
        let now = sample(vec![task(1, 12, 600), task(2, 12, 3_000), task(3, 12, 900)]);
        let rows = rows(&before, &now);
        let shown = table(&rows, 120);
        let expected = "NAME    NODE   CPU %   THROTTLED %   MEMORY   LIMIT   OOM KILLS   RECEIVED/S   SENT/S   PROCESSES\n\
                        web.2   h1     150.0   75            3MiB     1GiB    1           2KiB         0B       2\n\
                        web.1   h1     5.0     -             3MiB     1GiB    -           2KiB         0B       2\n\
                        web.3   h1     0.0     -             3MiB     1GiB    -           0B           0B       2\n";
        assert_eq!(shown, expected);
        let data = to_json(&rows[0]);
        assert_eq!(
            (&data["Name"], &data["CPUPercent"]),
            (&"web.2".into(), &150.0.into())
        );
        assert_eq!(data["ThrottledPercent"], 75.0);
        assert_eq!(data["OOMKills"], 1);
        assert!(to_json(&rows[1])["OOMKills"].is_null());
        let line = TestCli::parse_from(["top", "--format", "{{.Name}} {{.Processes}}", "web"]);
        let ListFormat::Rows(template) = line.args.format else {
            panic!("expected a template format");
        };
        assert_eq!(template.render(&data).unwrap(), "web.2 2");
    }

    #[test]
    fn truncates_the_table_to_fit_the_terminal() {
        let mut now = sample((1..=20).map(|number| task(number, 12, number)).collect());
        now.missing = vec!["node h3 did not respond".to_owned()];
        let before = sample((1..=20).map(|number| task(number, 10, 0)).collect());
        // The 8 rows hold the header, 4 of the 20 tasks, the count of the others, the warning and the cursor.
        let lines = screen_lines(&before, &now, 8, 80);
        assert_eq!(lines.len(), 7, "{lines:?}");
        assert!(lines[1].starts_with("web.20 "), "{lines:?}");
        assert_eq!(lines[5..], ["and 16 more", "warning: node h3 did not respond"]);
        let narrow = screen_lines(&before, &now, 40, 30);
        assert_eq!(narrow[0], "NAME    NODE  CPU %  MEMORY");
        assert!(narrow.iter().all(|line| line.chars().count() < 30));
    }
}
