//! Tests of an operator's life cycle: tokens, naming, expiry, revocation and the last admin.
//!
//! An operator is a user of the API, with its own token and role.
//! `TestManager` is a real manager, and its `join` exchanges a token for a certificate.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};

use shoal_core::state::Transaction;
use shoal_identity::{Credentials, Identity, JoinToken, PrivateKey, Role, Subject, dial_local, renew};
use shoal_proto::id::OperatorId;
use shoal_proto::object::operator::Operator;
use shoal_proto::time::Timestamp;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::{level, wire};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{TEST_TIMEOUT, channel};
use crate::ca::PublicKey;
use crate::clock::system_now;
use crate::tests::fixture::TestManager;

pub(super) type Control = ControlClient<Channel>;

/// Returns a request id that no other request has.
pub(super) fn new_request_id() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(1_000);
    super::request_id(NEXT.fetch_add(1, Ordering::Relaxed).into())
}

/// Connects to the manager's Unix socket, whose callers are admins.
pub(super) async fn local_admin(fixture: &TestManager) -> Control {
    ControlClient::new(
        dial_local(&fixture.temp_dir.path().join("manager.sock"))
            .await
            .unwrap(),
    )
}

/// Returns a request that adds an operator. `stacks` are the name patterns of the stacks that a deployer
/// manages.
fn add_request(name: &str, role: &str, stacks: &[&str]) -> wire::AddOperatorRequest {
    wire::AddOperatorRequest {
        request_id: new_request_id(),
        name: name.to_owned(),
        role: role.to_owned(),
        stacks: stacks.iter().map(|stack| (*stack).to_owned()).collect(),
        ..Default::default()
    }
}

/// Adds a named operator, and returns its one-use token.
async fn add_operator(fixture: &TestManager, request: wire::AddOperatorRequest) -> Result<JoinToken, Status> {
    let response = local_admin(fixture).await.add_operator(request).await?;
    Ok(response.into_inner().token.parse().unwrap())
}

async fn operator_credentials(fixture: &TestManager, name: &str, role: &str, stacks: &[&str]) -> Credentials {
    let token = add_operator(fixture, add_request(name, role, stacks))
        .await
        .unwrap();
    fixture.join(&token, Role::Operator).await.unwrap()
}

/// Adds a named operator, and connects it to `fixture` once that manager knows it.
pub(super) async fn named_operator(
    fixture: &TestManager,
    name: &str,
    role: &str,
    stacks: &[&str],
) -> Control {
    let credentials = operator_credentials(fixture, name, role, stacks).await;
    let id = credentials.identity().subject.operator().unwrap();
    let machine = &fixture.manager.store.machine;
    let has_key = |_: &u64| {
        machine
            .state()
            .operator(id)
            .is_some_and(|operator| operator.key.is_some())
    };
    machine.applied().wait_for(has_key).await.unwrap();
    ControlClient::new(channel(fixture, &credentials).await)
}

pub(super) fn remove_request(name: &str) -> wire::RemoveRequest {
    wire::RemoveRequest {
        request_id: new_request_id(),
        r#ref: name.to_owned(),
        wait_for_tasks: false,
    }
}

/// Returns a request that updates the operator `name`, with the fields that `edit` sets.
pub(super) fn update_request(
    name: &str,
    edit: impl FnOnce(&mut wire::UpdateOperatorRequest),
) -> wire::UpdateOperatorRequest {
    let mut request = wire::UpdateOperatorRequest {
        request_id: new_request_id(),
        r#ref: name.to_owned(),
        ..Default::default()
    };
    edit(&mut request);
    request
}

async fn who_am_i(control: &mut Control) -> Result<wire::Operator, Status> {
    Ok(control.who_am_i(wire::WhoAmIRequest {}).await?.into_inner())
}

/// Asserts that the call failed with `code`, and with a message that contains every one of `parts`.
#[track_caller]
pub(super) fn assert_fails<T>(result: Result<T, Status>, code: Code, parts: &[&str]) {
    let status = result.err().expect("the call fails");
    assert!(
        status.code() == code && parts.iter().all(|part| status.message().contains(part)),
        "{status}"
    );
}

/// Changes the newest operator's record directly in the state, bypassing the API.
async fn edit_record(fixture: &TestManager, edit: impl FnOnce(&mut Transaction, Operator)) {
    let record = Operator::clone(fixture.manager.store.state().operators().last().unwrap());
    let mut transaction = Transaction::new();
    edit(&mut transaction, record);
    fixture.write(transaction).await;
}

