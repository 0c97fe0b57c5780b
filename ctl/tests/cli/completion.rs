//! End-to-end tests of shell completion, with the real binary, the real script and a mock manager.

#[path = "../../src/complete/tests/fake_manager.rs"]
mod manager;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use manager::FakeManager;
use tokio::runtime::Runtime;

/// How long to retry. On a busy machine, single attempts can exceed the CLI's short completion timeout.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Exit code for invalid arguments (`Exit::Usage`).
const USAGE: i32 = 2;

/// A configuration directory without contexts, with a mock manager listening on a socket inside it.
struct Fixture {
    folder: tempfile::TempDir,
    _runtime: Runtime,
}

impl Fixture {
    fn new(manager: FakeManager) -> Self {
        let folder = tempfile::tempdir().expect("the temporary directory is created");
        let runtime = Runtime::new().expect("a runtime starts");
        let _runtime_guard = runtime.enter();
        manager.listen(&folder.path().join("sock"));
        Self {
            folder,
            _runtime: runtime,
        }
    }

    /// Runs `program` with `shoal` on its `PATH` and the mock manager as the default host.
    fn run(&self, program: &Path, arguments: &[&str]) -> Output {
        let folder = program_path()
            .parent()
            .expect("the binary has a parent directory")
            .to_owned();
        let path = format!(
            "{}:{}",
            folder.display(),
            std::env::var("PATH").unwrap_or_default()
        );
        let socket = self.folder.path().join("sock");
        Command::new(program)
            .args(arguments)
            .env("PATH", path)
            .env("SHOAL_CONFIG", self.folder.path())
            .env("SHOAL_HOST", format!("unix://{}", socket.display()))
            .current_dir(self.folder.path())
            .output()
            .expect("the program starts")
    }

    fn shoal(&self, arguments: &[&str]) -> Output {
        self.run(&program_path(), arguments)
    }

