//! Tests of which registry credentials the pulls of each service get.

use shoal_core::dispatcher::assignment::assignments_for;
use shoal_proto::object::operator::Operator;
use shoal_proto::spec::container::without_tag;
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use tonic::transport::Channel;

use super::operators::named_operator;
use super::{FakeAgent, create_request, operator, request_id, web_spec};
use crate::dispatcher::ImageQuery;
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::TestManager;

fn credential(user: &str) -> Option<wire::RegistryCredential> {
    Some(wire::RegistryCredential {
        host: "docker.io".to_owned(),
        username: user.to_owned(),
        password: format!("password of {user}"),
    })
}

/// Creates the service `name` with the credential of the user `name`.
async fn deploy(control: &mut ControlClient<Channel>, number: u128, name: &str) {
    let spec = wire::ServiceSpec {
        name: name.to_owned(),
        ..web_spec()
    };
    let request = wire::CreateServiceRequest {
        credential: credential(name),
        ..create_request(number, spec)
    };
    control.create_service(request).await.unwrap();
}

/// Waits until the task of `service` is assigned with the credentials of these users.
async fn assert_users(fixture: &TestManager, agent: &FakeAgent, service: &str, expected: &[&str]) {
    eventually(&format!("{service} pulls as {expected:?}"), || {
        let assigned = assignments_for(&fixture.manager.store.state(), agent.node.parse().unwrap());
        let mut configs = assigned.tasks.values().map(|assignment| &assignment.config);
        configs.any(|config| {
            let users = config.credentials.iter().map(|credential| &*credential.username);
            config.service_name == service && users.eq(expected.iter().copied())
        })
    })
    .await;
}

#[tokio::test]
async fn service_keeps_its_credential_and_falls_back_to_the_cluster() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent = FakeAgent::join(&fixture, "host1").await;
    deploy(&mut control, 1, "a").await;
    deploy(&mut control, 2, "b").await;
    assert_users(&fixture, &agent, "a", &["a", "b"]).await;
    assert_users(&fixture, &agent, "b", &["b"]).await;

    // A login with the credential that the cluster already has protects it from later deploys.
    let login = wire::LoginRegistryRequest {
        request_id: request_id(3),
        credential: credential("b"),
    };
    control.login_registry(login).await.unwrap();
    deploy(&mut control, 4, "c").await;
    assert_users(&fixture, &agent, "c", &["c", "b"]).await;
}

#[tokio::test]
async fn query_without_a_credential_also_tries_that_of_the_repositorys_service() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    deploy(&mut control, 1, "a").await;
    let login = wire::LoginRegistryRequest {
        request_id: request_id(2),
        credential: credential("b"),
    };
    control.login_registry(login).await.unwrap();

    named_operator(&fixture, "ci", "deployer", &["shop"]).await;

    let state = fixture.manager.store.state();
    let users = |deployer: Option<&Operator>, image: &str, given| -> Vec<String> {
        let credentials = ImageQuery::new(&state, deployer, image.to_owned(), given).credentials;
        credentials.into_iter().map(|tried| tried.username).collect()
    };
    let revision = state
        .revision(state.service_named("a").unwrap().revision)
        .unwrap();
    let next = format!("{}:next", without_tag(&revision.template.container.image));
    assert_eq!(users(None, &next, None), ["b", "a"]);
    assert_eq!(users(None, "other/app:1", None), ["b"]);
    assert_eq!(users(None, &next, credential("c")), ["c"]);
    let mut operators = state.operators();
    let outsider = operators.find(|operator| operator.name.as_deref() == Some("ci"));
    assert_eq!(users(Some(outsider.unwrap()), &next, None), ["b"]);
}
