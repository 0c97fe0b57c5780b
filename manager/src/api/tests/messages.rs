//! Tests that warnings and errors are true, and name their cause and the next step.

use shoal_proto::object::service::{NetworkTarget, ServiceSpec, TaskNetwork};
use shoal_proto::wire;

use super::{operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// Returns the stack `shop`, whose service `shop_web` has the alias `web` on the network `shop_net`.
fn shop(edit: impl FnOnce(&mut ServiceSpec)) -> wire::StackSpec {
    let mut service = ServiceSpec::try_from(web_spec()).unwrap();
    "shop_web".clone_into(&mut service.name);
    service.template.networks = vec![TaskNetwork {
        network: NetworkTarget::Named("shop_net".to_owned()),
        aliases: vec!["web".to_owned()],
        driver_options: Default::default(),
    }];
    edit(&mut service);
    wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![(&service).into()],
        networks: vec![wire::NetworkSpec {
            name: "shop_net".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn deploy_request(number: u128, spec: &wire::StackSpec, dry_run: bool) -> wire::DeployStackRequest {
    wire::DeployStackRequest {
        request_id: request_id(number),
        spec: Some(spec.clone()),
        dry_run,
        ..Default::default()
    }
}

#[track_caller]
fn assert_any_contains(lines: &[String], expected: &str) {
    assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
}

#[tokio::test]
async fn plan_deploy_and_why_warn_about_a_hostname_that_hides_the_service() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let spec = shop(|service| service.template.container.hostname = Some("web".to_owned()));
    let expected = "the hostname web hides the service's name";
    for (number, dry_run) in [(1, true), (2, false)] {
        let deployed = control.deploy_stack(deploy_request(number, &spec, dry_run)).await;
        assert_any_contains(&deployed.unwrap().into_inner().warnings, expected);
    }
    let why = wire::GetExplanationRequest {
        r#ref: "shop_web".to_owned(),
        ..Default::default()
    };
    assert_any_contains(
        &control.get_explanation(why).await.unwrap().into_inner().facts,
        expected,
    );
    fixture.manager.stop().await;
}
