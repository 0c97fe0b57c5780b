//! Tests of join tokens: roles, rotation, one-use tokens and expiry.
//!
//! `CaFixture` is a cluster state with a root CA, and its `token` returns a role's reusable token. In
//! `admission_request(token, key)`, the string `key` stands for the requester's public key. `one_use_token`
//! takes the node that the token is bound to, if any, and its expiry time.

use shoal_identity::{JoinToken, Role, Subject};
use shoal_proto::id::RequestId;
use shoal_proto::object::node::NodeRole;
use shoal_proto::time::Timestamp;

use super::{CaFixture, DAY_MS, NOW, admission_request};
use crate::ca::{
    AdmissionError, AdmissionRequest, Authority, TokenError, TooManyTokens, add_one_use_token, one_use_token,
    reusable_token, rotate_token, token_for_request,
};

#[test]
fn each_token_admits_its_own_role_and_no_other() {
    let mut fixture = CaFixture::new();
    for role in [Role::Worker, Role::Manager] {
        let token = fixture.token(role);
        let identity = fixture
            .admit(&admission_request(Some(token), role.as_str()), NOW)
            .unwrap();
        assert_eq!(identity.role(), role);
    }
    // The worker secret is not valid in a token that claims the manager role.
    let worker = fixture.token(Role::Worker);
    let forged = JoinToken::new(worker.root(), Role::Manager, *worker.secret());
    let error = fixture
        .admit(&admission_request(Some(forged), "forged"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Manager)));
}

#[test]
fn rotation_invalidates_the_old_token() {
    let mut fixture = CaFixture::new();
    let old = fixture.token(Role::Worker);
    fixture.change_cluster(|cluster| cluster.tokens.worker += 1);
    let error = fixture
        .admit(&admission_request(Some(old), "a"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Worker)));
    assert!(
        error.to_string().contains("shoal cluster join-token worker"),
        "{error}"
    );
    let new = fixture.token(Role::Worker);
    fixture.admit(&admission_request(Some(new), "a"), NOW).unwrap();
}

#[test]
fn rejects_a_token_of_another_cluster() {
    let mut fixture = CaFixture::new();
    let foreign = CaFixture::new().token(Role::Worker);
    let error = fixture
        .admit(&admission_request(Some(foreign), "a"), NOW)
        .unwrap_err();
    assert_eq!(
        error,
        AdmissionError::Token(TokenError::OtherCluster(Role::Worker))
    );
}

#[test]
fn one_use_token_admits_one_key_and_allows_its_retry() {
    let mut fixture = CaFixture::new();
    let (token, stored) = one_use_token(&fixture.authority, Role::Manager, None, NOW + DAY_MS);
    fixture.change_cluster(|cluster| cluster.one_use_tokens.push(stored));
    let first = fixture
        .admit(&admission_request(Some(token.clone()), "a"), NOW)
        .unwrap();
    assert_eq!(
        fixture.admit(&admission_request(Some(token.clone()), "a"), NOW),
        Ok(first)
    );
    let reused = fixture
        .admit(&admission_request(Some(token), "b"), NOW + 2_000)
        .unwrap_err();
    assert_eq!(
        reused,
        AdmissionError::Token(TokenError::Used {
            role: Role::Manager,
            ago_s: 2
        })
    );
    assert!(
        reused.to_string().contains("join-token manager --one-use"),
        "{reused}"
    );
}

#[test]
fn rotation_revokes_the_roles_one_use_tokens() {
    let mut fixture = CaFixture::new();
    let tokens = [Role::Worker, Role::Manager].map(|role| {
        let (token, record) = one_use_token(&fixture.authority, role, None, NOW + DAY_MS);
        fixture.change_cluster(|cluster| add_one_use_token(cluster, record, NOW).unwrap());
        token
    });
    fixture.change_cluster(|cluster| rotate_token(cluster, Role::Worker));
    let [worker, manager] = tokens;
    let error = fixture
        .admit(&admission_request(Some(worker), "a"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Worker)));
    fixture
        .admit(&admission_request(Some(manager), "b"), NOW)
        .unwrap();
}

