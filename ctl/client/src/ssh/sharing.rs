//! Lets tunnels share one SSH login, so that a person authenticates once and a server's rate limit is not reached.
//!
//! The first tunnel leaves a control master behind, which exits a minute after its last use. A setup that is logged in
//! lends its own master instead, and one that would have to prompt borrows the tunnels' master.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use shoal_proto::digest::Digest;

use super::{Destination, PromptNeeded, Prompts};

/// Options with which `ssh` fails if its master is gone, instead of logging in.
pub const MASTER_ONLY: &[&str] = &["-o", "BatchMode=yes", "-o", "ProxyCommand=false"];

/// The limit for a response through a master, whose host may have died since the login.
pub const SHARED_TIMEOUT: Duration = Duration::from_secs(5);

/// The path of a socket has about 100 bytes, and `ssh` appends 17 while it creates one.
const DIRECTORY_BYTES_MAX: usize = 68;

/// The control sockets of this process's own logins, by URL.
static LENT: Mutex<BTreeMap<String, PathBuf>> = Mutex::new(BTreeMap::new());

/// Makes the tunnels to `destination` use the master at `socket` for as long as that exists.
pub fn lend_connection(destination: &Destination, socket: PathBuf) {
    LENT.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(destination.url(), socket);
}

/// The user's SSH configuration for one destination.
#[derive(Debug, Clone, Default)]
pub struct SshSettings {
    has_jump_host: bool,
    /// The host in `ProxyJump`, unless that names several.
    pub(super) jump_host: Option<Destination>,
    /// `None` if the user shares connections already, or there is no private directory.
    socket: Option<PathBuf>,
    is_lent: bool,
}

impl SshSettings {
    /// Reads the settings with `ssh -G`. If that fails, the login reports why.
    pub async fn read(destination: &Destination) -> Self {
        let own = Self::read_own(destination).await;
        let lent = LENT
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&destination.url())
            .cloned();
        let lent = lent.filter(|socket| socket.exists());
        Self {
            is_lent: lent.is_some(),
            socket: lent.or(own.socket),
            ..own
        }
    }

    /// Like [`Self::read`], but ignores a lent master.
    pub(super) async fn read_own(destination: &Destination) -> Self {
        let Ok(output) = destination.command(&["-G"]).stdin(Stdio::null()).output().await else {
            return Self::default();
        };
        let text = String::from_utf8_lossy(&output.stdout);
        let is_set = |key: &str| {
            text.lines().any(|line| {
                line.strip_prefix(key)
                    .is_some_and(|value| value.starts_with(' ') && value != " none")
            })
        };
        let jump_host = text.lines().find_map(|line| line.strip_prefix("proxyjump "));
        let name = data_encoding::HEXLOWER.encode(&Digest::of(&output.stdout).as_bytes()[..8]);
        let directory = private_directory().filter(|_| output.status.success() && !is_set("controlpath"));
        Self {
            has_jump_host: is_set("proxyjump") || is_set("proxycommand"),
            jump_host: jump_host
                .filter(|_| is_set("proxyjump"))
                .and_then(|host| host.parse().ok()),
            socket: directory.map(|directory| directory.join(name)),
            is_lent: false,
        }
    }

    /// Fails if a login that may not prompt could hang instead, so that the caller repeats it with prompts. `BatchMode` does
    /// not reach the `ssh` for a jump host, which then waits at the terminal unseen.
    pub fn check_unattended(&self) -> Result<(), PromptNeeded> {
        match self.has_jump_host && Prompts::detect() == Prompts::Allowed {
            true => Err(PromptNeeded(
                "the login to its jump host may need a prompt".to_owned(),
            )),
            false => Ok(()),
        }
    }

    /// Returns the options of an `ssh` that should find a master, and must not prompt if it finds none.
    pub fn unattended_options(&self) -> &'static [&'static str] {
        match self.check_unattended() {
            Ok(()) => Prompts::Never.ssh_options(),
            Err(_) => MASTER_ONLY,
        }
    }

    /// Returns the control socket of the master, if one is running.
    pub fn master(&self) -> Option<&Path> {
        self.socket.as_deref().filter(|socket| socket.exists())
    }

    pub(super) fn is_logged_in(&self) -> bool {
        self.master().is_some()
    }

    /// Returns the options that use the master, or start it.
    pub(super) fn options(&self) -> Vec<String> {
        let options = |socket: &Path| {
            let path = socket.to_string_lossy().replace('%', "%%");
            ["-S", &path, "-o", "ControlMaster=auto", "-o", "ControlPersist=60"].map(str::to_owned)
        };
        self.socket.as_deref().into_iter().flat_map(options).collect()
    }

    /// Stops using a master that does not work, such as one to a host that has rebooted. Its open tunnels continue.
    pub(super) async fn log_out(&self, destination: &Destination) {
        if let Some(socket) = self.socket.as_deref().filter(|_| !self.is_lent) {
            let options = self.options();
            let mut stop = destination.command(&["-O", "stop", &options[0], &options[1]]);
            stop.stdin(Stdio::null()).output().await.ok();
            std::fs::remove_file(socket).ok();
        }
    }
}

/// Returns a directory that only this user can enter.
fn private_directory() -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let parent = std::env::var_os("XDG_RUNTIME_DIR").map_or_else(|| PathBuf::from("/tmp"), PathBuf::from);
    let directory = parent.join(format!("shoal-ssh-{user}"));
    DirBuilder::new().mode(0o700).create(&directory).ok();
    let found = directory.symlink_metadata().ok()?;
    let is_private = found.is_dir() && found.uid() == user && found.mode() & 0o777 == 0o700;
    (is_private && directory.as_os_str().len() <= DIRECTORY_BYTES_MAX).then_some(directory)
}
