//! `shoal why`: prints a manager's explanation of the state of a task, service or node.
//!
//! The output has the scheduling result for each node, suggested fixes, and the events that led to the
//! current state. The tasks that reach their resource limits come last, because they must be measured.

mod limits;
mod repeats;

use clap::Args;
use serde_json::{Value, json};
use shoal_client::api::Freshness;
use shoal_client::api::why::{CausalLink, Explanation, Fix, Issue, NodeFilterResult, Shortfall};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::why::{fixes_heading, issue_rows};
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::escape;

use self::limits::LimitReport;
use self::repeats::PrintedReasons;
use super::service::task_id;
use super::warn;

/// Text that `--help` prints after the options.
pub const HELP: &str = "Examples:\n  shoal why web            # a service: each slot that is not in its desired state, and \
     why\n  shoal why web.2          # a task: the scheduling result for each node, and suggested \
     fixes\n  shoal why --kind node h3 # a node: why it is down or accepts no tasks, and the tasks waiting \
     for it\n  shoal why example.com    # a hostname: its service, routes and certificate\n  \
     shoal why web.2 --format json";

/// Arguments of `why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Task (such as web.2), service or node, by name, ID or a unique part of it; or a route's hostname
    #[arg(value_name = "TASK|SERVICE|NODE|HOSTNAME")]
    pub(crate) wanted: String,
    /// Object type, if the name is ambiguous: task, service or node
    #[arg(long, value_name = "KIND", hide_possible_values = true, value_parser = ["task", "service", "node"])]
    kind: Option<String>,
    #[command(flatten)]
    output: FormatArgs,
}

pub(crate) async fn run(session: &Session, args: WhyArgs) -> anyhow::Result<Exit> {
    let kind = args.kind.as_deref().unwrap_or_default();
    let mut cluster = session.cluster().await?;
    let explanation = cluster
        .why(&args.wanted, kind)
        .await
        .map_err(|error| match kind {
            "" | "task" => task_id::explain_not_found(error, std::slice::from_ref(&args.wanted)),
            _ => error,
        })?;
    if matches!(args.output.format, Format::Table) {
        write_stdout(&render_text(&explanation));
    }
    // Only the leader reaches the agents, and a stale read must not wait for one.
    let report = match session.freshness {
        Freshness::Linearizable => limits::check(&cluster, &explanation).await,
        Freshness::Stale | Freshness::BestEffort => LimitReport::default(),
    };
    match args.output.format {
        Format::Json => {
            let mut data = to_json(&explanation);
            data["LimitsReached"] = json!(report.findings);
            print_line(data)
        }
        Format::Table => write_stdout(&render_limits(&report.findings)),
    };
    warn(&report.warnings);
    Ok(Exit::Success)
}

fn render_limits(findings: &[String]) -> String {
    if findings.is_empty() {
        return String::new();
    }
    let mut out =
        "\nLimits reached (set by deploy.resources.limits, or --limit-cpu and --limit-memory):\n".to_owned();
    for finding in findings {
        out.push_str(&format!("  {}\n", escape::line(finding)));
    }
    out
}

fn render_text(explanation: &Explanation) -> String {
    let Explanation { kind, name, .. } = explanation;
    let mut printed = PrintedReasons::default();
    let mut out = format!("{kind} {name}: {}\n", printed.shorten(&explanation.summary));
    for fact in &explanation.facts {
        out.push_str(&format!("  {}\n", printed.shorten_detail(fact)));
    }
    if !explanation.issues.is_empty() {
        out.push_str(&format!("\n{}", issues_table(&explanation.issues, &mut printed)));
    }
    if !explanation.filter_results.is_empty() {
        out.push_str(&format!("\n{}", node_results_table(&explanation.filter_results)));
    }
    let count = explanation.omitted_nodes;
    if count > 0 {
        let nodes = if count == 1 {
            "node that fits"
        } else {
            "nodes that fit"
        };
        out.push_str(&format!("and {count} more {nodes} no better\n"));
    }
    out.push_str(&render_fixes(&explanation.fixes));
    if !explanation.causes.is_empty() {
        out.push_str("\nHistory:\n");
    }
    for CausalLink { at, description } in &explanation.causes {
        let (time, description) = (inspect::time(*at), printed.shorten_detail(description));
        out.push_str(&format!("  {time}  {description}\n"));
    }
    out
}

