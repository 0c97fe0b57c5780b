use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use shoal_proto::spec::container::MountKind;
use tempfile::TempDir;

use super::DeployedPaths;
use crate::{ComposeInput, ConvertedStack, LoadOptions, convert, load};

/// Creates a project. An entry is `PATH=CONTENT`, or a directory.
fn project(entries: &[&str]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for entry in entries {
        let Some((path, content)) = entry.split_once('=') else {
            fs::create_dir_all(dir.path().join(entry)).unwrap();
            continue;
        };
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    dir
}

/// Converts a file as a deploy does, or returns the first error.
fn deploy(dir: &Path, text: &str, deployed: &DeployedPaths) -> Result<ConvertedStack, String> {
    let options = LoadOptions {
        files: vec![ComposeInput::Text("c.yml".to_owned(), text.to_owned())],
        project_dir: Some(dir.to_path_buf()),
        stack_name: Some("st".to_owned()),
        env: [("HOME".to_owned(), "/nonexistent".to_owned())].into(),
        defers_local_paths: true,
        ..LoadOptions::default()
    };
    let loaded = load(&options).map_err(|report| report.findings.sorted()[0].message.clone())?;
    let (model, findings) = loaded.resolve_local_paths(deployed);
    match findings.can_deploy() {
        true => Ok(convert(&model, "st")),
        false => Err(findings.sorted()[0].message.clone()),
    }
}

/// Returns a file with one service for each list of mounts, named `s0` and so on.
fn file(services: &[&str]) -> String {
    let services = services.iter().enumerate();
    let services = services.map(|(index, mounts)| format!("  s{index}: {{image: x, volumes: [{mounts}]}}\n"));
    format!("services:\n{}", String::from_iter(services))
}

fn convert_with_mounts(dir: &Path, mounts: &str) -> Result<ConvertedStack, String> {
    deploy(dir, &file(&[mounts]), &DeployedPaths::default())
}

/// Describes the volumes and shipped files of each service, with `|` between services.
fn mounts(stack: &ConvertedStack) -> String {
    let services = stack.spec.services.iter().map(|service| {
        let container = &service.template.container;
        let volumes = container.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume {
                name,
                subpath,
                no_copy,
                ..
            } => {
                assert!(no_copy, "a bind mount hides the image's files");
                let source = format!("{name}/{subpath}");
                let mode = if mount.read_only { ":ro" } else { "" };
                Some(format!(
                    "{}:{}{mode}",
                    source.trim_end_matches('/'),
                    mount.destination
                ))
            }
            _ => None,
        });
        let files = container.configs.iter().map(|used| used.file.path.clone());
        Vec::from_iter(volumes.chain(files)).join(" ")
    });
    Vec::from_iter(services).join(" | ")
}

/// Returns the cluster's knowledge after the deploy of `stack`.
fn after(stack: &ConvertedStack) -> DeployedPaths {
    let files = stack
        .spec
        .services
        .iter()
        .flat_map(|service| &service.template.container.configs);
    DeployedPaths {
        volumes: stack
            .data_volumes
            .iter()
            .map(|volume| volume.name.clone())
            .collect(),
        labelled: stack
            .data_volumes
            .iter()
            .map(|volume| volume.path.clone())
            .collect(),
        files: files
            .map(|used| (used.name.clone(), used.file.path.clone()))
            .collect(),
        ..DeployedPaths::default()
    }
}

#[test]
fn data_becomes_a_volume_and_configuration_is_shipped() {
    let dir = project(&[
        "empty",
        "kept/.gitkeep=",
        "conf/a=1",
        "uploads/a=1",
        "pg/PG_VERSION=17",
        "lite/x=SQLite format 3\0",
        "zones/a.db=SOA",
        "state=1",
    ]);
    fs::create_dir(dir.path().join("many")).unwrap();
    (0..=200).for_each(|number| fs::write(dir.path().join(format!("many/{number}")), "").unwrap());
    for (mount, expected) in [
        ("./missing:/x", "st_dir.missing:/x"),
        ("./a/../missing/:/x", "st_dir.missing:/x"),
        ("./empty:/x", "st_dir.empty:/x"),
        ("./kept:/x", "st_dir.kept:/x"),
        ("./pg:/x", "st_dir.pg:/x"),
        ("./uploads:/x", "st_dir.uploads:/x"),
        ("./lite:/x", "st_dir.lite:/x"),
        ("./many:/x", "st_dir.many:/x"),
        ("./conf:/x:rw", "st_dir.conf:/x"),
        ("./conf:/var/lib/mysql", "st_dir.conf:/var/lib/mysql"),
        (
            "{type: bind, source: conf, target: /x, read_only: false}",
            "st_dir.conf:/x",
        ),
        ("./state:/x:rw", "st_file.state/state:/x"),
        ("./state:/x", "/x"),
        ("./conf:/x", "/x/a"),
        ("./zones:/x", "/x/a.db"),
        (
            "./conf:/var/lib/grafana/dashboards",
            "/var/lib/grafana/dashboards/a",
        ),
        ("./pg:/data:ro", "/data/PG_VERSION"),
    ] {
        assert_eq!(
            mounts(&convert_with_mounts(dir.path(), mount).unwrap()),
            expected,
            "{mount}"
        );
    }
}

