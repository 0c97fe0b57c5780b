//! Tests of the translation, on snapshots of a Swarm with the nodes `a`, `b` and `c`, whose ids are `id-a` and so on.

use serde_json::{Value, json};

use super::control::pinned_specs;
use super::{Swarm, translate};
use crate::migrate::check::ClusterObjects;
use crate::migrate::export;
use crate::migrate::group::Group;

/// Returns a Swarm in which the stack `shop` runs `shop_db`, with the volume `shop_data` on `b`.
fn shop() -> Swarm {
    let node = |name: &str| json!({"ID": format!("id-{name}"), "Description": {"Hostname": name}, "Spec": {"Availability": "active"}});
    let mut swarm = Swarm {
        nodes: ["a", "b", "c"].map(node).into(),
        ..Swarm::default()
    };
    add_service(&mut swarm, "shop", &["back"]);
    container(&mut swarm)["Mounts"] = json!([{"Type": "volume", "Source": "shop_data", "Target": "/data"}]);
    add_task(&mut swarm, 1, "b", "running");
    swarm
}

fn add_service(swarm: &mut Swarm, stack: &str, networks: &[&str]) {
    let labels = json!({"com.docker.stack.namespace": stack});
    let attachments: Value = networks
        .iter()
        .map(|name| json!({"Target": format!("id-{name}"), "Aliases": ["db"]}))
        .collect();
    swarm.networks.extend(networks.iter().map(
        |name| json!({"Id": format!("id-{name}"), "Name": name, "Scope": "swarm", "Driver": "overlay"}),
    ));
    swarm.services.push(json!({
        "ID": stack,
        "ServiceStatus": {"RunningTasks": 1, "DesiredTasks": 1},
        "Spec": {
            "Name": format!("{stack}_db"), "Labels": labels, "Mode": {"Replicated": {"Replicas": 1}},
            "TaskTemplate": {"ContainerSpec": {"Image": "db:1", "Labels": labels}, "Networks": attachments},
        },
    }));
}

fn add_task(swarm: &mut Swarm, slot: u64, node: &str, state: &str) {
    let status = json!({"State": state, "ContainerStatus": {"ContainerID": "1"}});
    let task = json!({"ServiceID": "shop", "Slot": slot, "NodeID": format!("id-{node}"), "DesiredState": state, "Status": status});
    swarm.tasks.push(serde_json::from_value(task).unwrap());
}

fn container(swarm: &mut Swarm) -> &mut Value {
    &mut swarm.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]
}

fn group(swarm: &Swarm) -> Group {
    let mut group = translate::groups(swarm).remove(0);
    ClusterObjects::default().check(&mut group);
    group
}

