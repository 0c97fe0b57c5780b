//! `shoal service logs` and `shoal stack logs`: print the logs of tasks, each line prefixed with its task's
//! name.

mod last_matches;
mod output;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use anstyle::AnsiColor;
use anyhow::Context as _;
use clap::Args;
use shoal_client::api::log_cursor::LogCursor;
use shoal_client::api::{ClusterClient, LogGap, LogLine, LogOptions, TaskRow};
use shoal_client::clock;
use shoal_client::exit::{self, Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::object::service::SlotKey;
use shoal_text::time::TimeArg;

use self::last_matches::LastMatches;
use self::output::LineOutput;
use super::name::StackServices;
use super::task_id;
use crate::command::log_filter::LogFilter;
use crate::command::warn;

/// Grace period after `--until` for lines that are still in transit.
const UNTIL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Colours for the task name prefixes. They appear only on a terminal.
const COLOURS: [AnsiColor; 6] = [
    AnsiColor::Cyan,
    AnsiColor::Yellow,
    AnsiColor::Green,
    AnsiColor::Magenta,
    AnsiColor::Blue,
    AnsiColor::Red,
];

/// Flags that select and format log lines.
#[derive(Debug, Args)]
pub struct LogFlags {
    /// Follow log output; the lines of different tasks may then be out of time order. For a replica, such as web.2,
    /// follow its newest task until that ends
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's log, or all; with --grep and without --follow, the
    /// number of matching lines
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    #[command(flatten)]
    filter: LogFilter,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Print the lines without task names
    #[arg(long)]
    raw: bool,
}

/// Arguments of `service logs`.
#[derive(Debug, Args)]
pub struct ServiceLogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Service or task, such as web, web.2 or an ID
    pub(crate) service: String,
}

/// Arguments of `stack logs`.
#[derive(Debug, Args)]
pub struct StackLogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Stack name
    stack: String,
    /// Only these services or tasks of the stack, such as web, shop_web or web.2
    services: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: ServiceLogsArgs) -> anyhow::Result<Exit> {
    let cluster = session.cluster().await?;
    print_logs(cluster, vec![args.service], args.flags).await
}

/// Prints the logs of all or some services of a stack.
///
/// Fails if the stack or a service does not exist, or if no manager responds.
pub(crate) async fn stack(session: &Session, args: StackLogsArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let selected = stack_services(&mut cluster, &args.stack, &args.services).await?;
    print_logs(cluster, selected, args.flags).await
}

/// Resolves `requested` to the full names of a stack's services or tasks, and keeps the ids of its tasks. An empty list
/// selects all services.
pub(crate) async fn stack_services(
    cluster: &mut ClusterClient,
    stack: &str,
    requested: &[String],
) -> anyhow::Result<Vec<String>> {
    let stack = cluster.stack(stack).await?.name;
    let services = StackServices::read(cluster, &stack).await?;
    if requested.is_empty() {
        return Ok(services.names);
    }
    let mut selected = Vec::new();
    for reference in requested {
        match services.expand(reference) {
            Ok(name) => selected.push(name),
            Err(_) if task_id::is_in_stack(cluster, &stack, reference).await? => {
                selected.push(reference.clone())
            }
            Err(error) => return Err(task_id::with_hint(error, reference)),
        }
    }
    Ok(selected)
}