#[test]
fn each_path_has_one_volume_that_is_the_same_in_every_checkout() {
    let text = file(&[
        "./a/b:/1, ./a.b:/2, ../a/b:/3, ~/a/b:/4, ./new.db:/new.db",
        "./a//b/:/1:ro",
    ]);
    let [one, other] = [project(&[]), project(&[])]
        .map(|dir| deploy(&dir.path().join("app"), &text, &DeployedPaths::default()).unwrap());
    assert_eq!(one.spec, other.spec);
    let known = after(&one);
    assert_eq!(
        Vec::from_iter(&known.labelled),
        ["../a/b", "./a.b", "./a/b", "./new.db", "~/a/b"]
    );
    assert_eq!(known.volumes.len(), 5);
    assert!(
        mounts(&one).ends_with("/new.db:/new.db | st_dir.a.b:/1:ro"),
        "{}",
        mounts(&one)
    );
}

#[test]
fn nested_paths_show_the_same_files() {
    let dir = project(&["d/up/photo=1", "d/key=1", "app/main=1", "app/cache/x=1"]);
    let convert =
        |services: &[&str], deployed: &DeployedPaths| deploy(dir.path(), &file(services), deployed).unwrap();
    let new = DeployedPaths::default();
    let both = convert(
        &["./d:/data, ./d/key:/data/key", "./d/up:/www:ro, ./d/key:/key:ro"],
        &new,
    );
    assert_eq!(
        mounts(&both),
        "st_dir.d:/data st_dir.d.up:/data/up | st_dir.d.up:/www:ro st_dir.d/key:/key:ro"
    );
    assert!(both.data_volumes[0].nested.contains_key(Path::new("up")));
    // The inner volume outlasts its mount, and a volume that exists is never split.
    assert_eq!(
        mounts(&convert(&["./d:/data"], &after(&both))),
        "st_dir.d:/data st_dir.d.up:/data/up"
    );
    let whole = after(&convert(&["./d:/data"], &new));
    assert_eq!(mounts(&convert(&["./d/up:/www"], &whole)), "st_dir.d/up:/www");
    assert_eq!(
        mounts(&convert(&["./app:/app:ro", "./app/cache:/c:rw"], &new)),
        "st_dir.app.cache:/app/cache:ro /app/main | st_dir.app.cache:/c"
    );
}

#[test]
fn the_deployed_choice_holds_in_another_checkout() {
    let (full, bare, kept) = (project(&["d/a=1"]), project(&[]), project(&["d/.gitkeep="]));
    let (text, new) = (file(&["./d:/x"]), DeployedPaths::default());
    let volume = after(&deploy(bare.path(), &text, &new).unwrap());
    assert_eq!(
        mounts(&deploy(full.path(), &text, &volume).unwrap()),
        "st_dir.d:/x"
    );
    assert_eq!(
        mounts(&deploy(bare.path(), &file(&["./d:/x:ro"]), &volume).unwrap()),
        "st_dir.d:/x:ro"
    );
    let shipped = after(&deploy(full.path(), &text, &new).unwrap());
    for lacking in [&bare, &kept] {
        let error = deploy(lacking.path(), &text, &shipped).unwrap_err();
        assert!(error.contains("files that this checkout lacks"), "{error}");
    }
    assert_eq!(
        mounts(&deploy(full.path(), &file(&["./d:/x:rw"]), &shipped).unwrap()),
        "st_dir.d:/x"
    );
    // A shipped placeholder is no configuration.
    let placeholder = after(&deploy(kept.path(), &file(&["./d:/x:ro"]), &new).unwrap());
    assert_eq!(
        mounts(&deploy(kept.path(), &text, &placeholder).unwrap()),
        "st_dir.d:/x"
    );
    let image = DeployedPaths {
        image_volumes: [("st_s0".to_owned(), "/x/".into())].into(),
        ..new
    };
    assert_eq!(
        mounts(&deploy(full.path(), &text, &image).unwrap()),
        "st_dir.d:/x"
    );
}

