//! `shoal network doctor`: prints a node-to-node connectivity matrix and the problems found.
//!
//! Every agent probes every other node. A matrix cell shows the probes over the overlay, the tunnel that
//! tasks use, or `?` if there are no results. Findings are the problems that the managers derive from the
//! nodes' reports.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};
use shoal_client::api::diagnosis::{NetworkDiagnosis, NodeNetworkStatus, Repair};
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_proto::id::NodeId;
use shoal_proto::net::probe::{ProbeStats, Reachability};
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::time::format_age;
use shoal_text::words::or_dash;

/// Arguments of `network doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    output: FormatArgs,
}

pub(super) async fn run(session: &Session, args: DoctorArgs) -> anyhow::Result<Exit> {
    let diagnosis = session.cluster().await?.diagnose_network().await?;
    match args.output.format {
        Format::Json => print_line(to_json(&diagnosis)),
        Format::Table => write_stdout(&render_text(&diagnosis)),
    };
    Ok(if diagnosis.findings.is_empty() {
        Exit::Success
    } else {
        Exit::Failure
    })
}

/// Renders the connectivity matrix, as several tables if its columns need more than `width`.
fn render_matrix(diagnosis: &NetworkDiagnosis, width: usize) -> String {
    let render = |columns: std::ops::Range<usize>| {
        let targets = &diagnosis.nodes[columns];
        let names = targets.iter().map(|node| node.name.as_str());
        let headers: Vec<&str> = std::iter::once("FROM \\ TO").chain(names).collect();
        let rows = diagnosis.nodes.iter().map(|from| {
            let cells = targets.iter().map(|to| matrix_cell(from, to.id));
            Vec::from_iter(std::iter::once(from.name.clone()).chain(cells))
        });
        table::render_full(&headers, rows)
    };
    let fits = |text: &str| {
        text.lines()
            .all(|line| console::measure_text_width(line) <= width)
    };
    let count = diagnosis.nodes.len();
    let whole = render(0..count);
    if fits(&whole) {
        return whole;
    }
    let (mut tables, mut start) = (Vec::new(), 0);
    for end in 1..=count {
        if end == count || !fits(&render(start..end + 1)) {
            tables.push(render(start..end));
            start = end;
        }
    }
    tables.join("\n")
}

/// Renders the report: the connectivity matrix, the node table and the findings.
fn render_text(diagnosis: &NetworkDiagnosis) -> String {
    let matrix = render_matrix(diagnosis, shoal_terminal::tty::width().unwrap_or(usize::MAX));
    let nodes = diagnosis.nodes.iter().map(|node| {
        let mtu = match node.tunnel_mtu {
            0 => "-".to_owned(),
            bytes => bytes.to_string(),
        };
        let encryption = or_dash(&node.encryption).to_owned();
        [
            node.name.clone(),
            mtu,
            encryption,
            applied_cell(node, diagnosis.index),
        ]
    });
    let nodes = table::render(&["NODE", "TUNNEL MTU", "WIREGUARD", "APPLIED"], nodes);
    let ports = diagnosis.notes.iter().map(|note| format!("{note}\n"));
    let notes: String = diagnosis.nodes.iter().flat_map(node_notes).chain(ports).collect();
    let problem = |message: &String| format!("PROBLEM: {message}\n");
    let findings: String = match diagnosis.findings.as_slice() {
        [] => "No problems found.\n".to_owned(),
        list => list.iter().map(problem).collect(),
    };
    format!(
        "{matrix}\n{nodes}{}{notes}\n{findings}",
        encryption_summary(diagnosis)
    )
}

/// States between which nodes all traffic is encrypted. A single node has no such line.
fn encryption_summary(diagnosis: &NetworkDiagnosis) -> String {
    let paths = Vec::from_iter(diagnosis.nodes.iter().flat_map(|node| &node.peers));
    let is_clear = |node: &&NodeNetworkStatus| node.peers.iter().any(|reach| !reach.is_encrypted);
    let clear = Vec::from_iter(
        diagnosis
            .nodes
            .iter()
            .filter(is_clear)
            .map(|node| node.name.as_str()),
    );
    match (paths.iter().any(|reach| reach.is_encrypted), clear.is_empty()) {
        (false, true) => String::new(),
        (false, false) => {
            "Traffic between the nodes is not encrypted, except on encrypted networks.\n".to_owned()
        }
        (true, true) => "All traffic between the nodes is encrypted.\n".to_owned(),
        (true, false) => format!(
            "Traffic between the nodes is encrypted, except among {}.\n",
            clear.join(", ")
        ),
    }
}

