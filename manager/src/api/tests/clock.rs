//! Tests of a cluster whose time is 30 days ahead, because a leader once ran with a wrong clock.

use shoal_core::state::Proposal;
use shoal_identity::Role;
use shoal_proto::object::Cause;
use shoal_proto::wire;

use super::{create_request, operator, request_id, web_spec};
use crate::clock::system_now;
use crate::tests::fixture::TestManager;

const DAY_MS: u64 = 86_400_000;

async fn cluster_ahead() -> TestManager {
    let fixture = TestManager::init().await;
    let mut proposal = Proposal::new(system_now() + 30 * DAY_MS, Cause::default(), Vec::new());
    let entry = fixture
        .manager
        .store
        .machine
        .state()
        .encode_entry(&mut proposal)
        .unwrap();
    fixture.manager.store.raft.propose(entry).await.unwrap();
    fixture
}

#[tokio::test]
async fn hosts_with_the_right_clock_join_and_get_valid_certificates() {
    let fixture = cluster_ahead().await;
    let request = wire::GetJoinTokenRequest {
        request_id: request_id(1),
        role: "worker".to_owned(),
        one_use_ms: 60_000,
        ..Default::default()
    };
    let response = operator(&fixture).await.get_join_token(request).await.unwrap();
    let token = response.into_inner().token.parse().unwrap();
    let credentials = fixture.join(&token, Role::Worker).await.unwrap();
    assert!(credentials.certificate().is_valid_at(system_now()));
}

#[tokio::test]
async fn operator_added_after_a_ca_rotation_is_active_until_its_expiry_by_the_clock() {
    let fixture = cluster_ahead().await;
    let mut control = operator(&fixture).await;
    let rotate = wire::RotateCaRequest {
        request_id: request_id(1),
    };
    control.rotate_ca(rotate).await.unwrap();
    let add = wire::AddOperatorRequest {
        request_id: request_id(2),
        name: "ann".to_owned(),
        role: "admin".to_owned(),
        expires_in_ms: DAY_MS,
        ..Default::default()
    };
    control.add_operator(add).await.unwrap();
    let operators = control
        .list_operators(wire::ListRequest::default())
        .await
        .unwrap();
    let mut operators = operators.into_inner().operators.into_iter();
    let ann = operators.find(|operator| operator.name == "ann").unwrap();
    assert_eq!(ann.status, "pending");
    assert!(ann.expires_at_ms.unwrap() <= (system_now() + DAY_MS).as_ms());
}

#[tokio::test]
async fn events_have_the_time_of_the_clock() {
    let fixture = cluster_ahead().await;
    let mut control = operator(&fixture).await;
    let began = system_now();
    let written = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap();
    let time = fixture
        .manager
        .store
        .machine
        .events()
        .time_of(written.into_inner().index);
    assert!((began..=system_now()).contains(&time.unwrap()), "{time:?}");
}