#[test]
fn a_declaration_gives_the_volume_a_backup() {
    let dir = project(&["d/a=1"]);
    let declare = |body: &str| {
        deploy(
            dir.path(),
            &format!("{}volumes: {{dir.d: {body}}}", file(&["./d:/x"])),
            &DeployedPaths::default(),
        )
    };
    let stack = declare("{x-shoal: {backup: {to: offsite, stop: true}}}").unwrap();
    assert_eq!(stack.spec.services[0].settings.backups[0].volume, "st_dir.d");
    assert!(
        declare("{name: other}")
            .unwrap_err()
            .contains("takes only labels:")
    );
    assert!(
        declare("{driver_opts: {o: bind, type: none, device: ./d}}")
            .unwrap_err()
            .contains("`./d:TARGET:rw`")
    );
}

#[test]
fn sources_and_read_only_mounts_never_become_volumes() {
    let dir = project(&["out", "many", "api/main=1"]);
    std::os::unix::fs::symlink("/etc/passwd", dir.path().join("out/x")).unwrap();
    (0..=200).for_each(|number| fs::write(dir.path().join(format!("many/{number}")), "").unwrap());
    for (mount, expected) in [
        (".:/src:rw", "contains the whole project"),
        ("./out:/x:ro", "the symlink x points outside the directory"),
        ("./many:/x:ro", "exceeds the limit of 200 entries"),
        ("./missing:/x:ro", "create it"),
        ("./nginx.conf:/etc/nginx/nginx.conf", "create it"),
        (
            "{type: bind, source: new, target: /x, bind: {create_host_path: false}}",
            "create it",
        ),
    ] {
        let error = convert_with_mounts(dir.path(), mount).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let built = "services: {api: {image: x, build: ./api, volumes: ['./api:/data:rw']}}";
    assert_eq!(
        mounts(&deploy(dir.path(), built, &DeployedPaths::default()).unwrap()),
        "/data/main"
    );
}

#[test]
fn ships_directory_files_except_those_under_another_mount() {
    let dir = tempfile::tempdir().unwrap();
    let conf = dir.path().join("conf");
    fs::create_dir_all(conf.join("sub")).unwrap();
    for (name, mode) in [("a", 0o644), ("hidden", 0o644), ("sub/key", 0o600)] {
        fs::write(conf.join(name), name).unwrap();
        fs::set_permissions(conf.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    std::os::unix::fs::symlink("a", conf.join("link")).unwrap();
    let converted =
        convert_with_mounts(dir.path(), "'./conf/:/etc/app/:ro', '/etc/hosts:/etc/app/hidden'").unwrap();
    let container = &converted.spec.services[0].template.container;
    let mut configs: Vec<&str> = container
        .configs
        .iter()
        .map(|used| used.file.path.as_str())
        .collect();
    configs.sort_unstable();
    assert_eq!(configs, ["/etc/app/a", "/etc/app/link"]);
    assert_eq!(container.secrets[0].file.path, "/etc/app/sub/key");
    assert!(container.mounts[0].read_only && converted.writable_directories.is_empty());
}

#[test]
fn ships_owner_only_files_as_secrets() {
    let dir = tempfile::tempdir().unwrap();
    for (name, mode) in [("key.pem", 0o600), ("site.conf", 0o640)] {
        let path = dir.path().join(name);
        fs::write(&path, name).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let text =
        "services: {web: {image: x, volumes: ['./key.pem:/etc/key.pem', './site.conf:/etc/site.conf']}}";
    let loaded = load(&LoadOptions {
        files: vec![ComposeInput::Text("c.yml".to_owned(), text.to_owned())],
        project_dir: Some(dir.path().to_path_buf()),
        stack_name: Some("st".to_owned()),
        ..LoadOptions::default()
    });
    let loaded = loaded.unwrap();
    let spec = convert(&loaded.model, "st").spec;
    assert_eq!((spec.secrets.len(), spec.configs.len()), (1, 1));
    let container = &spec.services[0].template.container;
    let (secret, config) = (&container.secrets[0], &container.configs[0]);
    assert_eq!(secret.name, spec.secrets[0].name);
    assert_eq!(
        (secret.file.path.as_str(), secret.file.mode),
        ("/etc/key.pem", 0o600)
    );
    assert!(secret.file.uid.parse::<u32>().is_ok());
    assert_eq!(
        (config.file.path.as_str(), config.file.mode),
        ("/etc/site.conf", 0o444)
    );
    assert_eq!(config.file.uid, "");
}
