//! Helpers that create private network namespaces and run commands in them.

use std::fs::{File, read_link};
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

const PATIENCE: Duration = Duration::from_secs(20);

/// A network namespace that stands in for a host or a container. It is destroyed on drop, or when the test
/// process is killed.
pub(crate) struct Space {
    holder: Child,
}

impl Space {
    pub(crate) fn new() -> Self {
        let holder = Command::new("unshare")
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("unshare runs");
        let space = Self { holder };
        // The holder starts in this thread's namespace, which `within` may have changed.
        let ours = read_link("/proc/thread-self/ns/net").expect("proc");
        until("a namespace (these tests need root)", || {
            read_link(space.file()).is_ok_and(|theirs| theirs != ours)
        });
        space.run("ip link set lo up");
        space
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
    pub(crate) fn within<T: Send>(&self, story: impl AsyncFnOnce() -> T + Send) -> T {
        let space = File::open(self.file()).expect("the namespace");
        let thread = || {
            move_into_link_name_space(space.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may");
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("runtime");
            runtime.block_on(story())
        };
        let ended = std::thread::scope(|scope| scope.spawn(thread).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a shell command in the namespace and returns its stdout. Panics if it fails.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        self.attempt(command)
            .unwrap_or_else(|cried| panic!("{command}: {cried}"))
    }

    /// Runs a shell command in the namespace. Returns its stdout on success and its stderr on failure.
    pub(crate) fn attempt(&self, command: &str) -> Result<String, String> {
        let space = format!("--net={}", self.file());
        told(Command::new("nsenter").arg(space).args(["sh", "-c", command]))
    }

    /// Starts a background command in the namespace. It is killed when the returned value is dropped.
    pub(crate) fn start(&self, command: &str) -> Running {
        let space = format!("--net={}", self.file());
        let command = format!("exec {command}");
        let child = Command::new("nsenter")
            .arg(space)
            .args(["sh", "-c", &command])
            .stdin(Stdio::piped())
            .spawn();
        Running(child.expect("nsenter runs"))
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let _ended = self.holder.wait();
    }
}

/// A child process that is killed on drop.
pub(crate) struct Running(Child);

impl Running {
    /// Writes a line to the standard input of the process.
    pub(crate) fn send_line(&mut self, line: &str) {
        let stdin = self.0.stdin.as_mut().expect("stdin is piped");
        writeln!(stdin, "{line}").expect("the process reads its input");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _sent = self.0.kill();
        let _ended = self.0.wait();
    }
}

/// Runs an async closure in a new network namespace.
#[track_caller]
pub(crate) fn alone(story: impl AsyncFnOnce() + Send) {
    Space::new().within(story);
}

/// Runs a shell command in the current thread's namespace and returns its stdout. Panics if it fails.
#[track_caller]
pub(crate) fn run(command: &str) -> String {
    told(Command::new("sh").args(["-c", command])).unwrap_or_else(|cried| panic!("{command}: {cried}"))
}

fn told(command: &mut Command) -> Result<String, String> {
    let out = command.output().expect("it runs");
    if !out.status.success() {
        return Err(String::from_utf8_lossy(&out.stderr).into_owned());
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

/// Polls until the condition holds. Panics after `PATIENCE`.
#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < end, "never: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
