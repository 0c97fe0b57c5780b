//! Tests of bind, volume, tmpfs and image mounts, as seen from inside the container.
//!
//! `assert_output(script, change, expected)` runs `script` in a busybox container of the service `web`, after
//! `change` has edited the task's settings `t`, and compares its output. The image contains the file
//! `/data/from-image`. All tests use one private Engine, `shared()`, so named volumes outlive a container.

use shoal_proto::object::service::TaskTemplate;
use shoal_proto::spec::container::{Mount, MountKind};

use shoal_agent::engine::{Engine as _, EngineError};
use shoal_agent::task::plan::{Networks, plan};

use crate::bed::{IMAGE, block_on, shared, shell_with, test_node_info};
use crate::container_spec::assert_output;

#[test]
fn tmpfs_is_writable_on_a_read_only_root() {
    let change = |t: &mut TaskTemplate| {
        t.container.read_only = true;
        t.container.mounts = vec![Mount {
            destination: "/scratch".to_owned(),
            read_only: false,
            kind: MountKind::Tmpfs {
                size_bytes: 1 << 20,
                mode: 0o750,
                options: String::new(),
            },
        }];
    };
    let script = "touch /x 2>/dev/null || echo root is read-only; touch /scratch/x && echo scratch is not; \
                  df -k /scratch | tail -1 | awk '{print $2}'; stat -c %a /scratch";
    assert_output(script, change, "root is read-only\nscratch is not\n1024\n750");
}

#[test]
fn bind_mount_can_be_read_only_or_create_its_source() {
    let bed = shared();
    let (existing, absent) = (bed.dir.join("there"), bed.dir.join("absent/deep"));
    std::fs::create_dir_all(&existing).expect("directory");
    std::fs::write(existing.join("file"), "content\n").expect("file");
    let bind = |source: &std::path::Path, destination: &str, read_only, create| Mount {
        destination: destination.to_owned(),
        read_only,
        kind: MountKind::Bind {
            source: source.to_string_lossy().into_owned(),
            propagation: "rprivate".to_owned(),
            create,
            recursion: Default::default(),
        },
    };
    let mounts = vec![
        bind(&existing, "/ro", true, false),
        bind(&absent, "/{{.Service.Name}}", false, true),
    ];
    let script = "cat /ro/file; touch /ro/x 2>/dev/null || echo read-only; echo hi > /web/out";
    assert_output(script, |t| t.container.mounts = mounts, "content\nread-only");
    assert_eq!(
        std::fs::read_to_string(absent.join("out")).expect("written"),
        "hi\n"
    );
    let missing = shell_with("true", |t| {
        t.container.mounts = vec![bind("/nowhere/at/all".as_ref(), "/x", false, false)]
    });
    let container_plan = plan(&missing, &Networks::new(), &test_node_info()).expect("plan");
    let error = block_on(bed.engine.create(&container_plan)).expect_err("a missing source is rejected");
    assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
}

#[test]
fn volumes_keep_data_copy_the_images_and_may_be_anonymous() {
    let volume = |name: &str, destination: &str, no_copy| Mount {
        destination: destination.to_owned(),
        read_only: false,
        kind: MountKind::Volume {
            name: name.to_owned(),
            driver: String::new(),
            driver_options: Default::default(),
            labels: [("kind".to_owned(), "test".to_owned())].into(),
            no_copy,
            subpath: String::new(),
        },
    };
    // A named volume keeps its data and labels. Its name may be a template.
    assert_output(
        "echo kept > /v/f",
        |t| t.container.mounts = vec![volume("{{.Service.Name}}-data", "/v", false)],
        "",
    );
    assert_output(
        "cat /v/f",
        |t| t.container.mounts = vec![volume("web-data", "/v", false)],
        "kept",
    );
    assert_eq!(
        shared().docker(&["volume", "inspect", "-f", "{{.Labels.kind}}", "web-data"]),
        "test"
    );
    // A new volume gets the image's files, unless `no_copy` is set.
    assert_output(
        "ls /data",
        |t| t.container.mounts = vec![volume("copied", "/data", false)],
        "from-image",
    );
    assert_output(
        "ls /data",
        |t| t.container.mounts = vec![volume("bare", "/data", true)],
        "",
    );
    // An empty name creates an anonymous volume.
    let before = shared().docker(&["volume", "ls", "-q"]);
    assert_output(
        "touch /v/x && echo ok",
        |t| t.container.mounts = vec![volume("", "/v", false)],
        "ok",
    );
    assert_eq!(
        shared().docker(&["volume", "ls", "-q"]),
        before,
        "an anonymous volume is removed with its container"
    );
}

fn bind(source: &str, destination: &str, propagation: &str) -> Mount {
    Mount {
        destination: destination.to_owned(),
        read_only: false,
        kind: MountKind::Bind {
            source: source.to_owned(),
            propagation: propagation.to_owned(),
            create: false,
            recursion: Default::default(),
        },
    }
}

