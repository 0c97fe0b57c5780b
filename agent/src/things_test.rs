//! Tests of parsing the resources file and attaching generic resources to containers.

use std::fs;
use std::path::Path;

use shoal_proto::generic::{self, Quantity, Wish};
use shoal_proto::task::DesiredState;

use super::Sources;
use crate::assignments::Assigned;
use crate::engine::{ContainerPlan, Networks, plan};
use crate::testing::{assigned, facts};

fn sources(folder: &Path, text: &str) -> Sources {
    let file = folder.join("resources");
    fs::write(&file, text).unwrap();
    Sources {
        file,
        nvidia: folder.join("gpus"),
    }
}

fn with(given: &str) -> Assigned {
    let mut task = assigned(1, DesiredState::Running);
    task.given = generic::parse(given).unwrap();
    task
}

fn made(sources: &Sources, task: &Assigned) -> Result<ContainerPlan, String> {
    let plan = plan(task, &Networks::new(), &facts()).unwrap();
    sources.hand_over(task, plan).map_err(|error| error.to_string())
}

#[test]
fn a_file_says_what_there_is_and_what_a_task_gets_with_it() {
    let folder = tempfile::tempdir().unwrap();
    let text =
        "# cards\ngpu=GPU-1 /dev/nvidia0 /dev/ctl\ngpu=GPU-2 /dev/nvidia1:/dev/x:rw /dev/ctl\n\nlicence=4\n";
    let sources = sources(folder.path(), text);
    let things = sources.read().unwrap().things;
    assert_eq!(generic::words(&things), "gpu=GPU-1,GPU-2 licence=4");

    let container = made(&sources, &with("gpu=GPU-1,GPU-2,licence=2")).unwrap();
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
fn what_the_file_no_longer_has_is_not_handed_over() {
    let folder = tempfile::tempdir().unwrap();
    let sources = sources(folder.path(), "gpu=GPU-1");
    let error = made(&sources, &with("gpu=GPU-2")).unwrap_err();
    assert!(error.contains("no gpu GPU-2 any more"), "{error}");
    fs::remove_file(&sources.file).unwrap();
    assert!(sources.read().unwrap().things.is_empty(), "no file is no error");
}

#[test]
fn a_driver_is_asked_once_for_all_cards_of_a_task() {
    let folder = tempfile::tempdir().unwrap();
    let sources = sources(folder.path(), "gpu=GPU-1,GPU-2,GPU-3 driver=nvidia");
    let mut task = with("gpu=GPU-1,GPU-3");
    let mut wish = Wish::of(Quantity::Count(2));
    wish.capabilities = vec!["compute".to_owned()];
    let template = std::sync::Arc::make_mut(&mut task.template);
    template.generic.insert("gpu".to_owned(), wish);
    let requests = made(&sources, &task).unwrap().requests;
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].driver, "nvidia");
    assert_eq!(requests[0].ids, ["GPU-1", "GPU-3"]);
    assert_eq!(requests[0].capabilities, ["compute", "gpu"]);
}

#[test]
fn cards_of_the_host_are_found_by_their_own_names_unless_the_file_has_some() {
    let folder = tempfile::tempdir().unwrap();
    for (place, name) in [
        ("0000:02:00.0", "GPU-b"),
        ("0000:01:00.0", "GPU-a"),
        ("0000:03:00.0", "GPU-????"),
    ] {
        let card = folder.path().join("gpus").join(place);
        fs::create_dir_all(&card).unwrap();
        let text = format!("Model: \t\t Big\nGPU UUID: \t {name}\nDevice Minor: \t 0\n");
        fs::write(card.join("information"), text).unwrap();
    }
    let found = sources(folder.path(), "licence=1");
    assert_eq!(
        generic::words(&found.read().unwrap().things),
        "gpu=GPU-a,GPU-b licence=1"
    );
    let requests = made(&found, &with("gpu=GPU-b")).unwrap().requests;
    assert_eq!(
        (requests[0].driver.as_str(), requests[0].ids.as_slice()),
        ("nvidia", &["GPU-b".to_owned()][..])
    );
    let declared = sources(folder.path(), "gpu=mine /dev/null");
    assert_eq!(generic::words(&declared.read().unwrap().things), "gpu=mine");
}

#[test]
fn a_line_that_cannot_be_read_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let many: String = (0..=100).map(|number| format!("kind{number}=1\n")).collect();
    for (text, why) in [
        (many.as_str(), "resources:101: more than 100 kinds"),
        ("licence=1\nbig", "resources:2: \"big\" names no kind"),
        ("gpu=a nvidia0", "expected /dev/PATH"),
        ("gpu=a /dev/x:y", "expected /dev/PATH"),
        ("gpu=a /dev/x:/dev/x:all", "expected /dev/PATH"),
        ("gpu=a\ngpu=a", "resources:2: gpu a is named twice"),
        ("gpu=2 driver=nvidia", "gpu=GPU-1,GPU-2 driver=nvidia"),
        ("gpu=a\ngpu=4", "write one count, or names"),
    ] {
        let error = sources(folder.path(), text).read().unwrap_err().to_string();
        assert!(error.contains(why), "{text:?}: {error}");
    }
}
