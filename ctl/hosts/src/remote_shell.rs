//! Runs commands as root on a host, over one shared SSH connection.
//!
//! The first `ssh` is the control master, or borrows a running one, so the user authenticates once. Its remote command
//! creates a staging directory, waits until this process exits or is killed, and then deletes the directory. Every word
//! of a remote command is quoted, and secrets travel on standard input.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, bail};
use shoal_client::ssh::{
    Destination, MASTER_ONLY, PromptNeeded, PromptTurn, Prompts, SHARED_TIMEOUT, SshSettings, attach_stream,
    failure, lend_connection, open_terminal, share_jump_host,
};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The remote command of the first `ssh`. The scripts here are single lines without backslashes, because the login shell,
/// which may be csh or fish, reads them first.
const HOLD_STAGING: &str = r#"dir=$(mktemp -d /var/tmp/shoal-setup.XXXXXX) || exit; echo "shoal-ready $(id -u) $dir"; cat >/dev/null; flock "$dir" rm -rf "$dir""#;
const SOCKET: &str = "ssh";
const BE_MASTER: &[&str] = &["-o", "ControlMaster=yes", "-o", "ControlPersist=no"];
const USE_MASTER: &[&str] = &["-o", "ControlMaster=no"];
const READY_MARK: &str = "shoal-ready ";

/// Wraps every root command. The output is collected, so that a lost connection cannot kill the command halfway with
/// SIGPIPE. The first lock makes a repeated run wait for such a command, and the second delays the staging's deletion.
/// `flock` creates a missing file, so the path ends with `/.`: a command whose staging is already deleted fails.
const RUN_TO_THE_END: &str = r#"export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH; lock=$1; dir=$2; shift 2; output=$(flock -o "$lock" flock -o "$dir/." "$@" 2>&1); status=$?; printf %s "$output"; exit $status"#;
const SETUP_LOCK: &str = "/run/shoal-setup.lock";

/// Prints a zero byte before a command starts. sudo-rs discards the input that arrives with the password, so the
/// command's input waits for that byte.
const MARK_START: &str = r#"head -c 1 /dev/zero; exec "$@""#;

/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;

/// How the login user becomes root.
#[derive(Clone)]
enum Elevation {
    NotNeeded,
    Sudo,
    SudoWithPassword(String),
}

/// A logged-in connection to a host. Dropping it disconnects.
pub struct RemoteShell {
    destination: Destination,
    settings: SshSettings,
    /// The master's control socket.
    socket: PathBuf,
    /// Holds the socket, unless the master is borrowed.
    _control: Option<TempDir>,
    _first: Child,
    /// A directory on the host for uploads.
    pub staging: String,
    elevation: Elevation,
}

impl RemoteShell {
    /// Logs in, and checks that the user is root or may use `sudo`.
    pub async fn open(destination: &Destination, prompts: Prompts) -> anyhow::Result<Self> {
        let _turn = PromptTurn::take(prompts).await;
        let (mut shell, is_root) = Self::log_in(destination, prompts).await?;
        if !is_root {
            shell.elevate(prompts).await?;
        }
        Ok(shell)
    }

    /// Like [`Self::open`], for another login to the same host. Asks for the password of `sudo` only if that has changed.
    pub(crate) async fn reopen(&self, prompts: Prompts) -> anyhow::Result<Self> {
        let _turn = PromptTurn::take(prompts).await;
        let (mut shell, is_root) = Self::log_in(&self.destination, prompts).await?;
        shell.elevation = self.elevation.clone();
        if !is_root && shell.try_sudo().await.is_err() {
            shell.elevate(prompts).await?;
        }
        Ok(shell)
    }

    /// Like [`Self::open`], but needs `sudo` only if the user cannot write to `path`. For [`Self::stream`].
    pub async fn open_for(destination: &Destination, path: &str, prompts: Prompts) -> anyhow::Result<Self> {
        let _turn = PromptTurn::take(prompts).await;
        let (mut shell, is_root) = Self::log_in(destination, prompts).await?;
        if !is_root && shell.execute(&["test", "-w", path], b"").await.is_err() {
            shell.elevate(prompts).await?;
        }
        Ok(shell)
    }

    /// Also returns whether the user is root.
    async fn log_in(destination: &Destination, prompts: Prompts) -> anyhow::Result<(Self, bool)> {
        let settings = SshSettings::read(destination).await;
        if prompts == Prompts::Never {
            settings.check_unattended()?;
        } else if let Some(socket) = settings.master() {
            let options = [USE_MASTER, MASTER_ONLY].concat();
            let borrowing = Self::start(destination, &settings, socket, None, &options);
            if let Ok(Ok(started)) = timeout(SHARED_TIMEOUT, borrowing).await {
                return Ok(started);
            }
        }
        let control = tempfile::tempdir().context("cannot create a temporary directory")?;
        let socket = control.path().join(SOCKET);
        let proxy = match prompts {
            Prompts::Allowed => share_jump_host(&settings).await?,
            Prompts::Never => Vec::new(),
        };
        let mut options = [BE_MASTER, prompts.ssh_options()].concat();
        options.extend(proxy.iter().map(String::as_str));
        Self::start(destination, &settings, &socket, Some(control), &options).await
    }

