//! Helpers that create private network namespaces and run commands in them.

use std::fs::{File, read_link};
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A network namespace that stands in for a host or a container. It is destroyed on drop, or when the test
/// process is killed.
pub(crate) struct NetNamespace {
    holder: Child,
}

impl NetNamespace {
    pub(crate) fn new() -> Self {
        let holder = Command::new("unshare")
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("unshare runs");
        let namespace = Self { holder };
        // The holder starts in this thread's namespace, which `within` may have changed.
        let current = read_link("/proc/thread-self/ns/net").expect("proc");
        wait_until("a namespace (these tests need root)", || {
            read_link(namespace.file()).is_ok_and(|created| created != current)
        });
        namespace.run("ip link set lo up");
        namespace
    }

    /// Returns the PID of the process that keeps the namespace alive.
    pub(crate) fn pid(&self) -> u32 {
        self.holder.id()
    }

    fn file(&self) -> String {
        format!("/proc/{}/ns/net", self.pid())
    }

    /// Runs an async closure on a new thread inside the namespace.
    #[track_caller]
    pub(crate) fn within<T: Send>(&self, body: impl AsyncFnOnce() -> T + Send) -> T {
        let namespace = File::open(self.file()).expect("the namespace");
        let thread = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("enter the network namespace (requires root)");
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("runtime");
            runtime.block_on(body())
        };
        let result = std::thread::scope(|scope| scope.spawn(thread).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a shell command in the namespace and returns its stdout. Panics if it fails.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        self.try_run(command)
            .unwrap_or_else(|stderr| panic!("{command}: {stderr}"))
    }

    /// Runs a shell command in the namespace. Returns its stdout on success and its stderr on failure.
    pub(crate) fn try_run(&self, command: &str) -> Result<String, String> {
        let namespace = format!("--net={}", self.file());
        capture_output(Command::new("nsenter").arg(namespace).args(["sh", "-c", command]))
    }

    /// Starts a background command in the namespace. It is killed when the returned value is dropped.
    pub(crate) fn start(&self, command: &str) -> ChildGuard {
        let namespace = format!("--net={}", self.file());
        let command = format!("exec {command}");
        let child = Command::new("nsenter")
            .arg(namespace)
            .args(["sh", "-c", &command])
            .stdin(Stdio::piped())
            .spawn();
        ChildGuard(child.expect("nsenter runs"))
    }
}

impl Drop for NetNamespace {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let _ended = self.holder.wait();
    }
}

/// A child process that is killed on drop.
pub(crate) struct ChildGuard(Child);

impl ChildGuard {
    /// Writes a line to the standard input of the process.
    pub(crate) fn send_line(&mut self, line: &str) {
        let stdin = self.0.stdin.as_mut().expect("stdin is piped");
        writeln!(stdin, "{line}").expect("the process reads its input");
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _sent = self.0.kill();
        let _ended = self.0.wait();
    }
}

/// Runs an async closure in a new network namespace.
#[track_caller]
pub(crate) fn in_new_namespace(body: impl AsyncFnOnce() + Send) {
    NetNamespace::new().within(body);
}

/// Runs a shell command in the current thread's namespace and returns its stdout. Panics if it fails.
#[track_caller]
pub(crate) fn run(command: &str) -> String {
    capture_output(Command::new("sh").args(["-c", command]))
        .unwrap_or_else(|stderr| panic!("{command}: {stderr}"))
}

fn capture_output(command: &mut Command) -> Result<String, String> {
    let out = command.output().expect("the command starts");
    if !out.status.success() {
        return Err(String::from_utf8_lossy(&out.stderr).into_owned());
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

/// Polls until the condition holds. Panics after `TIMEOUT`.
#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
