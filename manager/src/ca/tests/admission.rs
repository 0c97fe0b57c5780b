//! Tests the admission of certificate requests: the node identity that each request gets, and the rejections
//! and warnings.
//!
//! `CaFixture` is a cluster state with a root CA, and its `admit` also applies the resulting changes.
//! `admission_request(token, key)` builds a request from the hostname `host`, in which the string `key`
//! stands for a public key.

use std::assert_matches;

use shoal_core::state::{Change, Transaction};
use shoal_identity::{Role, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::level;
use shoal_proto::net::encryption::EncryptedPairs;
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::object::cluster::Restore;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::time::Timestamp;

use super::{CaFixture, NOW, admission_request};
use crate::ca::{AdmissionError, AdmissionRequest, Reconnection, admit};

#[test]
fn worker_token_with_a_manager_certificate_admits_a_worker() {
    let mut fixture = CaFixture::new();
    let manager = fixture.token(Role::Manager);
    let previous = fixture
        .admit(&admission_request(Some(manager), "manager key"), NOW)
        .unwrap();
    let worker = fixture.token(Role::Worker);
    let request = AdmissionRequest {
        caller: Some(previous),
        ..admission_request(Some(worker), "agent key")
    };
    let admitted = fixture.admit(&request, NOW).unwrap();
    assert_eq!(admitted.subject, Subject::Worker(previous.node().unwrap()));
}

#[test]
fn retry_with_the_same_key_returns_the_same_node() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let first = fixture
        .admit(&admission_request(Some(token.clone()), "a"), NOW)
        .unwrap();
    assert_eq!(
        fixture
            .admit(&admission_request(Some(token.clone()), "a"), NOW)
            .unwrap(),
        first
    );
    assert_ne!(
        fixture.admit(&admission_request(Some(token), "b"), NOW).unwrap(),
        first
    );
    assert_eq!(fixture.state.nodes().count(), 2);
}

#[test]
fn only_a_managers_own_agent_joins_without_a_token() {
    let mut fixture = CaFixture::new();
    assert_eq!(
        fixture.admit(&admission_request(None, "a"), NOW).unwrap_err(),
        AdmissionError::TokenRequired
    );
    let manager = fixture.token(Role::Manager);
    let manager = fixture
        .admit(&admission_request(Some(manager), "m"), NOW)
        .unwrap();
    let agent = fixture
        .admit(
            &AdmissionRequest {
                caller: Some(manager),
                ..admission_request(None, "a")
            },
            NOW,
        )
        .unwrap();
    assert_eq!(agent.subject, Subject::Worker(manager.node().unwrap()));
    let from_agent = AdmissionRequest {
        caller: Some(agent),
        ..admission_request(None, "x")
    };
    assert_eq!(
        fixture.admit(&from_agent, NOW).unwrap_err(),
        AdmissionError::TokenRequired
    );
}

#[test]
fn warns_about_duplicate_hosts_and_clock_skew() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let machine = Some(Digest::of(b"machine"));
    let first = AdmissionRequest {
        machine,
        ..admission_request(Some(token.clone()), "a")
    };
    let first = fixture.admit(&first, NOW).unwrap();
    let twin = AdmissionRequest {
        machine,
        clock: NOW + 61_000,
        ..admission_request(Some(token.clone()), "b")
    };
    let admission = admit(&fixture.state, &fixture.authority, &twin, &mut fixture.ids, NOW).unwrap();
    let text = admission.warnings.join("\n");
    assert!(
        text.contains(&*first.subject.id()) && text.contains("hostname host"),
        "{text}"
    );
    assert!(
        text.contains("machine-id") && text.contains("61 s ahead"),
        "{text}"
    );
    let far_behind = AdmissionRequest {
        clock: Timestamp::from_ms(NOW.as_ms() - 2 * 3_600_000),
        ..admission_request(Some(token), "c")
    };
    assert_eq!(
        fixture.admit(&far_behind, NOW).unwrap_err(),
        AdmissionError::ClockBehind { behind_s: 7_200 }
    );
}

#[test]
fn rejects_a_manager_but_not_an_agent_below_the_cluster_level() {
    let mut fixture = CaFixture::new();
    fixture.change_cluster(|cluster| cluster.level = 2);
    let old_request = |fixture: &CaFixture, role| AdmissionRequest {
        level: 1,
        ..admission_request(Some(fixture.token(role)), "old")
    };
    let error = fixture.admit(&old_request(&fixture, Role::Manager), NOW);
    assert_eq!(error, Err(AdmissionError::ManagerTooOld { level: 2 }));
    fixture.admit(&old_request(&fixture, Role::Worker), NOW).unwrap();
}

#[test]
fn rejects_an_older_agent_only_if_it_would_have_to_encrypt() {
    let mut fixture = CaFixture::new();
    fixture.change_cluster(|cluster| cluster.encryption = Some(EncryptedPairs::Public));
    let token = fixture.token(Role::Worker);
    let host = |address: &str, agent_level| AdmissionRequest {
        address: address.parse().ok(),
        level: agent_level,
        ..admission_request(Some(token.clone()), address)
    };
    let first = fixture.admit(&host("192.168.0.1", level::FIFTH), NOW).unwrap();
    let mut peer = Node::clone(fixture.state.node(first.node().unwrap()).unwrap());
    peer.plan.overlay = OverlayNumber::new(1).ok();
    let mut transaction = Transaction::new();
    transaction.put(peer);
    fixture.write(transaction);

    let error = fixture.admit(&host("203.0.113.2", level::FOURTH), NOW);
    assert_eq!(error, Err(AdmissionError::AgentTooOld));
    fixture.admit(&host("203.0.113.2", level::FIFTH), NOW).unwrap();
    fixture.admit(&host("192.168.0.3", level::FOURTH), NOW).unwrap();
}