#[test]
fn one_use_tokens_are_bounded() {
    let mut fixture = CaFixture::new();
    let add_token = |fixture: &mut CaFixture, until: Timestamp, now: Timestamp| {
        let (_, record) = one_use_token(&fixture.authority, Role::Worker, None, until);
        let mut cluster = fixture.cluster();
        let result = add_one_use_token(&mut cluster, record, now);
        fixture.change_cluster(|stored| stored.one_use_tokens = cluster.one_use_tokens);
        result
    };
    // The cluster keeps at most 100 open tokens and 100 that are used or expired.
    for round in 0..3 {
        let now = NOW + round * DAY_MS;
        for _ in 0..100 {
            add_token(&mut fixture, now + 1_000, now).unwrap();
        }
        assert_eq!(add_token(&mut fixture, now + 1_000, now), Err(TooManyTokens));
    }
    assert!(fixture.cluster().one_use_tokens.len() <= 200);
}

#[test]
fn retried_request_gets_the_same_one_use_token() {
    let fixture = CaFixture::new();
    let request = |number: u128| RequestId::new(NOW, number);
    let token = |number| token_for_request(&fixture.authority, Role::Worker, request(number));
    assert_eq!(token(1), token(1));
    assert_ne!(token(1), token(2));
}

#[test]
fn expired_token_error_includes_its_age() {
    let mut fixture = CaFixture::new();
    let (token, stored) = one_use_token(&fixture.authority, Role::Worker, None, NOW);
    fixture.change_cluster(|cluster| cluster.one_use_tokens.push(stored));
    let late = AdmissionRequest {
        clock: NOW + 5_000,
        ..admission_request(Some(token), "a")
    };
    let error = fixture.admit(&late, NOW + 5_000).unwrap_err();
    assert_eq!(
        error,
        AdmissionError::Token(TokenError::Expired {
            role: Role::Worker,
            ago_s: 5
        })
    );
}

#[test]
fn promotion_token_is_valid_only_for_its_node() {
    let mut fixture = CaFixture::new();
    let worker = fixture.token(Role::Worker);
    let intended = fixture
        .admit(&admission_request(Some(worker.clone()), "a"), NOW)
        .unwrap();
    let other = fixture.admit(&admission_request(Some(worker), "b"), NOW).unwrap();
    let (token, stored) = one_use_token(&fixture.authority, Role::Manager, intended.node(), NOW + DAY_MS);
    fixture.change_cluster(|cluster| cluster.one_use_tokens.push(stored));
    let stolen = AdmissionRequest {
        caller: Some(other),
        ..admission_request(Some(token.clone()), "c")
    };
    assert_eq!(
        fixture.admit(&stolen, NOW).unwrap_err(),
        AdmissionError::OtherNode(intended.node().unwrap())
    );
    let legitimate = AdmissionRequest {
        caller: Some(intended),
        ..admission_request(Some(token), "d")
    };
    let admitted = fixture.admit(&legitimate, NOW).unwrap();
    assert_eq!(admitted.subject, Subject::Manager(intended.node().unwrap()));
    // The role changes only later, when the manager joins the Raft group.
    assert_eq!(
        fixture.state.node(intended.node().unwrap()).unwrap().plan.role,
        NodeRole::Worker
    );
}

#[test]
fn tokens_are_derived_and_not_stored() {
    let fixture = CaFixture::new();
    let token = fixture.token(Role::Worker).reveal();
    let secret = token.rsplit('-').next().unwrap();
    let snapshot = fixture.state.to_snapshot().unwrap();
    assert!(
        !snapshot
            .windows(secret.len())
            .any(|window| window == secret.as_bytes())
    );
    let reloaded = Authority::from_state(&fixture.cluster().ca).unwrap();
    assert_eq!(
        *reusable_token(&reloaded, &fixture.cluster(), Role::Worker).reveal(),
        *token
    );
}