#[test]
fn applies_bind_mount_propagation() {
    // The test bed mounts this directory with shared propagation.
    let source = shared().dir.join("shared").to_string_lossy().into_owned();
    for (propagation, expected) in [
        ("rshared", "shared"),
        ("rslave", "master"),
        ("rprivate", ""),
        ("", ""),
    ] {
        let change = |t: &mut TaskTemplate| t.container.mounts = vec![bind(&source, "/p", propagation)];
        // Print the mount's propagation tag from mountinfo. A slave mount is tagged `master`, a private one
        // not at all.
        let script = "grep ' / /p ' /proc/self/mountinfo | grep -oE ' (shared|master):' | tr -d ' :'";
        assert_output(script, change, expected);
    }
    let wrong = shell_with("true", |t| {
        t.container.mounts = vec![bind(&source, "/p", "sideways")];
    });
    let container_plan = plan(&wrong, &Networks::new(), &test_node_info()).expect("plan");
    let error = block_on(shared().engine.create(&container_plan)).expect_err("no such propagation");
    assert!(
        error
            .to_string()
            .contains("bind mount propagation \"sideways\": expected one of private"),
        "{error}"
    );
}

/// Returns a mount at `/v` of an anonymous volume, after applying `change` to it.
fn volume(change: impl FnOnce(&mut MountKind)) -> Mount {
    let mut kind = MountKind::Volume {
        name: String::new(),
        driver: String::new(),
        driver_options: [].into(),
        labels: [].into(),
        no_copy: false,
        subpath: String::new(),
    };
    change(&mut kind);
    Mount {
        destination: "/v".to_owned(),
        read_only: false,
        kind,
    }
}

#[test]
fn driver_options_apply_to_named_and_anonymous_volumes() {
    for volume_name in ["", "optioned"] {
        let mount = volume(|kind| {
            let MountKind::Volume {
                name, driver_options, ..
            } = kind
            else {
                return;
            };
            volume_name.clone_into(name);
            let options = [("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=2m,mode=0711")];
            *driver_options = options
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into();
        });
        assert_output(
            "df -k /v | tail -1 | awk '{print $1, $2}'; stat -c %a /v",
            |t| t.container.mounts = vec![mount],
            "tmpfs 2048\n711",
        );
    }
}

#[test]
fn mounts_a_volume_read_only() {
    let mut mount = volume(|kind| {
        if let MountKind::Volume { name, .. } = kind {
            "read-only-data".clone_into(name);
        }
    });
    mount.read_only = true;
    let script = "touch /v/x 2>/dev/null || echo read-only";
    assert_output(script, |t| t.container.mounts = vec![mount], "read-only");
}

#[test]
fn volume_subpath_requires_api_1_45() {
    let with_subpath = |path: &str| {
        volume(|kind| {
            if let MountKind::Volume { name, subpath, .. } = kind {
                "parted".clone_into(name);
                path.clone_into(subpath);
            }
        })
    };
    let whole = with_subpath("");
    assert_output(
        "mkdir /v/deep; echo part > /v/deep/f",
        |t| t.container.mounts = vec![whole],
        "",
    );
    assert_mount_requires_api(
        45,
        with_subpath("deep"),
        ("cat /v/f", "part"),
        "subpath of a volume",
    );
}

#[test]
fn image_mount_requires_api_1_48() {
    let mount = Mount {
        destination: "/v".to_owned(),
        read_only: false,
        kind: MountKind::Image {
            image: IMAGE.to_owned(),
            subpath: "bin".to_owned(),
        },
    };
    let script = "touch /v/x 2>/dev/null || ls /v/busybox";
    assert_mount_requires_api(48, mount, (script, "/v/busybox"), "an image mount");
}

/// Asserts that the script prints `expected` on Engine API 1.`minor_min` or newer, and that an older Engine
/// rejects the mount with an error that contains `name`.
fn assert_mount_requires_api(minor_min: u32, mount: Mount, (script, expected): (&str, &str), name: &str) {
    let task = shell_with(script, |t| t.container.mounts = vec![mount]);
    let bed = shared();
    let api = block_on(bed.engine.info()).expect("info").api;
    let minor: u32 = api.split_once('.').expect("version").1.parse().expect("number");
    if minor >= minor_min {
        assert_eq!(bed.run(&task).1.trim(), expected);
        return;
    }
    let container_plan = plan(&task, &Networks::new(), &test_node_info()).expect("plan");
    let error =
        block_on(bed.engine.create(&container_plan)).expect_err("this Engine does not support the mount");
    assert!(
        matches!(&error, EngineError::UnsupportedFeature { .. }) && error.to_string().contains(name),
        "{error}"
    );
}

#[test]
fn tmpfs_without_options_uses_the_engine_defaults() {
    let mount = Mount {
        destination: "/scratch".to_owned(),
        read_only: false,
        kind: MountKind::Tmpfs {
            size_bytes: 0,
            mode: 0,
            options: String::new(),
        },
    };
    let script = "stat -c %a /scratch; grep ' /scratch ' /proc/mounts | cut -d' ' -f1";
    assert_output(script, |t| t.container.mounts = vec![mount], "1777\ntmpfs");
}

#[test]
fn applies_tmpfs_owner_and_exec_options() {
    let mount = Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::Tmpfs {
            size_bytes: 1 << 20,
            mode: 0o755,
            options: "uid=1009,gid=1010,exec".to_owned(),
        },
    };
    // Print the mode and owner, the size in KiB, and 1 if the mount is `noexec`.
    let script = "stat -c '%a %u %g' /data; df -k /data | tail -1 | awk '{print $2}'; \
                  grep ' /data ' /proc/mounts | grep -c noexec";
    assert_output(
        script,
        |t| t.container.mounts = vec![mount],
        "755 1009 1010\n1024\n0",
    );
}