    /// Starts the first `ssh`, and waits for the staging directory.
    async fn start(
        destination: &Destination,
        settings: &SshSettings,
        socket: &Path,
        control: Option<TempDir>,
        options: &[&str],
    ) -> anyhow::Result<(Self, bool)> {
        let mut first = spawn(
            with_socket(destination, socket, options),
            &["sh", "-c", HOLD_STAGING],
        )?;
        let Some((user_id, staging)) = read_ready_line(&mut first).await else {
            let output = first.wait_with_output().await?;
            bail!(failure::explain(
                destination,
                &String::from_utf8_lossy(&output.stderr)
            ));
        };
        lend_connection(destination, socket.to_owned());
        let shell = Self {
            destination: destination.clone(),
            settings: settings.clone(),
            socket: socket.to_owned(),
            _control: control,
            _first: first,
            staging,
            elevation: Elevation::NotNeeded,
        };
        Ok((shell, user_id == "0"))
    }

    /// Returns whether the connection is still open. The master deletes its socket when it exits.
    pub(crate) fn is_connected(&self) -> bool {
        self.socket.exists()
    }

    async fn elevate(&mut self, prompts: Prompts) -> anyhow::Result<()> {
        self.elevation = Elevation::Sudo;
        let mut result = self.try_sudo().await;
        if prompts == Prompts::Allowed && result.as_ref().is_err_and(anyhow::Error::is::<PromptNeeded>) {
            let terminal = console::Term::read_write_pair(open_terminal()?, open_terminal()?);
            terminal.write_str(&format!("sudo password of {}: ", self.destination))?;
            let password = tokio::task::spawn_blocking(move || terminal.read_secure_line());
            self.elevation = Elevation::SudoWithPassword(password.await??);
            result = self.try_sudo().await;
        }
        result
    }

    async fn try_sudo(&self) -> anyhow::Result<()> {
        let Err(output) = self.run(&["true"], "").await.map_err(|error| error.to_string()) else {
            return Ok(());
        };
        let message = format!(
            "the user cannot become root ({}): log in as root, or as a user with sudo. Without a terminal, sudo must need \
             no password",
            output.lines().next().unwrap_or_default()
        );
        // sudo and sudo-rs word this failure differently, and neither has an exit code for it.
        let is_installed = self.execute(&["sh", "-c", "command -v sudo"], b"").await.is_ok();
        match is_installed && matches!(self.elevation, Elevation::Sudo) {
            true => bail!(PromptNeeded(message)),
            false => bail!(message),
        }
    }

