//! Tests of bind-mount path checks on nodes, and of sending images to nodes.

use shoal_proto::wire;
use tonic::Code;

use super::api_test::{Agent, SOON, operator, request_id};
use super::volume_test::{answer, disk, web_with};
use crate::testing::House;

#[tokio::test]
async fn what_hosts_lack_of_the_folders_that_tasks_are_to_see_is_told_when_a_stack_is_deployed() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let hosts = [("one", disk(&["/srv/a"])), ("two", disk(&[]))];
    let mut answering = Vec::new();
    for (name, disk) in hosts {
        answering.push(tokio::spawn(answer(Agent::come(&house, name).await, disk)));
    }
    let mut number = 0;
    let mut warnings = async |path: &str, create| {
        number += 1;
        let bind = wire::BindMount {
            source: path.to_owned(),
            create,
            ..wire::BindMount::default()
        };
        let mut service = web_with(wire::mount::Kind::Bind(bind));
        "shop_web".clone_into(&mut service.name);
        let spec = wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![service],
            ..wire::StackSpec::default()
        };
        let deploy = wire::DeployStackRequest {
            request_id: request_id(number),
            spec: Some(spec),
            dry_run: true,
            ..wire::DeployStackRequest::default()
        };
        control.deploy_stack(deploy).await.unwrap().into_inner().warnings
    };
    let some = warnings("/srv/a", false).await;
    assert!(some[0].contains("/srv/a is not on two, where"), "{some:?}");
    let none = warnings("/srv/b", false).await;
    assert!(
        none[0].contains("no node that could run it has /srv/b"),
        "{none:?}"
    );
    assert_eq!(warnings("/srv/b", true).await, [""; 0], "it is made there");
    answering.iter().for_each(tokio::task::JoinHandle::abort);
    house.manager.stop().await;
}

#[tokio::test]
async fn an_image_reaches_the_node_it_is_sent_to_and_is_not_waited_for_where_it_is() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let there = disk(&[]);
    let answering = tokio::spawn(answer(Agent::come(&house, "one").await, there.clone()));
    let mut send = async |node: &str, pieces: &[&str]| {
        use wire::send_image_up::Message as Part;
        let start = wire::SendImageStart {
            image: "web:1".to_owned(),
            node: node.to_owned(),
        };
        let pieces = pieces.iter().map(|piece| Part::Piece(piece.as_bytes().to_vec()));
        let said = std::iter::once(Part::Start(start)).chain(pieces);
        let said: Vec<_> = said
            .map(|message| wire::SendImageUp {
                message: Some(message),
            })
            .collect();
        // If the node already has the image, keep the client stream open, so that only the node's response
        // can end the call.
        let endless = node == "one" && there.lock().unwrap().contains_key("web:1");
        let said = futures::stream::iter(said);
        if endless {
            let said = futures::StreamExt::chain(said, futures::stream::pending());
            return control.send_image(said).await.map(drop);
        }
        control.send_image(said).await.map(drop)
    };
    assert_eq!(send("none", &[]).await.unwrap_err().code(), Code::NotFound);
    send("one", &["lay", "ers"]).await.unwrap();
    assert_eq!(there.lock().unwrap()["web:1"].mountpoint, "layers");
    tokio::time::timeout(SOON, send("one", &["again"]))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(there.lock().unwrap()["web:1"].mountpoint, "layers");
    answering.abort();
    house.manager.stop().await;
}