#[test]
fn reconnecting_agent_keeps_its_node_id_and_cannot_take_another() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let known = fixture
        .admit(&admission_request(Some(token.clone()), "known"), NOW)
        .unwrap()
        .node()
        .unwrap();
    // A node's id contains its creation time. The backup below is taken at `NOW + 1`.
    let (joined_before_backup, joined_after_backup, removed) = (
        NodeId::new(Timestamp::ZERO, 1),
        NodeId::new(NOW + 5, 2),
        NodeId::new(NOW + 5, 3),
    );
    // Joins as an agent that claims the id `node`. `has_manager` means that its host also has a manager's
    // certificate.
    let reconnect = |fixture: &mut CaFixture, node, key, has_manager| {
        let request = AdmissionRequest {
            reconnection: Some(Reconnection { node, has_manager }),
            ..admission_request(Some(token.clone()), key)
        };
        fixture.admit(&request, NOW).map(|identity| identity.node())
    };
    // Without a restore, only a recorded node can reconnect, and only with its own key.
    assert_eq!(reconnect(&mut fixture, known, "known", false), Ok(Some(known)));
    assert_eq!(
        reconnect(&mut fixture, known, "thief", false),
        Err(AdmissionError::NotReconnectable(known))
    );
    assert_eq!(
        reconnect(&mut fixture, known, "known", true),
        Err(AdmissionError::FormerManager)
    );
    assert_eq!(
        reconnect(&mut fixture, joined_after_backup, "later", false),
        Err(AdmissionError::NotReconnectable(joined_after_backup))
    );

    // After a restore, so can a node that joined after the backup, unless it was removed.
    fixture.change_cluster(|cluster| {
        cluster.removed_nodes.push((removed, NOW));
        cluster.restore = Some(Restore {
            backup_at: NOW + 1,
            restored_at: NOW + 9,
            paused: true,
        });
    });
    assert_eq!(
        reconnect(&mut fixture, joined_after_backup, "later", false),
        Ok(Some(joined_after_backup))
    );
    for node in [joined_before_backup, removed] {
        assert_eq!(
            reconnect(&mut fixture, node, "other", false),
            Err(AdmissionError::NotReconnectable(node))
        );
    }
}

#[test]
fn rejects_a_clone_of_a_live_node_until_its_machine_id_changes() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Manager);
    let host = |key: &str, address: [u8; 4], machine: &[u8]| AdmissionRequest {
        address: Some(address.into()),
        machine: Some(Digest::of(machine)),
        ..admission_request(Some(token.clone()), key)
    };
    fixture
        .admit(&host("a", [10, 0, 0, 1], b"machine-1"), NOW)
        .unwrap();
    let mut original = Node::clone(fixture.state.nodes().next().unwrap());
    original.status.state = NodeState::Ready;
    let mut transaction = Transaction::new();
    transaction.change(Change::NodeStatus {
        node: original.id,
        status: original.status.into(),
    });
    fixture.write(transaction);
    // The same machine id from another address is a clone.
    let error = fixture
        .admit(&host("b", [10, 0, 0, 2], b"machine-1"), NOW)
        .unwrap_err();
    assert_matches!(error, AdmissionError::ClonedHost(_), "{error}");
    fixture
        .admit(&host("b", [10, 0, 0, 2], b"machine-2"), NOW)
        .unwrap();
}

#[test]
fn new_node_has_its_advertised_address() {
    let mut fixture = CaFixture::new();
    let request = AdmissionRequest {
        address: Some([10, 0, 0, 1].into()),
        advertised: Some([192, 0, 2, 1].into()),
        ..admission_request(Some(fixture.token(Role::Worker)), "a")
    };
    let node = fixture.admit(&request, NOW).unwrap().node().unwrap();
    assert_eq!(fixture.state.node(node).unwrap().status.addr, request.advertised);
}

#[test]
fn full_cluster_rejects_only_new_nodes() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let mut join = |key, max_nodes| {
        let request = AdmissionRequest {
            max_nodes,
            ..admission_request(Some(token.clone()), key)
        };
        fixture.admit(&request, NOW).map(drop)
    };
    assert_eq!(join("a", 1), Ok(()));
    assert_eq!(join("b", 1), Err(AdmissionError::ClusterFull(1)));
    assert_eq!(join("a", 1), Ok(()));
    assert_eq!(join("b", 2), Ok(()));
}

#[test]
fn rejects_a_host_inside_a_subnet_of_the_cluster() {
    let mut fixture = CaFixture::new();
    let mut transaction = shoal_core::state::Transaction::new();
    transaction.put(shoal_core::allocator::subnet::ingress(&fixture.cluster().spec, &[]).unwrap());
    fixture.write(transaction);
    let mut join_from = |role, address: &str| {
        let mut request = admission_request(Some(fixture.token(role)), address);
        request.address = address.parse().ok();
        fixture
            .admit(&request, NOW)
            .map(drop)
            .map_err(|error| error.to_string())
    };
    let error = join_from(Role::Worker, "10.128.0.3").unwrap_err();
    assert!(
        error.contains("10.128.0.0/16 of network ingress") && error.contains("--ingress-subnet"),
        "{error}"
    );
    let error = join_from(Role::Manager, "::ffff:10.255.0.9").unwrap_err();
    assert!(error.contains("--overlay-subnet"), "{error}");
    assert_eq!(join_from(Role::Worker, "10.129.0.3"), Ok(()));
}
