//! Tests of parsing the resources file and attaching generic resources to containers.
//!
//! A line of the file is `KIND=NAMES` or `KIND=COUNT`, followed by the devices
//! (`HOST[:CONTAINER[:PERMISSIONS]]`) or the `driver=NAME` that a container gets with the resource.

use std::fs;
use std::path::Path;

use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::generic::{self, Quantity, ResourceRequest};

use super::ResourceSources;
use crate::engine::ContainerPlan;
use crate::task::assignments::AssignedTask;
use crate::task::plan::{Networks, plan};
use crate::testing::{assigned, test_node_info};

/// Writes `text` as the resources file in `dir`. `dir/gpus` stands in for the NVIDIA driver's directory.
fn sources(dir: &Path, text: &str) -> ResourceSources {
    let file = dir.join("resources");
    fs::write(&file, text).unwrap();
    ResourceSources {
        file,
        nvidia: dir.join("gpus"),
    }
}

fn task_with_resources(allocated: &str) -> AssignedTask {
    let mut task = assigned(1, DesiredState::Running);
    task.generic_resources = generic::parse(allocated).unwrap();
    task
}

/// Returns the Engine configuration of the task's container, with its resources attached.
fn container_plan(sources: &ResourceSources, task: &AssignedTask) -> Result<ContainerPlan, String> {
    let plan = plan(task, &Networks::new(), &test_node_info()).unwrap();
    sources.attach(task, plan).map_err(|error| error.to_string())
}

#[test]
fn attaches_the_devices_declared_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let text =
        "# cards\ngpu=GPU-1 /dev/nvidia0 /dev/ctl\ngpu=GPU-2 /dev/nvidia1:/dev/x:rw /dev/ctl\n\nlicence=4\n";
    let sources = sources(dir.path(), text);
    let resources = sources.read().unwrap().resources;
    assert_eq!(generic::format_resources(&resources), "gpu=GPU-1,GPU-2 licence=4");

    let container = container_plan(&sources, &task_with_resources("gpu=GPU-1,GPU-2,licence=2")).unwrap();
    let devices: Vec<(&str, &str)> = container
        .spec
        .devices
        .iter()
        .map(|device| (device.host.as_str(), device.container.as_str()))
        .collect();
    let expected = [
        ("/dev/nvidia0", "/dev/nvidia0"),
        ("/dev/ctl", "/dev/ctl"),
        ("/dev/nvidia1", "/dev/x"),
    ];
    assert_eq!(devices, expected);
    let env = ["DOCKER_RESOURCE_GPU=GPU-1,GPU-2", "DOCKER_RESOURCE_LICENCE=2"];
    assert_eq!(container.spec.env, env);
}

#[test]
fn fails_for_a_resource_that_is_no_longer_declared() {
    let dir = tempfile::tempdir().unwrap();
    let sources = sources(dir.path(), "gpu=GPU-1");
    let error = container_plan(&sources, &task_with_resources("gpu=GPU-2")).unwrap_err();
    assert!(
        error.contains("gpu GPU-2 no longer exists on this host"),
        "{error}"
    );
    fs::remove_file(&sources.file).unwrap();
    assert!(
        sources.read().unwrap().resources.is_empty(),
        "a missing file is not an error"
    );
}

#[test]
fn sends_one_device_request_per_driver() {
    let dir = tempfile::tempdir().unwrap();
    let sources = sources(dir.path(), "gpu=GPU-1,GPU-2,GPU-3 driver=nvidia");
    let mut task = task_with_resources("gpu=GPU-1,GPU-3");
    let mut request = ResourceRequest::new(Quantity::Count(2));
    request.capabilities = vec!["compute".to_owned()];
    let template = std::sync::Arc::make_mut(&mut task.template);
    template.generic.insert("gpu".to_owned(), request);
    let requests = container_plan(&sources, &task).unwrap().device_requests;
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].driver, "nvidia");
    assert_eq!(requests[0].ids, ["GPU-1", "GPU-3"]);
    assert_eq!(requests[0].capabilities, ["compute", "gpu"]);
}

#[test]
fn discovers_nvidia_gpus_unless_the_file_declares_gpus() {
    let dir = tempfile::tempdir().unwrap();
    // GPUs are listed in bus order. Question marks mean that the driver has not initialised the GPU yet.
    for (bus_address, name) in [
        ("0000:02:00.0", "GPU-b"),
        ("0000:01:00.0", "GPU-a"),
        ("0000:03:00.0", "GPU-????"),
    ] {
        let gpu_dir = dir.path().join("gpus").join(bus_address);
        fs::create_dir_all(&gpu_dir).unwrap();
        let text = format!("Model: \t\t Big\nGPU UUID: \t {name}\nDevice Minor: \t 0\n");
        fs::write(gpu_dir.join("information"), text).unwrap();
    }
    let discovered = sources(dir.path(), "licence=1");
    assert_eq!(
        generic::format_resources(&discovered.read().unwrap().resources),
        "gpu=GPU-a,GPU-b licence=1"
    );
    let requests = container_plan(&discovered, &task_with_resources("gpu=GPU-b"))
        .unwrap()
        .device_requests;
    assert_eq!(
        (requests[0].driver.as_str(), requests[0].ids.as_slice()),
        ("nvidia", &["GPU-b".to_owned()][..])
    );
    let declared = sources(dir.path(), "gpu=mine /dev/null");
    assert_eq!(
        generic::format_resources(&declared.read().unwrap().resources),
        "gpu=mine"
    );
}

#[test]
fn parse_errors_name_the_line() {
    let dir = tempfile::tempdir().unwrap();
    let many: String = (0..=100).map(|number| format!("kind{number}=1\n")).collect();
    for (text, expected) in [
        (
            many.as_str(),
            "resources:101: too many resource kinds: the limit is 100",
        ),
        ("licence=1\nbig", "resources:2: \"big\" has no resource kind"),
        ("gpu=a nvidia0", "expected /dev/PATH"),
        ("gpu=a /dev/x:y", "expected /dev/PATH"),
        ("gpu=a /dev/x:/dev/x:all", "expected /dev/PATH"),
        ("gpu=a\ngpu=a", "resources:2: gpu a is listed twice"),
        ("gpu=2 driver=nvidia", "gpu=GPU-1,GPU-2 driver=nvidia"),
        ("gpu=a\ngpu=4", "use a single count, or non-numeric names"),
    ] {
        let error = sources(dir.path(), text).read().unwrap_err().to_string();
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}
