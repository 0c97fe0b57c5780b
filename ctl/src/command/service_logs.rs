//! `shoal service logs` and `shoal stack logs`: print the logs of tasks, each line prefixed with its task's
//! name.

use std::collections::BTreeMap;
use std::time::Duration;

use anstyle::AnsiColor;
use anyhow::Context as _;
use clap::Args;
use futures::StreamExt as _;
use shoal_proto::service::SlotKey;

use super::log_choice::{LogChoice, Moment};
use super::warn;
use crate::client::{Cluster, LogLine, LogOptions, TaskRow};
use crate::clock;
use crate::exit::{self, Ends, Exit};
use crate::render::output::{Heard, pass_on, say};
use crate::session::Session;

/// Grace period after `--until` for lines that are still in transit.
const LAST_LINES: Duration = Duration::from_secs(1);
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
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's log, or all
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    #[command(flatten)]
    choice: LogChoice,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Print the lines without task names
    #[arg(long)]
    raw: bool,
}

/// Arguments of `service logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Service or task, such as web, web.2 or an ID
    service: String,
}

/// Arguments of `stack logs`.
#[derive(Debug, Args)]
pub struct StackLogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Stack name
    stack: String,
    /// Only these services of the stack, such as web or shop_web
    services: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: LogsArgs) -> anyhow::Result<Exit> {
    let cluster = session.cluster().await?;
    read(cluster, vec![args.service], args.flags).await
}

/// Prints the logs of all or some services of a stack.
///
/// # Errors
/// Fails if the stack or a service does not exist, or if no manager responds.
pub(crate) async fn stack(session: &Session, args: StackLogsArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let stack = cluster.stack(&args.stack).await?.name;
    let rows = cluster.services(vec![format!("stack={stack}")]).await?;
    let names: Vec<String> = rows.into_iter().map(|row| row.service.name).collect();
    let meant = services_of(&stack, names, &args.services)?;
    if meant.is_empty() {
        return Ok(Exit::Done);
    }
    read(cluster, meant, args.flags).await
}

/// Resolves `wanted` to full service names. The stack prefix is optional, and an empty list selects all of
/// `names`.
pub(super) fn services_of(stack: &str, names: Vec<String>, wanted: &[String]) -> anyhow::Result<Vec<String>> {
    if wanted.is_empty() {
        return Ok(names);
    }
    let one = |wanted: &String| {
        let full = format!("{stack}_{wanted}");
        let found = names.iter().find(|name| *name == wanted || **name == full);
        found.cloned().ok_or_else(|| {
            let message = format!(
                "stack {stack} has no service {wanted:?}: it has {}",
                names.join(", ")
            );
            Ends::with(Exit::Refused, message)
        })
    };
    wanted.iter().map(one).collect()
}

