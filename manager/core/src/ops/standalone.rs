//! Extends an attachable network to a node, so that standalone containers can join it where no task does.
//!
//! The node gets an address block, and lists the network in its plan. Its network view then includes the network
//! until that is removed.

use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;

use crate::allocator::block;
use crate::ops::{ErrorKind, PlanError};
use crate::state::{State, Transaction};

/// Plans the attachment of `node` to `network`. The transaction is empty if the node is already attached.
///
/// Fails if the network is not attachable, or has no block left.
pub fn attach(state: &State, node: &Node, network: &Network) -> Result<Transaction, PlanError> {
    if !network.spec.attachable {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "network {} is not attachable: create it with --attachable",
            network.spec.name
        )));
    }
    let mut transaction = Transaction::new();
    if node.plan.standalone_networks.contains(&network.id) {
        return Ok(transaction);
    }
    let (mut node, mut network) = (node.clone(), network.clone());
    block::allocate(&mut network, node.id)
        .map_err(|full| ErrorKind::LimitExceeded.error(full.to_string()))?;
    let attached = &mut node.plan.standalone_networks;
    attached.retain(|id| state.network(*id).is_some());
    attached.push(network.id);
    transaction.put(network).put(node);
    Ok(transaction)
}

#[cfg(test)]
mod tests {
    use super::attach;
    use crate::dispatcher::view::{update, view_for};
    use crate::fixture::Fixture;

    #[test]
    fn attached_node_sees_the_services_of_the_network() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let closed = fixture.network("closed", "");
        let open = fixture.network_with("open", "", |spec| spec.attachable = true);
        let web = fixture.service_on("web", 1, &[open]);
        let plan = |fixture: &Fixture, network| {
            let state = &fixture.state;
            attach(state, state.node(node).unwrap(), state.network(network).unwrap())
        };
        assert!(
            plan(&fixture, closed)
                .unwrap_err()
                .message
                .contains("not attachable")
        );

        let mut view = view_for(&fixture.state, node);
        assert!(view.networks.is_empty());
        let transaction = plan(&fixture, open).unwrap();
        fixture.transactions(vec![transaction]);
        let events: Vec<_> = fixture.last_events().iter().collect();
        assert!(
            update(&mut view, &fixture.state, &events).is_none(),
            "the view must be recomputed"
        );

        let view = view_for(&fixture.state, node);
        assert!(view.networks[&open].blocks.contains_key(&node));
        assert!(view.services.contains_key(&web.id));
        assert!(plan(&fixture, open).unwrap().is_empty());
    }
}
