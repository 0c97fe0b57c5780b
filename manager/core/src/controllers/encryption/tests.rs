use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::level;
use shoal_proto::net::encryption::EncryptedPairs::{self, All, Public};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::probe::EncryptionProof;
use shoal_proto::object::cluster::{Cluster, ClusterSpec};
use shoal_proto::object::node::NodeStatus;

use super::{advance, warning};
use crate::fixture::Fixture;
use crate::seen::Seen;
use crate::state::Change;

/// Returns an upgraded cluster, which encrypts nothing yet, of nodes with these addresses.
fn cluster(addresses: [&str; 3]) -> (Fixture, [NodeId; 3]) {
    let (mut fixture, mut number) = (Fixture::new(), 0);
    let nodes = addresses.map(|address| {
        let node = fixture.node();
        number += 1;
        fixture.edit_node(node, |node| node.plan.overlay = OverlayNumber::new(number).ok());
        edit_status(&mut fixture, node, |status| status.addr = address.parse().ok());
        node
    });
    (fixture, nodes)
}

fn edit_status(fixture: &mut Fixture, node: NodeId, edit: impl FnOnce(&mut NodeStatus)) {
    let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
    edit(&mut status);
    fixture.change(Change::NodeStatus { node, status });
}

/// Returns the leader's record after each node has reported the peers that it has not proven.
fn reported(fixture: &Fixture, pairs: EncryptedPairs, proofs: &[(NodeId, &[NodeId])]) -> Seen {
    let mut seen = Seen::new(fixture.now);
    for (node, unproven) in proofs {
        let session = SessionId::new(fixture.now, 1);
        seen.session_opened(*node, session, 1, fixture.now);
        seen.heartbeat(*node, session, 0, fixture.now).unwrap();
        seen.set_encryption_proof(
            *node,
            Some(EncryptionProof {
                pairs,
                unproven: unproven.to_vec(),
            }),
        );
    }
    seen
}

fn switches_to(fixture: &Fixture, seen: &Seen) -> Option<EncryptedPairs> {
    advance(&fixture.state, seen)?.encryption
}

#[test]
fn private_cluster_needs_no_proof() {
    let (fixture, _) = cluster(["10.0.0.1", "10.0.0.2", "100.64.0.3"]);
    assert_eq!(warning(&fixture.state, None), None);
    assert_eq!(switches_to(&fixture, &Seen::new(fixture.now)), Some(Public));
}

#[test]
fn switch_waits_for_every_path_between_live_nodes() {
    let (mut fixture, [a, b, c]) = cluster(["10.0.0.1", "10.0.0.2", "203.0.113.3"]);
    let proven: [(_, &[_]); 3] = [(a, &[]), (b, &[]), (c, &[])];
    assert_eq!(
        switches_to(&fixture, &reported(&fixture, Public, &proven)),
        Some(Public)
    );
    assert_eq!(switches_to(&fixture, &reported(&fixture, All, &proven)), None);
    assert_eq!(
        switches_to(&fixture, &reported(&fixture, Public, &proven[..2])),
        None
    );

    let blocked = reported(&fixture, Public, &[(a, &[c]), (b, &[]), (c, &[a])]);
    assert_eq!(switches_to(&fixture, &blocked), None);
    let text = warning(&fixture.state, Some(&blocked)).unwrap();
    assert!(text.contains("not proven on n1 and n3"), "{text}");
    fixture.mark_down(c);
    assert_eq!(switches_to(&fixture, &blocked), Some(Public));

    edit_status(&mut fixture, c, |status| {
        status.description.as_mut().unwrap().level = level::FOURTH
    });
    assert_eq!(switches_to(&fixture, &blocked), None);
    assert!(
        warning(&fixture.state, None)
            .unwrap()
            .ends_with("upgrade the agent on n3")
    );
}

#[test]
fn only_less_encryption_applies_at_once() {
    let mut cluster = Cluster::clone(Fixture::new().state.cluster().unwrap());
    cluster.encryption = Some(Public);
    let mut set = |force_encryption| {
        cluster.set_spec(ClusterSpec {
            force_encryption,
            ..ClusterSpec::default()
        });
        (cluster.encryption, cluster.pending_encryption())
    };
    assert_eq!(set(Some(true)), (Some(Public), Some(All)));
    assert_eq!(set(Some(false)), (None, None));
    assert_eq!(set(None), (None, Some(Public)));
}