pub(crate) async fn print_logs(
    mut cluster: ClusterClient,
    requested: Vec<String>,
    flags: LogFlags,
) -> anyhow::Result<Exit> {
    if requested.is_empty() {
        return Ok(Exit::Success);
    }
    let now_ms = clock::now().as_ms();
    let mut options = log_options(&flags, now_ms).map_err(usage_error)?;
    let until_ns = flags.filter.until.map(|until| until.to_unix_ns(now_ms));
    let reading = async {
        let mut printer = LogPrinter::new(&flags, until_ns);
        printer.take_tail(&mut options);
        while let Some(resume) = printer.print(&mut cluster, &requested, options).await? {
            options = resume;
        }
        anyhow::Ok(Exit::Success)
    };
    // Only a followed log needs a timer to end at `--until`.
    let stop_at_ns = if flags.follow { until_ns } else { None };
    tokio::select! {
        result = reading => result.map_err(|error| task_id::explain_not_found(error, &requested)),
        () = sleep_until(stop_at_ns, now_ms) => Ok(Exit::Success),
        // Ctrl-C is the normal way to stop following and leaves no operation running, so no message is
        // printed.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

/// Sleeps until `until_ns` plus a grace period for lines in transit, or forever if it is `None`.
async fn sleep_until(until_ns: Option<u64>, now_ms: u64) {
    match until_ns {
        Some(until_ns) => {
            let remaining_ms = (until_ns / 1_000_000).saturating_sub(now_ms);
            tokio::time::sleep(Duration::from_millis(remaining_ms) + UNTIL_GRACE_PERIOD).await;
        }
        None => std::future::pending().await,
    }
}

fn log_options(flags: &LogFlags, now_ms: u64) -> anyhow::Result<LogOptions> {
    let tail = match flags.tail.as_str() {
        "all" => None,
        number => Some(
            number
                .parse()
                .with_context(|| format!("invalid --tail {number}: expected a number or all"))?,
        ),
    };
    // Zero means no bound.
    let to_ns = |time: Option<TimeArg>| time.map_or(0, |time| time.to_unix_ns(now_ms));
    Ok(LogOptions {
        follow: flags.follow,
        tail,
        since_ns: to_ns(flags.filter.since),
        until_ns: to_ns(flags.filter.until),
    })
}

/// Prints log lines, each prefixed with its task's name. A long line may arrive split into several parts.
struct LogPrinter<'a> {
    flags: &'a LogFlags,
    until_ns: Option<u64>,
    /// Prefixes by task ID: `web.1@h2`, or `exporter.h2` for a global service.
    names: BTreeMap<String, String>,
    /// Whether each incomplete split line passed the filter, by task ID and `stderr` flag.
    split_line_matches: BTreeMap<(String, bool), bool>,
    /// The task with an unterminated line on each output stream, by `stderr` flag.
    unterminated: BTreeMap<bool, String>,
    cursor: LogCursor,
    /// The lines that wait for the end of the log, if `--tail` counts matches.
    last_matches: Option<LastMatches>,
    colours_names: bool,
}

impl<'a> LogPrinter<'a> {
    fn new(flags: &'a LogFlags, until_ns: Option<u64>) -> Self {
        Self {
            flags,
            until_ns,
            names: BTreeMap::new(),
            split_line_matches: BTreeMap::new(),
            unterminated: BTreeMap::new(),
            cursor: LogCursor::default(),
            last_matches: None,
            colours_names: io::stdout().is_terminal() && io::stderr().is_terminal(),
        }
    }

    /// Moves `--tail` from the request to the printer if it counts matches. A followed log has no end to count from.
    fn take_tail(&mut self, options: &mut LogOptions) {
        if !self.flags.follow && !self.flags.filter.grep.is_empty() {
            self.last_matches = options.tail.take_if(|tail| *tail > 0).map(LastMatches::new);
        }
    }

    /// Prints the log stream. If the connection is lost while following, returns the options with which to
    /// resume. Without `--follow`, fails if a log was read only in part, or if no line was received and a node is
    /// unreachable or no task's log is readable.
    async fn print(
        &mut self,
        cluster: &mut ClusterClient,
        requested: &[String],
        options: LogOptions,
    ) -> anyhow::Result<Option<LogOptions>> {
        let (mut has_partial_log, mut final_warnings) = (false, Vec::new());
        let (mut has_lines, mut has_unreachable_node, mut unreadable) = (false, false, 0);
        let mut lines = std::pin::pin!(cluster.logs(requested, options).await?);
        let mut output = LineOutput::new();
        while let Some(line) = output.next(&mut lines).await? {
            let line = match line {
                // Part of the log is unavailable, for example from a removed container or an unreachable
                // node.
                Err(error) if error.is::<LogGap>() => {
                    let gap: LogGap = error.downcast()?;
                    has_unreachable_node |= gap.is_unreachable;
                    has_partial_log |= gap.is_partial;
                    unreadable += usize::from(!gap.is_of_removed_tasks);
                    // These notices arrive first, and the lines would push them off the screen.
                    match gap.is_of_removed_tasks && !options.follow {
                        true => final_warnings.push(gap.message),
                        false => warn(&[gap.message]),
                    }
                    continue;
                }
                Err(error) if options.follow && exit::from_error(&error) == Exit::NoManager => {
                    // `--tail` does not apply again.
                    let resume = |since_ns| LogOptions {
                        since_ns,
                        tail: None,
                        ..options
                    };
                    return Ok(Some(self.cursor.rewind().map_or(options, resume)));
                }
                line => line?,
            };
            has_lines = true;
            if !self.cursor.advance(&line) || !self.passes_filter(&line) {
                continue;
            }
            if !self.flags.raw {
                self.learn_name(cluster, requested, &line).await;
            }
            if let Some((stderr, text)) = self.format_or_hold(line) {
                output.push(stderr, text);
            }
        }
        for (stderr, text) in self.format_held() {
            output.push(stderr, text);
        }
        output.flush()?;
        warn(&final_warnings);
        if has_partial_log && !options.follow {
            anyhow::bail!("the logs are incomplete, for the reasons above");
        }
        if has_unreachable_node && !has_lines && !options.follow {
            anyhow::bail!("no logs were read because a node does not respond; check `shoal node ls`");
        }
        // A log that is readable but empty is no failure, even if those of older tasks are gone.
        if unreadable > 0
            && !has_lines
            && !options.follow
            && unreadable >= count_logs(cluster, requested, options).await
        {
            anyhow::bail!("no logs were read, for the reasons above");
        }
        Ok(None)
    }

    /// Fetches the name of the line's task, unless that is known.
    async fn learn_name(&mut self, cluster: &mut ClusterClient, requested: &[String], line: &LogLine) {
        if line.label.is_none() && !self.names.contains_key(&line.task) {
            self.names
                .extend(fetch_task_names(cluster, requested, &line.task).await);
            // If the name is unknown, use the ID, so that the lookup is not repeated for every line.
            let task = line.task.clone();
            self.names.entry(task.clone()).or_insert(task);
        }
    }

    fn name<'n>(&'n self, line: &'n LogLine) -> &'n str {
        let name = line.label.as_ref().or_else(|| self.names.get(&line.task));
        name.unwrap_or(&line.task)
    }

    /// Returns whether a line passes the filter. The first part of a split line decides for all its parts.
    fn passes_filter(&mut self, line: &LogLine) -> bool {
        let key = (line.task.clone(), line.stderr);
        let matches = self.split_line_matches.remove(&key);
        let matches = matches.unwrap_or_else(|| self.flags.filter.matches(line, self.until_ns));
        if line.is_partial {
            self.split_line_matches.insert(key, matches);
        }
        matches
    }

    /// Returns a line's `stderr` flag and text, or holds the line if `--tail` counts matches.
    fn format_or_hold(&mut self, line: LogLine) -> Option<(bool, Vec<u8>)> {
        if let Some(last_matches) = &mut self.last_matches {
            last_matches.push(line);
            return None;
        }
        Some((line.stderr, self.format_line(&line)))
    }

    /// Returns the `stderr` flag and text of each held line, at the end of the log.
    fn format_held(&mut self) -> Vec<(bool, Vec<u8>)> {
        let lines = self
            .last_matches
            .take()
            .into_iter()
            .flat_map(LastMatches::into_lines);
        lines.map(|line| (line.stderr, self.format_line(&line))).collect()
    }

    /// Formats a line, or the next part of a split line.
    fn format_line(&mut self, line: &LogLine) -> Vec<u8> {
        let unterminated = self.unterminated.remove(&line.stderr);
        let mut formatted = Vec::new();
        if unterminated.as_ref() != Some(&line.task) {
            // Another task's split line is still open on this stream, so end it first.
            if unterminated.is_some() {
                formatted.push(b'\n');
            }
            formatted.extend(self.prefix(line).into_bytes());
        }
        formatted.extend(&line.line);
        if line.is_partial {
            self.unterminated.insert(line.stderr, line.task.clone());
        } else {
            formatted.push(b'\n');
        }
        formatted
    }

    /// Formats the prefix of a line: the task name and the optional timestamp.
    fn prefix(&self, line: &LogLine) -> String {
        let stamp = jiff::Timestamp::from_nanosecond(i128::from(line.time_ns)).ok();
        let stamp = stamp.filter(|_| self.flags.timestamps);
        let stamp = stamp.map(|stamp| format!("{stamp:.9} ")).unwrap_or_default();
        if self.flags.raw {
            return stamp;
        }
        let name = self.name(line);
        if !self.colours_names {
            return format!("{name} | {stamp}");
        }
        // Derive the colour from the task ID, so that it is the same in every run.
        let hash = line.task.bytes().map(usize::from).sum::<usize>();
        let style = COLOURS[hash % COLOURS.len()].on_default();
        format!("{style}{name}{style:#} | {stamp}")
    }
}

/// Returns how many tasks of the requested services and slots have or had a container. A single task and a failed
/// lookup count as zero.
async fn count_logs(cluster: &mut ClusterClient, requested: &[String], options: LogOptions) -> usize {
    let mut count = 0;
    for name in requested {
        let slot = name.split_once('.').filter(|_| options.includes_earlier_tasks());
        let service = slot.map_or(name.as_str(), |(service, _)| service);
        let rows = cluster
            .tasks(vec![format!("service={service}")])
            .await
            .unwrap_or_default();
        let selected = rows.iter().filter(|row| slot.is_none() || row.name() == *name);
        count += selected.filter(|row| row.task.status.container.is_some()).count();
    }
    count
}

/// Fetches the prefixes for all tasks of `services`, or for `task` alone if that fails. Returns an empty map
/// on error, and the caller then prints task IDs.
async fn fetch_task_names(
    cluster: &mut ClusterClient,
    services: &[String],
    task: &str,
) -> BTreeMap<String, String> {
    let filters = services.iter().map(|service| format!("service={service}"));
    let tasks = match cluster.tasks(filters.collect()).await {
        Ok(tasks) => Ok(tasks),
        Err(_no_service) => cluster.tasks(vec![format!("id={task}")]).await,
    };
    let name = |row: TaskRow| {
        let name = match row.task.plan.slot {
            SlotKey::Number(_) => format!("{}@{}", row.name(), row.node),
            SlotKey::Node(_) => row.name(),
        };
        (row.task.id.to_string(), name)
    };
    tasks.unwrap_or_default().into_iter().map(name).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use shoal_client::api::LogLine;

    use super::{LogFlags, LogPrinter, log_options};

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        flags: LogFlags,
    }

    /// Returns the output for these flags and lines. Each line is its task, its text, and whether it
    /// continues in the next part.
    fn printed(args: &str, lines: &[(&str, &str, bool)]) -> String {
        let flags = TestCli::parse_from(format!("logs {args}").split_whitespace()).flags;
        let mut printer = LogPrinter::new(&flags, None);
        printer.colours_names = true;
        printer.take_tail(&mut log_options(&flags, 0).unwrap());
        let mut all = Vec::new();
        for (task, text, is_partial) in lines {
            let line = LogLine {
                task: (*task).to_owned(),
                label: None,
                stderr: false,
                time_ns: 1_000_000_000,
                line: text.as_bytes().to_vec(),
                is_partial: *is_partial,
            };
            if printer.passes_filter(&line) {
                all.extend(printer.format_or_hold(line));
            }
        }
        all.extend(printer.format_held());
        String::from_utf8(all.into_iter().flat_map(|(_, text)| text).collect()).expect("text")
    }

    #[test]
    fn joins_the_parts_of_a_split_line() {
        let parts = [("a", "long ", true), ("a", "line", false), ("a", "next", false)];
        assert_eq!(printed("--raw", &parts), "long line\nnext\n");
        assert_eq!(
            printed("--raw -t", &parts[..2]),
            "1970-01-01T00:00:01.000000000Z long line\n"
        );
        let output = printed("", &parts[..2]);
        assert!(
            output.ends_with(" | long line\n") && output.matches('|').count() == 1,
            "{output}"
        );
    }

    #[test]
    fn breaks_a_split_line_when_another_task_interleaves() {
        let parts = [("a", "long ", true), ("b", "other", false), ("a", "line", false)];
        assert_eq!(printed("--raw", &parts), "long \nother\nline\n");
    }

    #[test]
    fn filters_a_split_line_by_its_first_part() {
        let parts = [("a", "long ", true), ("a", "line", false)];
        assert_eq!(printed("--raw --grep long", &parts), "long line\n");
        assert_eq!(printed("--raw --grep line", &parts), "");
    }

    #[test]
    fn tail_counts_the_matches_of_each_task() {
        let lines = [
            ("a", "hit 1", true),
            ("a", " continued", false),
            ("b", "hit 2", false),
            ("a", "hit 3", true),
            ("a", " continued", false),
            ("a", "miss", false),
        ];
        assert_eq!(
            printed("--raw --grep hit --tail 1", &lines),
            "hit 2\nhit 3 continued\n"
        );
    }

    #[test]
    fn request_has_no_tail_if_that_counts_matches() {
        for (args, tail) in [
            ("-n 1 --grep a", None),
            ("-n 1", Some(1)),
            ("-n 1 --grep a -f", Some(1)),
            ("-n 0 --grep a", Some(0)),
        ] {
            let flags = TestCli::parse_from(format!("logs {args}").split_whitespace()).flags;
            let mut options = log_options(&flags, 0).unwrap();
            LogPrinter::new(&flags, None).take_tail(&mut options);
            assert_eq!(options.tail, tail, "{args}");
        }
    }

    #[test]
    fn colours_lines_by_task() {
        let output = printed("", &[("a", "1", false), ("b", "2", false), ("a", "3", false)]);
        let colour = |line: &str| line.split_once('m').map(|(code, _)| code.to_owned());
        let colours: Vec<_> = output.lines().map(colour).collect();
        assert!(output.starts_with("\u{1b}["), "{output:?}");
        assert!(colours[0] == colours[2] && colours[0] != colours[1], "{output:?}");
    }
}