/// Returns informational lines for a node: its firewall rules, missing features and recent repairs.
fn node_notes(node: &NodeNetworkStatus) -> Vec<String> {
    let name = &node.name;
    let mut notes = Vec::new();
    for rule in &node.firewall_rules {
        notes.push(format!("{name} maintains firewall rule: {rule}\n"));
    }
    for message in &node.missing_features {
        notes.push(format!("{name} has limited functionality: {message}\n"));
    }
    for repair in &node.repairs {
        let times = match repair.count {
            0 | 1 => String::new(),
            count => format!(", {count} times in total"),
        };
        let age = format_age(repair.ago_ms);
        notes.push(format!("{name} repaired {age} ago{times}: {}\n", repair.object));
    }
    notes
}

/// Formats the APPLIED column. Indexes are shown only for a lagging node: most log entries do not concern a
/// given node, so its index is normally below the cluster's.
fn applied_cell(node: &NodeNetworkStatus, latest_index: u64) -> String {
    if !node.unresponsive_reason.is_empty() {
        "-".to_owned()
    } else if node.is_lagging {
        format!("{} of {latest_index}", node.applied_index)
    } else {
        "all".to_owned()
    }
}

/// Formats the latency and packet loss from `from` to `to` over the overlay.
fn matrix_cell(from: &NodeNetworkStatus, to: NodeId) -> String {
    if from.id == to {
        return "-".to_owned();
    }
    let reach = from.peers.iter().find(|reach| reach.node == to);
    reach.map_or_else(|| "?".to_owned(), |reach| format_probe_stats(&reach.overlay))
}

fn format_probe_stats(stats: &ProbeStats) -> String {
    let time = match stats.median_us {
        _ if stats.sent == 0 => return "?".to_owned(),
        _ if stats.consecutive_losses == stats.sent => return "no response".to_owned(),
        Some(us) => format!("{}.{:02} ms", us / 1_000, us % 1_000 / 10),
        None => "no response".to_owned(),
    };
    match stats.loss_percent() {
        0 => time,
        percent => format!("{time}, {percent} % lost"),
    }
}

/// Returns the JSON output.
fn to_json(diagnosis: &NetworkDiagnosis) -> Value {
    let stats = |stats: &ProbeStats| {
        json!({
            "Sent": stats.sent, "Received": stats.received, "ConsecutiveLosses": stats.consecutive_losses,
            "MedianUs": stats.median_us,
        })
    };
    let names = diagnosis.nodes.iter().map(|node| (node.id, node.name.as_str()));
    let names: BTreeMap<NodeId, &str> = names.collect();
    let reach = |reach: &Reachability| {
        json!({
            "NodeID": reach.node.to_string(), "Hostname": names.get(&reach.node).unwrap_or(&""),
            "Host": stats(&reach.host), "Overlay": stats(&reach.overlay), "OverlayFull": stats(&reach.overlay_full),
            "Encrypted": stats(&reach.encrypted), "IsEncrypted": reach.is_encrypted,
        })
    };
    let repair =
        |entry: &Repair| json!({"Object": entry.object, "Count": entry.count, "AgoMs": entry.ago_ms});
    let node = |node: &NodeNetworkStatus| {
        json!({
            "NodeID": node.id.to_string(), "Hostname": node.name,
            "UnresponsiveReason": node.unresponsive_reason, "TunnelMTU": node.tunnel_mtu,
            "Encryption": node.encryption, "AppliedIndex": node.applied_index, "Lagging": node.is_lagging,
            "Problems": node.problems,
            "FirewallRules": node.firewall_rules, "MissingFeatures": node.missing_features,
            "Repairs": node.repairs.iter().map(repair).collect::<Vec<_>>(),
            "Peers": node.peers.iter().map(reach).collect::<Vec<_>>(),
        })
    };
    let nodes: Vec<Value> = diagnosis.nodes.iter().map(node).collect();
    json!({"Index": diagnosis.index, "Nodes": nodes, "Findings": diagnosis.findings, "Notes": diagnosis.notes})
}

