//! Formats the spare capacity in `cluster status`: whether the cluster can absorb the loss of any one node.

use serde_json::{Value, json};
use shoal_client::api::simulate::SpareCapacity;
use shoal_terminal::render::table;

/// Formats the text of the `Spare:` line. The manager may have checked only the fullest nodes.
pub(super) fn format_line(spare: &SpareCapacity) -> String {
    let scope = if spare.checked < spare.nodes {
        format!(" among the {} fullest (of {})", spare.checked, spare.nodes)
    } else {
        String::new()
    };
    match &spare.loss {
        None if spare.nodes == 0 => "no task needs rescheduling if any one node fails".to_owned(),
        None => format!("all tasks can be rescheduled if any one node{scope} fails"),
        Some(loss) if loss.is_pinned && spare.fragile.len() > 1 => format!(
            "enough capacity if any one node{scope} fails, but {} services depend on one node (see the note below)",
            spare.fragile.len()
        ),
        Some(loss) if loss.is_pinned => format!(
            "enough capacity if any one node{scope} fails, but {} would wait for its data on node {}",
            loss.task, loss.node_name
        ),
        Some(loss) => format!(
            "NOT ENOUGH: if node {} fails, {} cannot be rescheduled: {} (see `shoal simulate --kill {}`)",
            loss.node_name, loss.task, loss.reason, loss.node_name
        ),
    }
}

/// Formats the note on the services that depend on one node, or nothing if there are none.
pub(super) fn format_note(spare: &SpareCapacity) -> String {
    if spare.fragile.is_empty() {
        return String::new();
    }
    let rows = spare.fragile.iter();
    let rows = rows.map(|entry| {
        [
            entry.service_name.clone(),
            entry.hostname.clone(),
            entry.reason.clone(),
        ]
    });
    let table = table::render(&["SERVICE", "NODE", "REASON"], rows);
    format!("\nNote: these services would go down with one node.\n{table}")
}

/// Returns the `Spare` object of the JSON output.
pub(super) fn to_json(spare: &SpareCapacity) -> Value {
    let loss = spare.loss.as_ref().map(|loss| {
        json!({
            "NodeID": loss.node, "Hostname": loss.node_name, "Task": loss.task, "Service": loss.service,
            "Reason": loss.reason, "Pinned": loss.is_pinned,
        })
    });
    let fragile = spare.fragile.iter();
    let fragile: Vec<Value> = fragile
        .map(|entry| json!({"Service": entry.service_name, "Hostname": entry.hostname, "Reason": entry.reason}))
        .collect();
    json!({"Nodes": spare.nodes, "Checked": spare.checked, "Loss": loss, "Fragile": fragile})
}

#[cfg(test)]
mod tests {
    use shoal_client::api::simulate::{NodeLoss, SpareCapacity};

    use super::{format_line, to_json};

    #[test]
    fn counts_all_services_that_depend_on_one_node() {
        let spare = SpareCapacity {
            loss: Some(NodeLoss {
                is_pinned: true,
                ..NodeLoss::default()
            }),
            fragile: vec![Default::default(); 4],
            ..SpareCapacity::default()
        };
        assert!(format_line(&spare).contains("but 4 services depend on one node"));
    }

    #[test]
    fn names_the_first_node_that_cannot_be_lost() {
        let mut spare = SpareCapacity {
            nodes: 3,
            checked: 3,
            ..SpareCapacity::default()
        };
        assert_eq!(
            format_line(&spare),
            "all tasks can be rescheduled if any one node fails"
        );
        spare.checked = 2;
        let partly_checked = "all tasks can be rescheduled if any one node among the 2 fullest (of 3) fails";
        assert_eq!(format_line(&spare), partly_checked);
        spare.loss = Some(NodeLoss {
            node_name: "h3".to_owned(),
            task: "web.2".to_owned(),
            reason: "no suitable node".to_owned(),
            ..NodeLoss::default()
        });
        let not_enough = "NOT ENOUGH: if node h3 fails, web.2 cannot be rescheduled: no suitable node (see `shoal \
             simulate --kill h3`)";
        assert_eq!(format_line(&spare), not_enough);
        assert_eq!(to_json(&spare)["Loss"]["Task"], "web.2");
        assert_eq!(
            format_line(&SpareCapacity::default()),
            "no task needs rescheduling if any one node fails"
        );
    }
}
