//! Tests of the commands that must tell the live copy of a volume from a stale one.

use shoal_proto::backup::Checksum;
use shoal_proto::id::VolumeId;
use shoal_proto::object::volume::Volume;
use shoal_proto::spec::container::LOCAL_PATH_LABEL;
use tempfile::TempDir;

use super::backup::{assert_exit, received};
use super::*;

/// Returns the copy of `shop_dir.d` on a node. That of h3 is stale.
fn copy_on(node: &str) -> wire::VolumeRow {
    let at = Timestamp::from_ms(7);
    let record = Volume::new(
        VolumeId::new(at, 1),
        "shop_dir.d",
        NodeId::new(at, 1),
        ServiceId::new(at, 7),
    );
    wire::VolumeRow {
        name: record.name.clone(),
        node_id: format!("id-{node}"),
        hostname: node.to_owned(),
        stack_name: "shop".to_owned(),
        answered: true,
        known: (node != "h3").then(|| (&record).into()),
        is_stale: node == "h3",
        seen: Some(wire::VolumeSeen {
            labels: [(LOCAL_PATH_LABEL.to_owned(), "./d".to_owned())].into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Runs a command for which the manager lists the copies on `nodes`.
async fn run_with(args: &str, nodes: &[&str]) -> (TempDir, Output) {
    let listing = wire::ListVolumesResponse {
        volumes: nodes.iter().map(|node| copy_on(node)).collect(),
        ..Default::default()
    };
    let piece = wire::VolumePiece {
        bytes: Checksum::default().finish().to_vec(),
        ..Default::default()
    };
    let (folder, child) = start(args, move |method| match method {
        "GetStack" => Ok(stack(&[revision(1, 1)])),
        "ListVolumes" => Ok(listing.encode_to_vec()),
        "BackupVolume" => Ok(piece.encode_to_vec()),
        _ => Ok(Vec::new()),
    });
    (folder, wait_for_exit(child).await)
}

#[tokio::test]
async fn backup_takes_the_live_copy_and_names_a_stale_one() {
    for (flag, nodes, code, message, requested) in [
        (
            "",
            &["h1", "h3"][..],
            0,
            "backed up volume shop_dir.d on node h1:",
            Some("id-h1"),
        ),
        (
            "--node h3 ",
            &["h3"],
            0,
            "warning: node h3 has a stale copy",
            Some("h3"),
        ),
        ("", &["h3"], USAGE, "shop_dir.d on node h3 (stale copy)", None),
        // Each replica has a live copy, so the manager asks for a node.
        ("", &["h1", "h2"], 0, "", Some("")),
    ] {
        let (folder, output) = run_with(&format!("volume backup {flag}-o out shop_dir.d"), nodes).await;
        assert_exit(&output, code, message);
        let request: Option<wire::BackupVolumeRequest> = received(&folder, "BackupVolume");
        assert_eq!(request.map(|request| request.node).as_deref(), requested);
        assert_eq!(folder.path().join("out").exists(), code == 0);
    }
}

#[tokio::test]
async fn removals_name_the_role_of_each_copy() {
    let live = "  shoal volume rm --node h1 shop_dir.d    # live copy\n";
    let stale = "  shoal volume rm --node h3 shop_dir.d    # stale copy\n";
    for (args, nodes, code, message) in [
        (
            "volume rm --node h1 shop_dir.d",
            &["h1"][..],
            USAGE,
            "on node h1 (live copy)",
        ),
        (
            "volume rm --node h3 shop_dir.d",
            &["h3"],
            USAGE,
            "on node h3 (stale copy)",
        ),
        ("volume rm --force shop_dir.d", &["h1", "h3"], USAGE, stale),
        (
            "stack rm shop",
            &["h1", "h3"],
            0,
            "on node h1 (live copy), volume shop_dir.d on node h3 (stale copy)",
        ),
        ("stack rm shop", &["h1", "h3"], 0, live),
        ("stack rm shop", &["h1", "h3"], 0, stale),
        ("volume ls", &["h1"], 0, "replaces ./d"),
    ] {
        let (folder, output) = run_with(args, nodes).await;
        assert_exit(&output, code, message);
        assert!(!folder.path().join("RemoveVolume").exists());
    }
}

#[tokio::test]
async fn removing_a_node_names_the_volumes_that_stay_on_its_disk() {
    let node = Node {
        id: NodeId::new(Timestamp::ZERO, 3),
        meta: Meta::default(),
        plan: Default::default(),
        status: Default::default(),
    };
    let listing = wire::ListVolumesResponse {
        volumes: vec![copy_on("h3")],
        ..Default::default()
    };
    let output = run("node rm --force h3", move |method| match method {
        "GetNode" => Ok(wire::Node::from(&node).encode_to_vec()),
        "ListVolumes" => Ok(listing.encode_to_vec()),
        _ => Ok(Vec::new()),
    });
    assert_exit(&output.await, 0, "keeps these volumes on its disk: shop_dir.d");
}
