//! Tests of a deploy whose file mounts a relative directory with data.

use shoal_proto::object::node::{NodePlan, NodeState, NodeStatus};
use shoal_proto::object::stack::FILLED_FROM_LABEL;
use shoal_proto::spec::container::LOCAL_PATH_LABEL;
use tempfile::TempDir;

use super::backup::assert_exit;
use super::*;

const DEPLOY: &str = "deploy --pull never --detach";

/// Runs a command in a project with data. The cluster has one node, whose Engine has the version 20.10.
async fn run_with(mount: &str, args: &str, volumes: wire::ListVolumesResponse) -> (TempDir, Output) {
    let folder = tempfile::tempdir().expect("the directory is created");
    let file = format!("name: shop\nservices: {{db: {{image: a, volumes: ['{mount}']}}}}");
    std::fs::create_dir(folder.path().join("d")).expect("the directory is created");
    for (name, content) in [("compose.yaml", file.as_str()), ("d/table", "rows")] {
        std::fs::write(folder.path().join(name), content).expect("a file is written");
    }
    let node = Node {
        id: NodeId::new(Timestamp::ZERO, 1),
        meta: Meta::default(),
        plan: NodePlan::default(),
        status: NodeStatus {
            state: NodeState::Ready,
            description: Some(NodeDescription {
                hostname: "h1".to_owned(),
                engine_version: "20.10.24".to_owned(),
                ..NodeDescription::default()
            }),
            ..NodeStatus::default()
        },
    };
    let nodes = wire::ListNodesResponse {
        nodes: vec![wire::NodeRow {
            node: Some((&node).into()),
            ..wire::NodeRow::default()
        }],
        ..wire::ListNodesResponse::default()
    };
    let (folder, child) = start_in(folder, args, move |method| match method {
        "DeployStack" => Ok(deployed_with_nodes()),
        "GetStack" => Ok(stack(&[revision(2, 2)])),
        "ListNodes" => Ok(nodes.encode_to_vec()),
        "ListVolumes" => Ok(volumes.encode_to_vec()),
        _ => Ok(Vec::new()),
    });
    (folder, wait_for_exit(child).await)
}

/// Returns a deploy's response that places the volumes on the only node.
fn deployed_with_nodes() -> Vec<u8> {
    let mut response =
        wire::StackDeployed::decode(deployed_network().as_slice()).expect("the response is valid");
    response.volume_groups.push(wire::VolumeGroup {
        volumes: ["shop_dir.d", "shop_file.d.table"].map(str::to_owned).into(),
        services: vec!["shop_db".to_owned()],
        node_ids: vec![NodeId::new(Timestamp::ZERO, 1).to_string()],
    });
    response.encode_to_vec()
}

/// Returns a listing with the volume of `./d`, which has no record.
fn listing(labels: &[&str]) -> wire::ListVolumesResponse {
    let row = wire::VolumeRow {
        name: "shop_dir.d".to_owned(),
        hostname: "h1".to_owned(),
        stack_name: "shop".to_owned(),
        seen: Some(wire::VolumeSeen {
            labels: labels
                .iter()
                .map(|label| ((*label).to_owned(), "./d".to_owned()))
                .collect(),
            ..wire::VolumeSeen::default()
        }),
        ..wire::VolumeRow::default()
    };
    wire::ListVolumesResponse {
        volumes: vec![row],
        ..wire::ListVolumesResponse::default()
    }
}

#[tokio::test]
async fn only_the_first_real_deploy_fills_the_volume() {
    let none = wire::ListVolumesResponse::default;
    for (args, volumes, message, is_filled) in [
        (DEPLOY, none(), "the local ./d is no longer the live one", true),
        (
            "deploy --pull never --dry-run",
            none(),
            "so it becomes volume shop_dir.d",
            false,
        ),
        ("stack diff --pull never", none(), "a deploy copies ./d", false),
        (
            DEPLOY,
            listing(&[LOCAL_PATH_LABEL]),
            "./d has local changes",
            false,
        ),
    ] {
        let (folder, output) = run_with("./d:/data", args, volumes).await;
        assert_exit(&output, 0, message);
        assert_eq!(folder.path().join("RestoreVolume").exists(), is_filled, "{args}");
    }
}

#[tokio::test]
async fn a_deploy_that_would_lack_data_is_refused() {
    let mount = wire::ComposeMount {
        project: "shop".to_owned(),
        source: "/srv/shop/d".to_owned(),
        hostname: "h1".to_owned(),
    };
    let compose = wire::ListVolumesResponse {
        compose_mounts: vec![mount],
        ..wire::ListVolumesResponse::default()
    };
    for (mount, volumes, message) in [
        (
            "./d:/data",
            compose,
            "in /srv/shop/d on node h1: move the project with `shoal migrate`",
        ),
        ("./d:/data", listing(&[FILLED_FROM_LABEL]), "was interrupted"),
        (
            "./d/table:/table:rw",
            wire::ListVolumesResponse::default(),
            "needs Docker Engine 26",
        ),
    ] {
        let (folder, output) = run_with(mount, DEPLOY, volumes).await;
        assert_exit(&output, USAGE, message);
        assert!(!folder.path().join("RestoreVolume").exists());
        let sent = backup::received::<wire::DeployStackRequest>(&folder, "DeployStack");
        assert!(sent.is_none_or(|request| request.dry_run));
    }
}

#[tokio::test]
async fn a_path_that_can_be_neither_shipped_nor_a_volume_is_refused() {
    for (mount, message) in [
        ("./none:/x:ro", "cannot be read on this machine"),
        (".:/x", "contains the whole project"),
    ] {
        for command in [DEPLOY, "stack check"] {
            let (folder, output) = run_with(mount, command, wire::ListVolumesResponse::default()).await;
            assert_exit(&output, USAGE, message);
            let sent = backup::received::<wire::DeployStackRequest>(&folder, "DeployStack");
            assert!(sent.is_none_or(|request| request.dry_run));
        }
    }
}

#[tokio::test]
async fn removing_the_stack_with_its_volumes_keeps_the_data() {
    let (folder, output) = run_with(
        "./d:/data",
        "down --volumes --force",
        listing(&[LOCAL_PATH_LABEL]),
    )
    .await;
    assert_exit(&output, 0, "volumes kept with their data: volume shop_dir.d");
    assert!(!folder.path().join("RemoveVolume").exists());
}