#[cfg(test)]
mod tests {
    use shoal_client::api::diagnosis::{NetworkDiagnosis, NodeNetworkStatus, Repair};
    use shoal_proto::id::NodeId;
    use shoal_proto::net::probe::{ProbeStats, Reachability};
    use shoal_proto::time::Timestamp;

    use super::{render_text, to_json};

    /// Returns the status of node 1 or 2, which has lost `lost` of 20 probes to the other node.
    fn node(n: u64, lost: u32) -> NodeNetworkStatus {
        let id = |n| NodeId::new(Timestamp::from_ms(n), 0);
        let overlay = ProbeStats {
            sent: 20,
            received: 20 - lost,
            consecutive_losses: lost,
            median_us: (lost < 20).then_some(1_234),
        };
        NodeNetworkStatus {
            id: id(n),
            name: format!("h{n}"),
            unresponsive_reason: String::new(),
            tunnel_mtu: 1_450,
            encryption: if n == 1 {
                "userspace".to_owned()
            } else {
                String::new()
            },
            applied_index: 7,
            is_lagging: false,
            problems: Vec::new(),
            missing_features: Vec::new(),
            firewall_rules: Vec::new(),
            repairs: Vec::new(),
            peers: vec![Reachability {
                overlay,
                ..Reachability::unknown(id(3 - n))
            }],
        }
    }

    #[test]
    fn prints_latency_packet_loss_repairs_and_findings() {
        let mut diagnosis = NetworkDiagnosis {
            nodes: vec![node(1, 2), node(2, 20)],
            findings: Vec::new(),
            notes: Vec::new(),
            index: 9,
        };
        let output = render_text(&diagnosis);
        assert!(
            output.contains("1.23 ms, 10 % lost") && output.contains("no response"),
            "{output}"
        );
        assert!(
            !output.contains("of 9") && output.ends_with("No problems found.\n"),
            "{output}"
        );
        let has_row =
            |name: &str, encryption: &str| output.contains(&format!("{name}     1450         {encryption}"));
        assert!(has_row("h1", "userspace ") && has_row("h2", "-  "), "{output}");
        diagnosis.nodes[1].is_lagging = true;
        let output = render_text(&diagnosis);
        assert!(output.contains("7 of 9\n"), "{output}");
        diagnosis.findings = vec!["h1 <-> h2: packet loss".to_owned()];
        diagnosis.nodes[0].firewall_rules = vec!["DOCKER-USER: accept".to_owned()];
        diagnosis.nodes[0].missing_features = vec!["no IPv6".to_owned()];
        let repair = |times, ago_ms| Repair {
            object: "route 10.1.0.2/32".to_owned(),
            count: times,
            ago_ms,
        };
        diagnosis.nodes[1].repairs = vec![repair(1, 61_000), repair(4, 2_000)];
        let output = render_text(&diagnosis);
        let notes = "h1 maintains firewall rule: DOCKER-USER: accept\n\
             h1 has limited functionality: no IPv6\n\
             h2 repaired 1 minute ago: route 10.1.0.2/32\n\
             h2 repaired 2 seconds ago, 4 times in total: route 10.1.0.2/32\n";
        assert!(output.contains(notes), "{output}");
        let nodes = &to_json(&diagnosis)["Nodes"];
        assert_eq!(nodes[1]["Repairs"][1]["Count"], 4);
        assert_eq!(nodes[0]["Encryption"], "userspace");
        assert!(
            output.ends_with("\nPROBLEM: h1 <-> h2: packet loss\n"),
            "{output}"
        );
        assert_eq!(to_json(&diagnosis)["Nodes"][1]["Peers"][0]["Hostname"], "h1");
    }
}
