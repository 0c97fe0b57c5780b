//! Runs the `shoal stack` commands on Compose files without a cluster, and checks their diagnostics, output
//! formats and exit codes.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

/// Exit code for invalid arguments or an invalid file (`Exit::Usage`).
const USAGE: i32 = 2;

/// A deployable file that produces one warning.
const FILE_WITH_WARNING: &str = "services: {web: {image: nginx, command: 'echo ${WORD}'}}\n";

/// Builds a `shoal stack` command that runs in `folder` with an empty environment.
fn shoal(folder: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.arg("stack").args(arguments);
    command.env_clear().current_dir(folder);
    command
}

/// Runs the command and returns its exit code, standard output and standard error.
fn run(mut command: Command) -> (Option<i32>, String, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().expect("the program starts");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is valid UTF-8");
    (status.code(), text(stdout), text(stderr))
}

/// Creates a temporary directory with `files`, given as pairs of path and content.
fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("the temporary directory is created");
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the directory is created");
        fs::write(path, text).expect("a file is written");
    }
    folder
}

#[test]
fn warnings_fail_only_with_strict() {
    let folder = folder(&[("compose.yaml", FILE_WITH_WARNING), ("word.env", "WORD=hi\n")]);
    let (code, out, stderr) = run(shoal(folder.path(), &["check", "st"]));
    assert_eq!((code, out.as_str()), (Some(0), "st can be deployed: 1 service\n"));
    assert!(
        stderr.starts_with("warning: services.web.command: variable WORD is not set"),
        "{stderr}"
    );
    let (code, out, stderr) = run(shoal(folder.path(), &["check", "--strict", "st"]));
    assert_eq!((code, out.as_str()), (Some(USAGE), ""));
    assert!(
        stderr.starts_with("error: services.web.command: variable WORD is not set"),
        "{stderr}"
    );
    let args = ["check", "--strict", "--env-file", "word.env", "st"];
    let (code, _, stderr) = run(shoal(folder.path(), &args));
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
}

#[test]
fn json_has_one_line_per_finding() {
    let text = "services:\n  web:\n    image: nginx\n    tty: maybe\n    command: echo ${WORD}\n";
    let folder = folder(&[("compose.yaml", text)]);
    let (code, out, _) = run(shoal(folder.path(), &["check", "--format", "json"]));
    assert_eq!(code, Some(USAGE));
    let findings: Vec<Value> = out
        .lines()
        .map(|line| serde_json::from_str(line).expect("each line is JSON"))
        .collect();
    let locations: Vec<String> = findings
        .iter()
        .map(|finding| {
            format!(
                "{} {} {} {}",
                finding["level"], finding["key"], finding["file"], finding["line"]
            )
        })
        .collect();
    let expected = [
        r#""error" "services.web.tty" "compose.yaml" 4"#,
        r#""warning" "services.web.command" "compose.yaml" 5"#,
    ];
    assert_eq!(locations, expected);
}

#[test]
fn config_output_round_trips() {
    let text = "services: {web: {image: nginx, env_file: app.env, environment: [PRICE=$$5]}}\n";
    let folder = folder(&[("shop/compose.yaml", text), ("shop/app.env", "A=1\n")]);
    let (code, printed, _) = run(shoal(folder.path(), &["config", "-c", "shop/compose.yaml"]));
    assert_eq!(code, Some(0));
    assert!(printed.starts_with("name: shop\n"), "{printed}");
    let path = folder.path().join("printed");
    fs::write(&path, &printed).expect("a file is written");
    let mut from_stdin = shoal(folder.path(), &["config", "-c", "-"]);
    from_stdin.stdin(File::open(path).expect("the file was just written"));
    assert_eq!(run(from_stdin), (Some(0), printed, String::new()));
}

#[test]
fn check_and_config_accept_a_build_without_the_flag() {
    let text = "services: {web: {build: ./web}, api: {build: ./api, image: r.example/api}}\n";
    let folder = folder(&[("compose.yaml", text)]);
    let checked = run(shoal(folder.path(), &["check", "--strict", "st"]));
    assert_eq!(
        checked,
        (
            Some(0),
            "st can be deployed: 2 services\n".to_owned(),
            String::new()
        )
    );
    let checked = run(shoal(folder.path(), &["check", "--format", "json", "st"]));
    assert_eq!(checked, (Some(0), String::new(), String::new()));
    let (code, printed, stderr) = run(shoal(folder.path(), &["config"]));
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    assert_eq!(printed.matches("build:").count(), 2, "{printed}");
}

#[test]
fn compose_file_entries_are_merged_in_order() {
    let first = "services: {web: {image: nginx:1}}\n";
    let second = "services: {web: {image: nginx:2}}\n";
    let folder = folder(&[("a.yaml", first), ("b.yaml", second), ("compose.yaml", first)]);
    let mut command = shoal(folder.path(), &["config"]);
    command.env("COMPOSE_FILE", "a.yaml,b.yaml");
    command.env("COMPOSE_PATH_SEPARATOR", ",");
    let (code, printed, stderr) = run(command);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(printed.contains("nginx:2"), "{printed}");
}

#[test]
fn piped_env_file_works_with_the_default_compose_file() {
    let text = "services: {web: {image: nginx, environment: ['PASSWORD=${PASSWORD}']}}\n";
    let folder = folder(&[("compose.yaml", text)]);
    let (reader, mut writer) = std::io::pipe().expect("the pipe is created");
    writer
        .write_all(b"PASSWORD=hunter2\n")
        .expect("the data fits in the pipe buffer");
    drop(writer);
    let mut command = shoal(folder.path(), &["config", "--env-file", "/dev/stdin"]);
    command.stdin(reader);
    let (code, printed, stderr) = run(command);
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    assert!(printed.contains("hunter2"), "{printed}");
}

#[test]
fn loads_dotenv_next_to_the_file_named_by_compose_file() {
    let text = "services: {web: {image: 'nginx:${TAG}-${KIND}'}}\n";
    let folder = folder(&[
        (".env", "COMPOSE_FILE=shop/compose.yaml\nTAG=2\n"),
        ("shop/.env", "TAG=1\nKIND=alpine\n"),
        ("shop/compose.yaml", text),
    ]);
    let (code, printed, stderr) = run(shoal(folder.path(), &["config"]));
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    assert!(printed.contains("nginx:2-alpine"), "{printed}");
}

#[test]
fn prune_rejects_an_empty_file_and_only() {
    let folder = folder(&[
        ("compose.yaml", FILE_WITH_WARNING),
        ("empty.yaml", "services: {}\n"),
    ]);
    for (options, expected) in [
        (["-c", "empty.yaml"], "would remove the whole stack"),
        (["--only", "web"], "leaves the other services unchanged"),
    ] {
        let mut command = shoal(folder.path(), &["deploy", "--prune", "st"]);
        command.args(options);
        let (code, _, stderr) = run(command);
        assert_eq!(code, Some(USAGE), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    }
}