    /// Runs a command as root with `input` on its standard input, and returns its standard output and error together.
    /// If the command fails, they are the error's message.
    pub async fn run(&self, words: &[&str], input: &str) -> anyhow::Result<String> {
        let (sudo, password) = self.sudo();
        let words = [
            sudo,
            &["sh", "-c", RUN_TO_THE_END, "sh", SETUP_LOCK, &self.staging],
            words,
        ]
        .concat();
        let mut child = spawn(self.command(), &words)?;
        if let Some(password) = password
            && let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), &mut child.stdout)
        {
            // If sudo fails, its exit code and message report that.
            stdin.write_all(password.as_bytes()).await.ok();
            // After a wrong password, sudo reads until its input ends.
            child.stdin = (!input.is_empty()).then_some(stdin);
            await_start(stdout).await.ok();
        }
        self.finish(child, input.as_bytes()).await
    }

    /// Like [`Self::run`], for the text of a shell script.
    pub async fn run_script(&self, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let words = [
            &["sh", "-c", r#"sh -c "$(cat)" shoal "$@" </dev/null"#, "sh"],
            arguments,
        ]
        .concat();
        self.run(&words, script).await
    }

    /// Sends `content` to a command of the login user, which runs in the staging directory.
    pub async fn upload(&self, content: &[u8], words: &[&str]) -> anyhow::Result<()> {
        let words = [
            &[
                "sh",
                "-c",
                r#"cd "$1" && shift && exec "$@""#,
                "sh",
                &self.staging,
            ],
            words,
        ]
        .concat();
        self.execute(&words, content).await.map(drop)
    }

    /// Starts a command, and returns a stream to its standard input and output. It ends when the stream is closed.
    pub async fn stream(&self, words: &[&str]) -> anyhow::Result<UnixStream> {
        let (sudo, password) = self.sudo();
        // A migration shows no live display, and should outlast its master.
        let mut command = self.command_with(Prompts::Never.ssh_options());
        let mut stream = attach_stream(command.arg(shell_words::join([sudo, words].concat())))?;
        command
            .kill_on_drop(false)
            .spawn()
            .map_err(failure::not_started)?;
        // The command holds the other end of the stream, which would hide the exit of ssh.
        drop(command);
        if let Some(password) = password {
            stream.write_all(password.as_bytes()).await?;
            await_start(&mut stream)
                .await
                .context("sudo did not start the command")?;
        }
        Ok(stream)
    }

    /// Returns the words that precede a command, and the line that precedes its input.
    fn sudo(&self) -> (&'static [&'static str], Option<String>) {
        match &self.elevation {
            Elevation::NotNeeded => (&[], None),
            Elevation::Sudo => (&["env", "LC_ALL=C", "sudo", "-n"], None),
            // With `-k`, sudo always reads the first line, which would otherwise reach the command.
            Elevation::SudoWithPassword(password) => (
                &["sudo", "-k", "-S", "-p", "", "sh", "-c", MARK_START, "sh"],
                Some(format!("{password}\n")),
            ),
        }
    }

    /// Returns an `ssh` that uses the shared connection.
    fn command(&self) -> Command {
        self.command_with(self.settings.unattended_options())
    }

    fn command_with(&self, options: &[&str]) -> Command {
        with_socket(&self.destination, &self.socket, &[USE_MASTER, options].concat())
    }

    async fn execute(&self, words: &[&str], input: &[u8]) -> anyhow::Result<String> {
        self.finish(spawn(self.command(), words)?, input).await
    }

    async fn finish(&self, mut child: Child, input: &[u8]) -> anyhow::Result<String> {
        let stdin = child.stdin.take();
        // A command that exits without reading its input reports its own error.
        let write = async move { stdin?.write_all(input).await.ok() };
        let output = tokio::join!(write, child.wait_with_output()).1?;
        let (stdout, stderr) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        match output.status.code() {
            Some(0) => Ok(stdout.into_owned()),
            Some(SSH_FAILED) | None => bail!(failure::explain(&self.destination, &stderr)),
            Some(code) => match format!("{stdout}\n{stderr}").trim() {
                "" => bail!("a command exited with code {code}"),
                text => bail!("{text}"),
            },
        }
    }
}

/// Reads up to the byte that [`MARK_START`] prints.
async fn await_start(output: &mut (impl AsyncRead + Unpin)) -> std::io::Result<()> {
    while output.read_u8().await? != 0 {}
    Ok(())
}

/// Returns an `ssh` with the control socket at `socket`.
fn with_socket(destination: &Destination, socket: &Path, options: &[&str]) -> Command {
    // In a `ControlPath`, `%` starts a placeholder.
    let socket = socket.to_string_lossy().replace('%', "%%");
    destination.command(&[["-S", socket.as_str()].as_slice(), options].concat())
}

/// Starts `ssh` with `words` as the remote command.
fn spawn(mut ssh: Command, words: &[&str]) -> anyhow::Result<Child> {
    ssh.arg(shell_words::join(words));
    let child = ssh
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    child.map_err(failure::not_started)
}

/// Returns the user id and the staging directory, after any text that the login scripts print.
async fn read_ready_line(ssh: &mut Child) -> Option<(String, String)> {
    let mut lines = BufReader::new(ssh.stdout.as_mut()?).split(b'\n');
    loop {
        let line = lines.next_segment().await.ok()??;
        if let Some((_, values)) = String::from_utf8_lossy(&line).split_once(READY_MARK) {
            let (user_id, staging) = values.split_once(' ')?;
            return Some((user_id.to_owned(), staging.to_owned()));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::RUN_TO_THE_END;

    #[test]
    fn command_that_arrives_after_the_stagings_deletion_fails_and_leaves_no_file() {
        let host = tempfile::tempdir().unwrap();
        let staging = host.path().join("staging");
        let run = || {
            let words = ["-c", RUN_TO_THE_END, "sh", "lock", "staging", "echo", "ran"];
            let mut shell = std::process::Command::new("sh");
            let output = shell.args(words).current_dir(host.path()).output().unwrap();
            (output.status.success(), output.stdout == b"ran")
        };
        std::fs::create_dir(&staging).unwrap();
        assert_eq!(run(), (true, true));
        std::fs::remove_dir(&staging).unwrap();
        assert_eq!(run(), (false, false));
        assert!(!staging.exists());
    }
}