#[tokio::test]
async fn operator_token_admits_one_key_and_its_replacement_revokes_that_key() {
    let fixture = TestManager::init().await;
    let request = add_request("ann", "viewer", &[]);
    let token = add_operator(&fixture, request.clone()).await.unwrap();
    assert_eq!(
        add_operator(&fixture, request).await.unwrap(),
        token,
        "a retry gets the same token"
    );
    assert_fails(
        add_operator(&fixture, add_request("ANN", "admin", &[])).await,
        Code::AlreadyExists,
        &["operator token"],
    );
    // The token admits the first key, and no second one.
    let credentials = fixture.join(&token, Role::Operator).await.unwrap();
    assert_matches!(credentials.identity().subject, Subject::NamedOperator(_));
    let error = fixture
        .join(&token, Role::Operator)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("already used"), "{error}");
    let mut ann = ControlClient::new(channel(&fixture, &credentials).await);
    let row = who_am_i(&mut ann).await.unwrap();
    assert_eq!(
        (&*row.name, &*row.role, &*row.last_source),
        ("ann", "viewer", "127.0.0.1")
    );

    // A replacement token admits a new key, and the old key stops working.
    let request = wire::ReplaceOperatorTokenRequest {
        request_id: new_request_id(),
        r#ref: "ann".to_owned(),
    };
    let token = local_admin(&fixture)
        .await
        .replace_operator_token(request)
        .await
        .unwrap();
    let credentials = fixture
        .join(&token.into_inner().token.parse().unwrap(), Role::Operator)
        .await;
    assert_fails(
        who_am_i(&mut ann).await,
        Code::PermissionDenied,
        &["ann", "replaced"],
    );
    who_am_i(&mut ControlClient::new(
        channel(&fixture, &credentials.unwrap()).await,
    ))
    .await
    .unwrap();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn invalid_operators_are_rejected() {
    let fixture = TestManager::init().await;
    for (request, expected) in [
        (add_request("a\nb", "admin", &[]), "letters, digits"),
        (add_request("ann", "root", &[]), "viewer, deployer or admin"),
        (add_request("ann", "deployer", &["a b"]), "stack pattern"),
        (
            add_request("ann", "viewer", &["shop"]),
            "only to the deployer role",
        ),
    ] {
        assert_fails(
            add_operator(&fixture, request).await,
            Code::InvalidArgument,
            &[expected],
        );
    }
    assert_eq!(fixture.manager.store.state().operators().count(), 0);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn denies_an_expired_or_unknown_named_operator() {
    let fixture = TestManager::init().await;
    let mut ann = named_operator(&fixture, "ann", "admin", &[]).await;
    let expires_at = Some(Timestamp::from_ms(1));
    edit_record(&fixture, |transaction, record| {
        _ = transaction.put(Operator { expires_at, ..record })
    })
    .await;
    assert_fails(
        who_am_i(&mut ann).await,
        Code::PermissionDenied,
        &["ann", "expired"],
    );
    // Zero removes the expiry.
    let extension = update_request("ann", |request| request.expires_in_ms = Some(0));
    local_admin(&fixture)
        .await
        .update_operator(extension)
        .await
        .unwrap();
    who_am_i(&mut ann).await.unwrap();
    // A restored backup lacks the operators that were added after it.
    edit_record(&fixture, |transaction, record| _ = transaction.delete(record)).await;
    assert_fails(
        who_am_i(&mut ann).await,
        Code::PermissionDenied,
        &["not on record"],
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn context_without_a_record_becomes_a_named_admin() {
    let fixture = TestManager::init().await;
    // Release 0.1.0 signed such a certificate for the shared token, and stored nothing.
    let (key, now, authority) = (PrivateKey::generate().unwrap(), system_now(), fixture.authority());
    let identity = Identity {
        cluster: fixture.cluster().id,
        subject: Subject::Operator(OperatorId::new(now, 7)),
    };
    let certificate = authority
        .sign(
            &PublicKey::from_csr(&key.signing_request().unwrap()).unwrap(),
            &identity,
            now,
            3_600_000,
        )
        .unwrap();
    let credentials = Credentials::new(
        fixture.join_admin().await.unwrap().roots().clone(),
        certificate,
        key,
    )
    .unwrap();

    let mut context = ControlClient::new(channel(&fixture, &credentials).await);
    let listed = context
        .list_operators(wire::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    let row = listed
        .operators
        .iter()
        .find(|row| row.name == format!("context-{}", row.id))
        .unwrap();
    assert_eq!((&*row.role, &*row.status), ("admin", "active"));

    let demotion = update_request(&row.name, |request| {
        request.name = "ann".to_owned();
        request.role = "viewer".to_owned();
    });
    local_admin(&fixture)
        .await
        .update_operator(demotion)
        .await
        .unwrap();
    assert_fails(
        context.list_operators(wire::ListRequest::default()).await,
        Code::PermissionDenied,
        &["ann"],
    );
    let renewed = renew(channel(&fixture, &credentials).await, &credentials)
        .await
        .unwrap();
    assert_matches!(renewed.credentials.identity().subject, Subject::NamedOperator(_));
    fixture.manager.stop().await;
}

#[tokio::test]
async fn shared_token_admits_nobody() {
    let fixture = TestManager::init().await;
    let error = fixture
        .join(&fixture.token(Role::Operator), Role::Operator)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("shoal operator add"), "{error}");
    let request = wire::GetJoinTokenRequest {
        role: "operator".to_owned(),
        ..Default::default()
    };
    assert_fails(
        local_admin(&fixture).await.get_join_token(request).await,
        Code::FailedPrecondition,
        &["shoal operator add"],
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn client_from_before_the_previous_release_is_told_what_to_install() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    let at_level = |announced: u32| {
        let mut request = tonic::Request::new(wire::ListRequest::default());
        request
            .metadata_mut()
            .insert(wire::LEVEL_METADATA, announced.into());
        request
    };
    admin.list_nodes(at_level(level::PREVIOUS)).await.unwrap();
    assert_fails(
        admin.list_nodes(at_level(level::PREVIOUS - 1)).await,
        Code::FailedPrecondition,
        &["install Shoal"],
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn only_the_local_socket_removes_the_last_admin() {
    let fixture = TestManager::init().await;
    let mut ann = named_operator(&fixture, "ann", "admin", &[]).await;
    // An admin who has not used the token yet does not count.
    add_operator(&fixture, add_request("bob", "admin", &[]))
        .await
        .unwrap();
    let demotion = || update_request("ann", |request| request.role = "viewer".to_owned());
    assert_fails(
        ann.update_operator(demotion()).await,
        Code::FailedPrecondition,
        &["no admin"],
    );
    assert_fails(
        ann.revoke_operator(remove_request("ann")).await,
        Code::FailedPrecondition,
        &["no admin"],
    );
    let expiry = update_request("ann", |request| request.expires_in_ms = Some(1_000));
    assert_fails(
        ann.update_operator(expiry).await,
        Code::FailedPrecondition,
        &["no admin"],
    );
    let done = local_admin(&fixture)
        .await
        .update_operator(demotion())
        .await
        .unwrap();
    assert!(done.into_inner().warnings[0].contains("join-token --rotate"));
    assert_eq!(who_am_i(&mut ann).await.unwrap().role, "viewer");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn ca_rotation_revokes_all_operators_but_the_caller() {
    let fixture = TestManager::init().await;
    let (mut ann, mut bob) = (
        named_operator(&fixture, "ann", "admin", &[]).await,
        named_operator(&fixture, "bob", "viewer", &[]).await,
    );
    let pending = add_operator(&fixture, add_request("eve", "admin", &[]))
        .await
        .unwrap();
    // An agent that never connects keeps the rotation in its first stage.
    fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    ann.rotate_ca(wire::RotateCaRequest {
        request_id: new_request_id(),
    })
    .await
    .unwrap();
    // The rotation revokes bob's certificate and eve's unused token. ann can still give bob a new token.
    assert_fails(who_am_i(&mut bob).await, Code::PermissionDenied, &["new token"]);
    fixture.join(&pending, Role::Operator).await.unwrap_err();
    let request = wire::ReplaceOperatorTokenRequest {
        request_id: new_request_id(),
        r#ref: "bob".to_owned(),
    };
    let token = ann
        .replace_operator_token(request)
        .await
        .unwrap()
        .into_inner()
        .token;
    let credentials = fixture
        .join(&token.parse().unwrap(), Role::Operator)
        .await
        .unwrap();
    let (state, key) = (fixture.manager.store.state(), credentials.certificate().key());
    let membership = crate::ca::membership_state(&state, &credentials.identity(), &key);
    assert_eq!(membership, shoal_identity::MembershipState::Current);
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_ends_a_stream_only_when_rights_are_reduced() {
    let leader = TestManager::init().await;
    let follower = leader.add_manager("second").await;
    let mut admin = local_admin(&leader).await;
    let mut ann = named_operator(&follower, "ann", "deployer", &["shop"]).await;
    let mut events = ann
        .watch(wire::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    let grant = vec!["network:proxy".to_owned()];
    admin
        .update_operator(update_request("ann", |request| request.grants_add = grant))
        .await
        .unwrap();
    // More rights: the stream stays open.
    // Keep-alives are two seconds apart, so the stream outlives several checks.
    for _ in 0..2 {
        events.message().await.unwrap().unwrap();
    }
    // Fewer rights, and then a revocation: each ends the stream.
    admin
        .update_operator(update_request("ann", |request| {
            request.role = "viewer".to_owned()
        }))
        .await
        .unwrap();
    assert_fails(
        read_to_end(events).await,
        Code::PermissionDenied,
        &["ann", "reduced"],
    );
    let events = ann
        .watch(wire::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    admin.revoke_operator(remove_request("ann")).await.unwrap();
    assert_fails(
        read_to_end(events).await,
        Code::PermissionDenied,
        &["`events`", "revoked"],
    );
    follower.manager.stop().await;
    leader.manager.stop().await;
}

async fn read_to_end<T>(mut stream: tonic::Streaming<T>) -> Result<(), Status> {
    let drain = async {
        while stream.message().await?.is_some() {}
        Ok(())
    };
    tokio::time::timeout(TEST_TIMEOUT, drain)
        .await
        .expect("the stream ends")
}
