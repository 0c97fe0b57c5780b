//! Tests that service create, service update and stack deploy enforce the cluster's policy on privileged
//! containers.

use shoal_proto::wire;
use tonic::Code;

use super::api_test::{create, operator, request_id, web};
use crate::testing::House;

#[tokio::test]
async fn what_gives_away_its_node_is_refused_at_each_door_once_the_cluster_says_so() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let asked = wire::GetClusterStatusRequest::default();
    let rules = control.get_cluster_status(asked).await.unwrap().into_inner();
    let mut spec = rules.spec.unwrap();
    assert_eq!(spec.privileged(), wire::Privileged::Allow);
    spec.set_privileged(wire::Privileged::Refuse);
    let change = wire::UpdateClusterRequest {
        request_id: request_id(1),
        spec: Some(spec),
        version: rules.version,
    };
    control.update_cluster(change).await.unwrap();

    let mut near = web();
    let container = near.template.as_mut().unwrap().container.as_mut().unwrap();
    container.engine.as_mut().unwrap().set_pid(wire::Space::Host);
    let plain = control
        .create_service(create(2, web()))
        .await
        .unwrap()
        .into_inner();
    let created = control
        .create_service(create(
            3,
            wire::ServiceSpec {
                name: "other".to_owned(),
                ..near.clone()
            },
        ))
        .await;
    let update = wire::UpdateServiceRequest {
        request_id: request_id(4),
        r#ref: plain.id,
        version: plain.version,
        spec: Some(near.clone()),
        ..Default::default()
    };
    let updated = control.update_service(update).await;
    near.name = "shop_web".to_owned();
    let deploy = wire::DeployStackRequest {
        request_id: request_id(5),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![near],
            ..wire::StackSpec::default()
        }),
        ..wire::DeployStackRequest::default()
    };
    let deployed = control.deploy_stack(deploy).await;
    for (name, error) in [
        ("other", created.unwrap_err()),
        ("web", updated.unwrap_err()),
        ("shop_web", deployed.unwrap_err()),
    ] {
        assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
        for word in [name, "pid: host", "shoal cluster update --privileged allow"] {
            assert!(error.message().contains(word), "{word}: {error}");
        }
    }
    house.manager.stop().await;
}