fn issues_table(issues: &[Issue], printed: &mut PrintedReasons) -> String {
    let mut rows = issue_rows(issues);
    for [.., reason] in &mut rows {
        *reason = printed.shorten(reason);
    }
    table::render(&["TASK", "NODE", "STATE", "REASON"], rows)
}

/// Renders the per-node scheduling results. Each obstacle gets its own row, so that a second one is not
/// overlooked.
fn node_results_table(results: &[NodeFilterResult]) -> String {
    let mut rows = Vec::new();
    for result in results {
        let mut obstacles = result.obstacles.iter().map(String::as_str);
        rows.push([result.name.as_str(), obstacles.next().unwrap_or("eligible")]);
        rows.extend(obstacles.map(|obstacle| ["", obstacle]));
    }
    table::render(&["NODE", "RESULT"], rows)
}

fn render_fixes(fixes: &[Fix]) -> String {
    if fixes.is_empty() {
        return String::new();
    }
    let mut out = format!("\n{}:\n", fixes_heading(fixes));
    for (index, fix) in fixes.iter().enumerate() {
        out.push_str(&format!("  {}. {}\n", index + 1, escape::line(&fix.description)));
        for command in &fix.commands {
            out.push_str(&format!("       {}\n", escape::line(command)));
        }
    }
    out
}

fn to_json(explanation: &Explanation) -> Value {
    let shortfall = |shortfall: &Shortfall| {
        json!({
            "Resource": shortfall.resource, "Required": shortfall.required, "Free": shortfall.free,
            "Capacity": shortfall.capacity, "Missing": shortfall.missing,
        })
    };
    let node = |result: &NodeFilterResult| {
        let shortfalls: Vec<Value> = result.shortfalls.iter().map(shortfall).collect();
        json!({
            "NodeID": result.node, "Hostname": result.name, "Obstacles": result.obstacles,
            "Shortfalls": shortfalls,
        })
    };
    let fix = |fix: &Fix| json!({"Description": fix.description, "Commands": fix.commands});
    let issue = |issue: &Issue| {
        json!({
            "Name": issue.name, "TaskID": issue.task, "Node": issue.node, "Status": issue.status,
            "Reason": issue.reason,
        })
    };
    let cause = |link: &CausalLink| json!({"At": inspect::time(link.at), "Description": link.description});
    json!({
        "Kind": explanation.kind,
        "ID": explanation.id,
        "Name": explanation.name,
        "Summary": explanation.summary,
        "Facts": explanation.facts,
        "Nodes": explanation.filter_results.iter().map(node).collect::<Vec<_>>(),
        "OmittedNodes": explanation.omitted_nodes,
        "Fixes": explanation.fixes.iter().map(fix).collect::<Vec<_>>(),
        "Issues": explanation.issues.iter().map(issue).collect::<Vec<_>>(),
        "Causes": explanation.causes.iter().map(cause).collect::<Vec<_>>(),
        "Index": explanation.index,
    })
}

#[cfg(test)]
mod tests {
    use shoal_client::api::why::{CausalLink, Explanation, Fix, Issue, NodeFilterResult};
    use shoal_proto::time::Timestamp;

    use super::{PrintedReasons, issues_table, render_text, to_json};