async fn read(mut cluster: Cluster, wanted: Vec<String>, flags: LogFlags) -> anyhow::Result<Exit> {
    let now_ms = clock::now().as_ms();
    let mut options =
        options(&flags, now_ms).map_err(|error| Ends::with(Exit::Usage, format!("{error:#}")))?;
    let until_ns = flags.choice.until.map(|until| until.ns(now_ms));
    let reading = async {
        let mut printer = Printer::new(&flags, until_ns);
        while let Some(rest) = printer.print(&mut cluster, &wanted, options).await? {
            options = rest;
        }
        Ok(Exit::Done)
    };
    tokio::select! {
        ended = reading => ended,
        () = passed(flags.follow.then_some(until_ns).flatten(), now_ms) => Ok(Exit::Done),
        // Ctrl-C is the normal way to stop following and leaves no operation running, so no message is
        // printed.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

/// Sleeps until `until_ns` plus a grace period for lines in transit, or forever if it is `None`.
async fn passed(until_ns: Option<u64>, now_ms: u64) {
    match until_ns {
        Some(until_ns) => {
            let left_ms = (until_ns / 1_000_000).saturating_sub(now_ms);
            tokio::time::sleep(Duration::from_millis(left_ms) + LAST_LINES).await;
        }
        None => std::future::pending().await,
    }
}

fn options(args: &LogFlags, now_ms: u64) -> anyhow::Result<LogOptions> {
    let tail = match args.tail.as_str() {
        "all" => None,
        number => Some(
            number
                .parse()
                .with_context(|| format!("--tail {number}: write a number or all"))?,
        ),
    };
    let ns = |moment: Option<Moment>| moment.map_or(0, |moment| moment.ns(now_ms));
    Ok(LogOptions {
        follow: args.follow,
        tail,
        since_ns: ns(args.choice.since),
        until_ns: ns(args.choice.until),
    })
}

/// Prints log lines, each prefixed with its task's name.
struct Printer<'a> {
    flags: &'a LogFlags,
    until_ns: Option<u64>,
    /// Prefixes by task ID: `web.1@h2`, or `exporter.h2` for a global service.
    names: BTreeMap<String, String>,
    /// Whether each incomplete split line passed the filter, by task ID and `stderr` flag.
    parts: BTreeMap<(String, bool), bool>,
    /// The task with an unterminated line on each output stream, by `stderr` flag.
    open: BTreeMap<bool, String>,
}

impl<'a> Printer<'a> {
    const fn new(flags: &'a LogFlags, until_ns: Option<u64>) -> Self {
        Self {
            flags,
            until_ns,
            names: BTreeMap::new(),
            parts: BTreeMap::new(),
            open: BTreeMap::new(),
        }
    }

    /// Prints the log stream. If the connection is lost while following, returns the options with which to
    /// resume.
    async fn print(
        &mut self,
        cluster: &mut Cluster,
        wanted: &[String],
        options: LogOptions,
    ) -> anyhow::Result<Option<LogOptions>> {
        let mut rest = options;
        let mut lines = std::pin::pin!(cluster.logs(wanted, options).await?);
        while let Some(line) = lines.next().await {
            let line = match line {
                // Part of the log is unavailable, for example from a removed container or an unreachable
                // node.
                Err(error) if exit::of(&error) == Exit::Refused => {
                    warn(&[error.to_string()]);
                    continue;
                }
                Err(error) if options.follow && exit::of(&error) == Exit::NoManager => return Ok(Some(rest)),
                line => line?,
            };
            rest.since_ns = rest.since_ns.max(line.time_ns + 1);
            rest.tail = None;
            if !self.shows(&line) {
                continue;
            }
            if !self.flags.raw && !self.names.contains_key(&line.task) {
                self.names.extend(named(cluster, wanted, &line.task).await);
                let task = line.task.clone();
                self.names.entry(task.clone()).or_insert(task);
            }
            let text = self.text(&line);
            if self.write(line.stderr, &text)? == Heard::Nobody {
                break;
            }
        }
        Ok(None)
    }

    /// Returns whether a line passes the filter. The first part of a split line decides for all its parts.
    fn shows(&mut self, line: &LogLine) -> bool {
        let whose = (line.task.clone(), line.stderr);
        let shown = self.parts.remove(&whose);
        let shown = shown.unwrap_or_else(|| self.flags.choice.takes(line, self.until_ns));
        if line.goes_on {
            self.parts.insert(whose, shown);
        }
        shown
    }

    /// Formats a line, or the next part of a split line.
    fn text(&mut self, line: &LogLine) -> Vec<u8> {
        let open = self.open.remove(&line.stderr);
        let mut text = Vec::new();
        if open.as_ref() != Some(&line.task) {
            if open.is_some() {
                text.push(b'\n');
            }
            text.extend(self.head(line).into_bytes());
        }
        text.extend(&line.line);
        if line.goes_on {
            self.open.insert(line.stderr, line.task.clone());
        } else {
            text.push(b'\n');
        }
        text
    }

    /// Formats the prefix of a line: the task name and the optional timestamp.
    fn head(&self, line: &LogLine) -> String {
        let stamp = jiff::Timestamp::from_nanosecond(i128::from(line.time_ns)).ok();
        let stamp = stamp.filter(|_| self.flags.timestamps);
        let stamp = stamp.map(|stamp| format!("{stamp} ")).unwrap_or_default();
        if self.flags.raw {
            return stamp;
        }
        let name = self.names.get(&line.task).unwrap_or(&line.task);
        // Derive the colour from the task ID, so that it is the same in every run.
        let digits = line.task.bytes().map(usize::from).sum::<usize>();
        let style = COLOURS[digits % COLOURS.len()].on_default();
        format!("{style}{name}{style:#} | {stamp}")
    }

    fn write(&self, stderr: bool, text: &[u8]) -> anyhow::Result<Heard> {
        let written = match (self.flags.raw, stderr) {
            (true, true) => pass_on(std::io::stderr(), text),
            (true, false) => pass_on(std::io::stdout(), text),
            (false, true) => {
                anstream::eprint!("{}", String::from_utf8_lossy(text));
                Ok(Heard::Somebody)
            }
            (false, false) => Ok(say(&String::from_utf8_lossy(text))),
        };
        written.context("the lines cannot be written")
    }
}

/// Fetches the prefixes for all tasks of `services`, or for `task` alone if that fails. Returns an empty map
/// on error, and the caller then prints task IDs.
async fn named(cluster: &mut Cluster, services: &[String], task: &str) -> BTreeMap<String, String> {
    let of_services = services.iter().map(|service| format!("service={service}"));
    let tasks = match cluster.tasks(of_services.collect()).await {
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

    use super::{LogFlags, Printer, services_of};
    use crate::client::LogLine;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: LogFlags,
    }

    fn printed(words: &str, lines: &[(&str, &str, bool)]) -> String {
        let flags = Line::parse_from(format!("logs {words}").split_whitespace()).flags;
        let mut printer = Printer::new(&flags, None);
        let mut all = Vec::new();
        for (task, text, goes_on) in lines {
            let line = LogLine {
                task: (*task).to_owned(),
                stderr: false,
                time_ns: 1_000_000_000,
                line: text.as_bytes().to_vec(),
                goes_on: *goes_on,
            };
            if printer.shows(&line) {
                all.extend(printer.text(&line));
            }
        }
        String::from_utf8(all).expect("text")
    }

    #[test]
    fn a_long_line_that_comes_in_parts_is_printed_as_one() {
        let parts = [("a", "long ", true), ("a", "line", false), ("a", "next", false)];
        assert_eq!(printed("--raw", &parts), "long line\nnext\n");
        assert_eq!(
            printed("--raw -t", &parts[..2]),
            "1970-01-01T00:00:01Z long line\n"
        );
        let shown = printed("", &parts[..2]);
        assert!(
            shown.ends_with(" | long line\n") && shown.matches('|').count() == 1,
            "{shown}"
        );
    }

    #[test]
    fn another_tasks_line_does_not_stand_in_the_middle_of_a_long_one() {
        let parts = [("a", "long ", true), ("b", "other", false), ("a", "line", false)];
        assert_eq!(printed("--raw", &parts), "long \nother\nline\n");
    }

    #[test]
    fn the_first_part_of_a_line_decides_whether_all_of_it_is_shown() {
        let parts = [("a", "long ", true), ("a", "line", false)];
        assert_eq!(printed("--raw --grep long", &parts), "long line\n");
        assert_eq!(printed("--raw --grep line", &parts), "");
    }

    #[test]
    fn a_line_has_the_colour_of_its_task() {
        let shown = printed("", &[("a", "1", false), ("b", "2", false), ("a", "3", false)]);
        let colour = |line: &str| line.split_once('m').map(|(code, _)| code.to_owned());
        let colours: Vec<_> = shown.lines().map(colour).collect();
        assert!(shown.starts_with("\u{1b}["), "{shown:?}");
        assert!(colours[0] == colours[2] && colours[0] != colours[1], "{shown:?}");
    }

    #[test]
    fn some_services_of_a_stack_are_read_by_either_name() {
        let all = || ["shop_api", "shop_db", "shop_web"].map(str::to_owned).to_vec();
        assert_eq!(services_of("shop", all(), &[]).unwrap(), all());
        let some = ["web", "shop_api"].map(str::to_owned);
        assert_eq!(
            services_of("shop", all(), &some).unwrap(),
            ["shop_web", "shop_api"]
        );
        let wrong = services_of("shop", all(), &["cache".to_owned()]).unwrap_err();
        assert!(
            wrong.to_string().ends_with("it has shop_api, shop_db, shop_web"),
            "{wrong}"
        );
    }
}