    /// Runs the bash completion for `line`, where `words` is bash's tokenisation of it. Returns each reply in
    /// brackets, followed by the `compopt` options.
    fn bash(&self, line: &str, words: &[&str]) -> String {
        let words: Vec<String> = words.iter().map(|word| format!("'{word}'")).collect();
        // Load the script, replace `compopt` with a stub that records its option, and call the completion
        // function with the variables that bash would set.
        let text = format!(
            "source <(shoal completion bash)
             compopt() {{ options+=\" $2\"; }}
             COMP_LINE='{line}' COMP_POINT={} COMP_WORDS=({}) COMP_CWORD={}
             _shoal shoal
             for reply in \"${{COMPREPLY[@]}}\"; do printf '[%s]' \"$reply\"; done
             printf '%s' \"$options\"",
            line.len(),
            words.join(" "),
            words.len() - 1,
        );
        let out = self.run(Path::new("bash"), &["--norc", "--noprofile", "-c", &text]);
        assert_eq!(String::from_utf8_lossy(&out.stderr), "", "{line}");
        String::from_utf8_lossy(&out.stdout).into_owned()
    }
}

fn program_path() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_shoal"))
}

/// Retries until the completion equals `expected`. A completion that times out is empty.
fn retry_until(expected: &str, complete: impl Fn() -> String) {
    let start = Instant::now();
    loop {
        let actual = complete();
        if actual == expected {
            return;
        }
        assert!(start.elapsed() < RETRY_TIMEOUT, "{actual:?} is not {expected:?}");
    }
}

#[test]
fn bash_completes_cluster_object_names() {
    let fixture = Fixture::new(FakeManager::Populated);
    // Each case is the command line, its words as bash splits them, and the output of `Fixture::bash`.
    let cases: &[(&str, &[&str], &str)] = &[
        ("shoal serv", &["shoal", "serv"], "[service]"),
        (
            "shoal service inspect ",
            &["shoal", "service", "inspect", ""],
            "[shop_api][shop_web][web]",
        ),
        (
            "shoal service scale web=3 shop_w",
            &["shoal", "service", "scale", "web", "=", "3", "shop_w"],
            "[shop_web=] nospace",
        ),
        (
            "shoal service scale web=",
            &["shoal", "service", "scale", "web", "=", ""],
            " nospace",
        ),
        // Bash replaces only the text after `=` or `:`.
        (
            "shoal service update --network-add=ba",
            &["shoal", "service", "update", "--network-add", "=", "ba"],
            "[back]",
        ),
        (
            "shoal registry logout registry.example:5",
            &["shoal", "registry", "logout", "registry.example", ":", "5"],
            "[5000]",
        ),
        ("shoal  node rm  h1 ", &["shoal", "node", "rm", "h1", ""], "[h2]"),
        (
            "shoal stack check -c comp",
            &["shoal", "stack", "check", "-c", "comp"],
            " default",
        ),
        (
            "shoal stack check --project-directory=x",
            &["shoal", "stack", "check", "--project-directory", "=", "x"],
            " dirnames",
        ),
    ];
    for (line, words, expected) in cases {
        retry_until(expected, || fixture.bash(line, words));
    }
}

#[test]
fn queries_the_host_on_the_command_line() {
    let fixture = Fixture::new(FakeManager::Populated);
    let other = Fixture::new(FakeManager::OneService("other_web"));
    let socket = other.folder.path().join("sock");
    let socket = socket.display();
    let line = format!("shoal --host unix://{socket} service ps ");
    let path = format!("//{socket}");
    let words = ["shoal", "--host", "unix", ":", &path, "service", "ps", ""];
    retry_until("[other_web]", || fixture.bash(&line, &words));
}

#[test]
fn bash_completes_the_word_up_to_the_cursor() {
    let fixture = Fixture::new(FakeManager::Populated);
    // The cursor is after `shoal nod`. Prints the reply (`node`), directly followed by the registration that
    // `complete -p` lists.
    let text = "source <(shoal completion bash)
         COMP_LINE='shoal nodes ls' COMP_POINT=9 COMP_WORDS=(shoal nodes ls) COMP_CWORD=1
         _shoal shoal; printf '%s' \"${COMPREPLY[*]}\"; complete -p shoal";
    let out = fixture.run(Path::new("bash"), &["--norc", "--noprofile", "-c", text]);
    assert_eq!(
        String::from_utf8_lossy(&out.stdout),
        "nodecomplete -F _shoal shoal\n"
    );
}

#[test]
fn unresponsive_manager_produces_no_output() {
    let fixture = Fixture::new(FakeManager::Unresponsive);
    let missing_host = ["--host", "unix:///nowhere/sock"];
    let line = ["__complete", "--", "service", "inspect", ""];
    let lines = [line.to_vec(), [&missing_host[..], &line[..]].concat()];
    for line in lines {
        let out = fixture.shoal(&line);
        assert_eq!(out.status.code(), Some(0), "{line:?}");
        assert_eq!((out.stdout.len(), out.stderr.len()), (0, 0), "{line:?}: {out:?}");
    }
}

#[test]
fn each_shell_has_a_script_and_install_help() {
    let fixture = Fixture::new(FakeManager::Unresponsive);
    for (shell, install_path) in [
        ("bash", "/usr/local/share/bash-completion/completions/shoal"),
        ("zsh", "/usr/local/share/zsh/site-functions/_shoal"),
        ("fish", "/etc/fish/completions/shoal.fish"),
    ] {
        let script = String::from_utf8(fixture.shoal(&["completion", shell]).stdout)
            .expect("the script is valid UTF-8");
        assert!(script.contains("shoal __complete -- "), "{script}");
        let help = String::from_utf8(fixture.shoal(&["completion", "--help"]).stdout)
            .expect("the help is valid UTF-8");
        assert!(help.contains(install_path), "{help}");
    }

    // `bash -n` checks the syntax of the script.
    let file = fixture.folder.path().join("script");
    std::fs::write(&file, fixture.shoal(&["completion", "bash"]).stdout).expect("the script is written");
    let file = file.to_string_lossy().into_owned();
    let out = fixture.run(Path::new("bash"), &["-n", &file]);
    assert!(out.status.success() && out.stderr.is_empty(), "{out:?}");

    // An unsupported shell is rejected with the list of supported ones.
    let out = fixture.shoal(&["completion", "tcsh"]);
    assert_eq!(out.status.code(), Some(USAGE));
    let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(stderr.contains("bash, zsh, fish"), "{stderr}");
}
