//! Tests that service create, service update and stack deploy enforce the cluster's policy on privileged
//! containers.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. `web_spec` is the service `web`
//! with one replica. The number in `create_request` and `request_id` is the request's idempotency key.

use shoal_proto::wire;
use tonic::Code;

use super::operators::{Control, new_request_id};
use super::{create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// Reads the cluster's settings, applies `edit`, and writes them back.
async fn edit_policy(control: &mut Control, edit: impl FnOnce(&mut wire::ClusterSpec)) {
    let request = wire::GetClusterStatusRequest::default();
    let status = control.get_cluster_status(request).await.unwrap().into_inner();
    let mut spec = status.spec.unwrap();
    edit(&mut spec);
    let change = wire::UpdateClusterRequest {
        request_id: new_request_id(),
        spec: Some(spec),
        version: status.version,
        ingress_subnet: String::new(),
        keep_open: String::new(),
    };
    control.update_cluster(change).await.unwrap();
}

#[tokio::test]
async fn rejects_privileged_services_when_the_policy_forbids_them() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    edit_policy(&mut control, |spec| spec.set_privileged(wire::Privileged::Refuse)).await;

    // A service in the host's PID namespace is rejected on create, update and deploy.
    let mut privileged = web_spec();
    let container = privileged.template.as_mut().unwrap().container.as_mut().unwrap();
    container.engine.as_mut().unwrap().set_pid(wire::Space::Host);
    let unprivileged = control
        .create_service(create_request(2, web_spec()))
        .await
        .unwrap()
        .into_inner();
    let created = control
        .create_service(create_request(
            3,
            wire::ServiceSpec {
                name: "api".to_owned(),
                ..privileged.clone()
            },
        ))
        .await;
    let update = wire::UpdateServiceRequest {
        request_id: request_id(4),
        r#ref: unprivileged.id,
        version: unprivileged.version,
        spec: Some(privileged.clone()),
        ..Default::default()
    };
    let updated = control.update_service(update).await;
    privileged.name = "shop_web".to_owned();
    let deploy = wire::DeployStackRequest {
        request_id: request_id(5),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![privileged],
            ..wire::StackSpec::default()
        }),
        ..wire::DeployStackRequest::default()
    };
    let deployed = control.deploy_stack(deploy.clone()).await;
    for (name, error) in [
        ("api", created.unwrap_err()),
        ("web", updated.unwrap_err()),
        ("shop_web", deployed.unwrap_err()),
    ] {
        assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
        for expected in [name, "pid: host", "shoal cluster update --allow option:pid"] {
            assert!(error.message().contains(expected), "{expected}: {error}");
        }
    }

    // An exception for this option lets the deploy through.
    edit_policy(&mut control, |spec| {
        spec.allowed_host_access.push("option:pid".to_owned())
    })
    .await;
    control.deploy_stack(deploy).await.unwrap();
    fixture.manager.stop().await;
}