    fn explanation() -> Explanation {
        let node = |name: &str, obstacles: &[&str]| NodeFilterResult {
            name: name.to_owned(),
            obstacles: obstacles.iter().map(|word| (*word).to_owned()).collect(),
            ..NodeFilterResult::default()
        };
        Explanation {
            kind: "task".to_owned(),
            name: "web.2".to_owned(),
            summary: "is pending".to_owned(),
            filter_results: vec![
                node("h1", &["paused", "platform is not linux/arm64"]),
                node("h2", &[]),
            ],
            fixes: vec![Fix {
                description: "make node h1 active".to_owned(),
                commands: vec!["shoal node update --availability active h1".to_owned()],
            }],
            causes: vec![CausalLink {
                at: Timestamp::from_ms(1_000),
                description: "revision 1".to_owned(),
            }],
            ..Explanation::default()
        }
    }

    #[test]
    fn pending_task_shows_obstacles_fixes_and_causes() {
        let shown = render_text(&explanation());
        let expected = "task web.2: is pending\n\
             \n\
             NODE   RESULT\n\
             h1     paused\n\
             \x20      platform is not linux/arm64\n\
             h2     eligible\n\
             \n\
             Suggested fix:\n  1. make node h1 active\n       shoal node update --availability active h1\n\
             \n\
             History:\n  1970-01-01T00:00:01Z  revision 1\n";
        assert_eq!(shown, expected);
        let json = to_json(&explanation());
        assert_eq!(json["Nodes"][0]["Obstacles"][0], "paused");
        assert_eq!(json["Fixes"][0]["Description"], "make node h1 active");
        assert_eq!(to_json(&explanation())["Causes"][0]["At"], "1970-01-01T00:00:01Z");
    }

    #[test]
    fn many_tasks_with_the_same_issue_share_a_row() {
        let issue = |slot| Issue {
            name: format!("web.{slot}"),
            status: if slot % 50 == 0 { "failed" } else { "pending" }.to_owned(),
            ..Issue::default()
        };
        let table = issues_table(
            &Vec::from_iter((1..=100).map(issue)),
            &mut PrintedReasons::default(),
        );
        let tasks: Vec<_> = table.lines().filter_map(|line| line.split("  ").next()).collect();
        assert_eq!(tasks, ["TASK", "web.1 and 97 more", "web.50, web.100"]);
    }

    #[test]
    fn reason_is_printed_once() {
        let reason = "task ended with exit code 1";
        let issue = |slot: u64| Issue {
            name: format!("web.{slot}"),
            node: format!("h{slot}"),
            status: "ready".to_owned(),
            reason: reason.to_owned(),
            ..Issue::default()
        };
        let explanation = Explanation {
            kind: "service".to_owned(),
            name: "web".to_owned(),
            summary: "0 of 2 tasks running".to_owned(),
            facts: vec![
                format!("web has been down for 9 s: crashed 3 times ({reason})"),
                format!("the update is paused: 2 of 2 slots failed: {reason}"),
            ],
            issues: vec![issue(1), issue(2)],
            causes: vec![CausalLink {
                at: Timestamp::from_ms(1_000),
                description: format!("update paused: 2 of 2 slots failed: {reason}"),
            }],
            ..Explanation::default()
        };
        let expected = [
            "service web: 0 of 2 tasks running",
            "  web has been down for 9 s: crashed 3 times (task ended with exit code 1)",
            "  the update is paused: 2 of 2 slots failed",
            "",
            "TASK           NODE     STATE   REASON",
            "web.1, web.2   h1, h2   ready   as above",
            "",
            "History:",
            "  1970-01-01T00:00:01Z  update paused",
        ];
        assert_eq!(Vec::from_iter(render_text(&explanation).lines()), expected);
        assert_eq!(to_json(&explanation)["Issues"][1]["Reason"], reason);
    }

    #[test]
    fn shows_issues_as_a_table_and_counts_omitted_nodes() {
        let explanation = Explanation {
            issues: vec![Issue {
                name: "web.1".to_owned(),
                status: "pending".to_owned(),
                reason: "two\nlines".to_owned(),
                ..Issue::default()
            }],
            omitted_nodes: 7,
            ..explanation()
        };
        let shown = render_text(&explanation);
        assert!(shown.contains("web.1   -      pending   two lines\n"), "{shown}");
        assert!(shown.contains("and 7 more nodes"), "{shown}");
    }
}
