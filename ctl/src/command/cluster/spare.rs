//! Formats the spare capacity in `cluster status`: whether the cluster can absorb the loss of any one node.

use serde_json::{Value, json};

use crate::client::simulate::SpareCapacity;

pub(super) fn format_line(spare: &SpareCapacity) -> String {
    let scope = if spare.checked < spare.nodes {
        format!(" of the {} fullest (of {})", spare.checked, spare.nodes)
    } else {
        String::new()
    };
    match &spare.loss {
        None if spare.nodes == 0 => "no task would have to move, whichever node is lost".to_owned(),
        None => format!("any one node{scope} may be lost, and every task has a place"),
        Some(loss) if loss.is_pinned => format!(
            "any one node{scope} may be lost, but {} would wait for its data on node {}",
            loss.task, loss.node_name
        ),
        Some(loss) => format!(
            "NOT ENOUGH: without node {}, {} has no place: {} (`shoal simulate --kill {}` says the rest)",
            loss.node_name, loss.task, loss.reason, loss.node_name
        ),
    }
}

pub(super) fn to_json(spare: &SpareCapacity) -> Value {
    let loss = spare.loss.as_ref().map(|loss| {
        json!({
            "NodeID": loss.node, "Hostname": loss.node_name, "Task": loss.task, "Service": loss.service,
            "Reason": loss.reason, "BoundByData": loss.is_pinned,
        })
    });
    json!({"Nodes": spare.nodes, "Checked": spare.checked, "Loss": loss})
}

#[cfg(test)]
mod tests {
    use super::{format_line, to_json};
    use crate::client::simulate::{NodeLoss, SpareCapacity};

    #[test]
    fn names_the_first_node_that_cannot_be_lost() {
        let mut spare = SpareCapacity {
            nodes: 3,
            checked: 3,
            loss: None,
        };
        assert_eq!(
            format_line(&spare),
            "any one node may be lost, and every task has a place"
        );
        spare.checked = 2;
        let some = "any one node of the 2 fullest (of 3) may be lost, and every task has a place";
        assert_eq!(format_line(&spare), some);
        spare.loss = Some(NodeLoss {
            node_name: "h3".to_owned(),
            task: "web.2".to_owned(),
            reason: "no suitable node".to_owned(),
            ..NodeLoss::default()
        });
        let lost = "NOT ENOUGH: without node h3, web.2 has no place: no suitable node (`shoal simulate --kill h3` says \
                    the rest)";
        assert_eq!(format_line(&spare), lost);
        assert_eq!(to_json(&spare)["Loss"]["Task"], "web.2");
        assert_eq!(
            format_line(&SpareCapacity::default()),
            "no task would have to move, whichever node is lost"
        );
    }
}