#[test]
fn stacks_that_share_a_network_or_volume_form_one_group() {
    let mut swarm = shop();
    for (stack, networks) in [
        ("blog", &["front"][..]),
        ("wiki", &["front", "back"]),
        ("alone", &["own"]),
        ("backup", &[]),
    ] {
        add_service(&mut swarm, stack, networks);
    }
    swarm.services[4]["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        container(&mut swarm)["Mounts"].clone();
    let groups = translate::groups(&swarm);
    assert_eq!(
        groups.iter().map(Group::names).collect::<Vec<_>>(),
        [["alone"].into(), ["backup", "blog", "shop", "wiki"].into()]
    );
    assert_eq!(
        Vec::from_iter(&groups[1].ties),
        ["network back", "network front", "volume shop_data"]
    );
}

#[test]
fn live_copy_is_under_the_running_task_and_not_the_newest() {
    let mut swarm = shop();
    add_task(&mut swarm, 1, "c", "failed");
    let workload = group(&swarm).workloads.remove(0);
    assert_eq!(workload.volume_pins()[0].nodes, ["b"]);
    assert_eq!(Vec::from_iter(&workload.findings.copies["shop_data"]), ["b", "c"]);
}

#[test]
fn service_that_has_run_to_its_end_runs_on_neither_side() {
    let mut swarm = shop();
    swarm.tasks.clear();
    add_task(&mut swarm, 1, "b", "complete");
    let group = group(&swarm);
    assert_eq!(group.workloads[0].spec.services[0].settings.mode.scale(), Some(0));
    assert_eq!(
        group.origin.services["shop_db"].spec["Mode"]["Replicated"]["Replicas"],
        0
    );
}

#[test]
fn each_obstacle_blocks_the_move() {
    assert_eq!(group(&shop()).all_blockers().count(), 0);
    let blocks = |expected: &str, change: fn(&mut Swarm)| {
        let mut swarm = shop();
        change(&mut swarm);
        let blockers = crate::migrate::list(group(&swarm).all_blockers());
        assert!(
            blockers.contains(expected),
            "{expected:?} is missing from {blockers:?}"
        );
    };
    blocks("is paused", |swarm| {
        swarm.services[0]["UpdateStatus"]["State"] = "rollback_paused".into()
    });
    blocks("runs 1 of 2", |swarm| {
        swarm.services[0]["ServiceStatus"]["DesiredTasks"] = 2.into()
    });
    blocks("the job shop_db is running", |swarm| {
        swarm.services[0]["JobStatus"] = json!({})
    });
    blocks("data on b, which is down", |swarm| {
        swarm.nodes[1]["Status"]["State"] = "down".into()
    });
    blocks("mount type \"cluster\"", |swarm| {
        container(swarm)["Mounts"][0]["Type"] = "cluster".into()
    });
    blocks("does not support TaskTemplate.ContainerSpec.Future", |swarm| {
        container(swarm)["Future"] = true.into()
    });
    blocks("would select other data", |swarm| {
        container(swarm)["Mounts"][0]["Source"] = "data-{{.Node.ID}}".into()
    });
    blocks("the driver macvlan", |swarm| {
        swarm.networks[0]["Driver"] = "macvlan".into()
    });
    blocks("not 10.9.0.0/28", |swarm| {
        swarm.networks[0]["IPAM"]["Config"] = json!([{"Subnet": "10.9.0.0/28"}])
    });
    blocks("overlaps Shoal's overlay", |swarm| {
        swarm.networks[0]["IPAM"]["Config"] = json!([{"Subnet": "10.255.1.0/24"}])
    });
    blocks("managers listen", |swarm| {
        swarm.services[0]["Endpoint"]["Ports"] = json!([{"TargetPort": 80, "PublishedPort": 4600}])
    });
    blocks("secret key uses a driver", |swarm| {
        swarm
            .secrets
            .push(json!({"ID": "1", "Spec": {"Name": "key", "Driver": {"Name": "vault"}}}));
        container(swarm)["Secrets"] =
            json!([{"SecretID": "1", "SecretName": "key", "File": {"Name": "key"}}]);
    });
}

#[test]
fn way_back_admits_one_host_after_another_and_the_next_move_drops_its_constraints() {
    let mut swarm = shop();
    let spec = &mut swarm.services[0]["Spec"];
    (
        spec["Mode"]["Replicated"]["Replicas"],
        spec["TaskTemplate"]["Placement"],
    ) = (2.into(), json!({"Constraints": ["node.labels.db==1"]}));
    let saved = group(&swarm).origin.services.remove("shop_db").unwrap().spec;
    let steps = pinned_specs(&saved, &["c".to_owned(), "a".to_owned()], &swarm.hosts()).unwrap();
    let summary = |spec: &Value| {
        json!([
            spec["Mode"]["Replicated"]["Replicas"],
            spec["TaskTemplate"]["Placement"]["Constraints"][1]
        ])
    };
    assert_eq!(
        steps.iter().map(summary).collect::<Value>(),
        json!([[1, "node.id==id-c"], [2, "node.id!=id-b"]])
    );
    assert!(pinned_specs(&saved, &["d".to_owned()], &swarm.hosts()).is_err());
    swarm.services[0]["Spec"] = steps[1].clone();
    assert_eq!(group(&swarm).origin.services["shop_db"].spec, saved);
}

#[test]
fn exported_file_has_no_defaults() {
    let group = group(&shop());
    let expected = "name: shop\nservices:\n  db:\n    image: \"db:1\"\n    networks:\n      - back\n    volumes:\n      - \"data:/data\"\n\
        networks:\n  back:\n    external: true\nvolumes:\n  data:\n    name: shop_data\n    external: true\n";
    assert_eq!(
        String::from_utf8_lossy(&export::files_of(&group.workloads[0], &group)["shop.yaml"]),
        expected
    );
}

#[test]
fn export_keeps_text_as_text_and_reports_a_lost_setting() {
    let problems = |swarm: &Swarm| {
        let (group, dir) = (group(swarm), tempfile::tempdir().unwrap());
        export::write_all(&export::files_of(&group.workloads[0], &group), dir.path())
            .map(|()| export::verify(&group.workloads[0], dir.path()))
    };
    let mut swarm = shop();
    container(&mut swarm)["Env"] = json!(["A=${HOME} $$x", "B=", "C=null", "D=a\nb: #c", "E=010", "F"]);
    assert_eq!(problems(&swarm).unwrap(), [""; 0]);
    container(&mut swarm)["Mounts"] =
        json!([{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": [["exec"]]}}]);
    assert!(problems(&swarm).unwrap()[0].contains("cannot express"));
    swarm.services[0]["Spec"]["Labels"]["com.docker.stack.namespace"] = "../outside".into();
    assert!(
        problems(&swarm)
            .unwrap_err()
            .to_string()
            .contains("is not a file name")
    );
}
