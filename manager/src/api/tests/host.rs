//! Tests of bind-mount path checks on nodes, and of sending images to nodes.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. `run_fake_agent` serves the
//! manager's requests from a `disk`: an in-memory map whose keys are the paths and images that exist on the
//! host.

use shoal_proto::object::service::{SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::container::Mount;
use shoal_proto::wire;
use tonic::Code;

use super::bulk_agent::{disk, run_fake_agent};
use super::volume::{web_with_mount, web_with_volume};
use super::{FakeAgent, TEST_TIMEOUT, operator, request_id};
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn deploy_warns_about_missing_bind_mount_paths() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let hosts = [("host1", disk(&["/srv/a"])), ("host2", disk(&[]))];
    let mut agent_tasks = Vec::new();
    for (name, disk) in hosts {
        agent_tasks.push(tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk,
        )));
    }
    let mut number = 0;
    // Returns the warnings of a dry-run deploy that bind-mounts `path`. With `create`, the node would create
    // a missing path.
    let mut warnings = async |path: &str, create| {
        number += 1;
        let bind = wire::BindMount {
            source: path.to_owned(),
            create,
            ..wire::BindMount::default()
        };
        let mut service = web_with_mount(wire::mount::Kind::Bind(bind));
        "shop_web".clone_into(&mut service.name);
        // A single replica would stay on the node with the path.
        let global = ServiceSettings {
            mode: SchedulingMode::Global,
            ..ServiceSettings::default()
        };
        service.settings = Some((&global).into());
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
    let missing_on_one = warnings("/srv/a", false).await;
    assert!(
        missing_on_one[0].contains("/srv/a does not exist on host2, so"),
        "{missing_on_one:?}"
    );
    let missing_on_all = warnings("/srv/b", false).await;
    assert!(
        missing_on_all[0].contains("/srv/b does not exist on any eligible node"),
        "{missing_on_all:?}"
    );
    assert_eq!(warnings("/etc/timezone", false).await, [""; 0]);
    let created_on_one = warnings("/srv/a", true).await;
    assert!(
        created_on_one[0].contains("host2, so tasks there start with an empty"),
        "{created_on_one:?}"
    );
    assert_eq!(
        warnings("/srv/b", true).await,
        [""; 0],
        "the path is created on the node"
    );
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

/// Returns a service of the stack `shop` that mounts `volumes`, with `change` applied.
fn with_volumes(name: &str, volumes: &[&str], change: fn(&mut TaskTemplate)) -> wire::ServiceSpec {
    let mut spec = ServiceSpec::try_from(web_with_volume("unused")).unwrap();
    spec.name = format!("shop_{name}");
    let mounts = volumes.iter().map(|volume| Mount {
        destination: format!("/{volume}"),
        ..ServiceSpec::try_from(web_with_volume(volume))
            .unwrap()
            .template
            .container
            .mounts
            .remove(0)
    });
    spec.template.container.mounts = mounts.collect();
    change(&mut spec.template);
    wire::ServiceSpec::from(&spec)
}

#[tokio::test]
async fn dry_run_ranks_the_nodes_for_volumes_that_belong_together() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let (mut agent_tasks, mut ids) = (Vec::new(), Vec::new());
    for (name, paths) in [("host1", &["/srv/a"][..]), ("host2", &[]), ("host3", &["/srv/a"])] {
        let agent = FakeAgent::join(&fixture, name).await;
        agent_tasks.push(tokio::spawn(run_fake_agent(agent, disk(paths))));
        let nodes = control.list_nodes(wire::ListRequest::default()).await;
        let all = nodes
            .unwrap()
            .into_inner()
            .nodes
            .into_iter()
            .map(|row| row.node.unwrap().id);
        let new = Vec::from_iter(all.filter(|id| !ids.contains(id)));
        ids.extend(new);
    }
    let services = vec![
        with_volumes("db", &["rows"], |template| {
            template
                .placement
                .constraints
                .push("node.hostname!=host1".to_owned())
        }),
        with_volumes("backup", &["rows", "files"], |_| {}),
        with_volumes("app", &["files"], |template| {
            let bind = wire::BindMount {
                source: "/srv/a".to_owned(),
                ..wire::BindMount::default()
            };
            let mut spec = ServiceSpec::try_from(web_with_mount(wire::mount::Kind::Bind(bind))).unwrap();
            spec.template.container.mounts[0].read_only = true;
            template
                .container
                .mounts
                .append(&mut spec.template.container.mounts);
        }),
    ];
    let deploy = wire::DeployStackRequest {
        request_id: request_id(1),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            services,
            ..wire::StackSpec::default()
        }),
        dry_run: true,
        ..wire::DeployStackRequest::default()
    };
    let expected = wire::VolumeGroup {
        volumes: ["files", "rows"].map(str::to_owned).into(),
        services: ["shop_app", "shop_backup", "shop_db"].map(str::to_owned).into(),
        node_ids: ids.into_iter().rev().take(2).collect(),
    };
    assert_eq!(
        control
            .deploy_stack(deploy)
            .await
            .unwrap()
            .into_inner()
            .volume_groups,
        [expected]
    );
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn sends_an_image_unless_the_node_already_has_it() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let node_disk = disk(&[]);
    let agent_task = tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "host1").await,
        node_disk.clone(),
    ));
    // Sends the image `web:1` to `node`, with `chunks` as its data.
    let mut send = async |node: &str, chunks: &[&str]| {
        use wire::send_image_up::Message as Part;
        let start = wire::SendImageStart {
            image: "web:1".to_owned(),
            node: node.to_owned(),
        };
        let chunks = chunks.iter().map(|piece| Part::Piece(piece.as_bytes().to_vec()));
        let messages = std::iter::once(Part::Start(start)).chain(chunks);
        let messages: Vec<_> = messages
            .map(|message| wire::SendImageUp {
                message: Some(message),
            })
            .collect();
        // If the node already has the image, keep the client stream open, so that only the node's response
        // can end the call.
        let keep_open = node == "host1" && node_disk.lock().unwrap().contains_key("web:1");
        let messages = futures::stream::iter(messages);
        if keep_open {
            let messages = futures::StreamExt::chain(messages, futures::stream::pending());
            return control.send_image(messages).await.map(drop);
        }
        control.send_image(messages).await.map(drop)
    };
    assert_eq!(send("unknown", &[]).await.unwrap_err().code(), Code::NotFound);
    // The fake agent stores the image's data in `mountpoint`.
    send("host1", &["lay", "ers"]).await.unwrap();
    assert_eq!(node_disk.lock().unwrap()["web:1"].mountpoint, "layers");
    // The node has the image now, so a second transfer ends early and changes nothing.
    tokio::time::timeout(TEST_TIMEOUT, send("host1", &["ignored"]))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(node_disk.lock().unwrap()["web:1"].mountpoint, "layers");
    agent_task.abort();
    fixture.manager.stop().await;
}
