//! One host of a test bed (a group of hosts on one Linux machine): Debian with systemd as PID 1 in its own
//! namespaces. Killing that process simulates a power cut. Methods block until they finish or time out.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::layout::{HostLayout, Layout, NET6};
use super::rootfs::{self, Engine};
use super::run::{BedError, Output, Result, describe, read, run, run_checked, run_command, wait_for, write};
use super::{LiveRestore, Options, cgroup, switch};

const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin";
/// Default timeout for a command on a host. Use [`Host::exec_with_timeout`] to override it.
pub const EXEC_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a command that imports or pushes an image of a hundred megabytes or more.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(400);
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
const INSTALL_TIMEOUT: Duration = Duration::from_secs(400);
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(60);
/// Engine 28.0 has API version 1.48. Compare it with [`Host::engine_api_minor`].
pub const ENGINE_28_API_MINOR: u32 = 48;

/// A host of a [`super::Bed`].
#[derive(Debug)]
pub struct Host {
    bed: Layout,
    layout: HostLayout,
}

impl Host {
    pub(super) fn new(bed: &Layout, number: usize) -> Self {
        Self {
            bed: bed.clone(),
            layout: bed.host(number),
        }
    }

    /// Writes the host's initial disk and the settings that `tests/hosts/boot` reads.
    pub(super) fn create(&self, options: &Options) -> Result<()> {
        let HostLayout {
            name,
            address,
            ipv6_address,
            mac,
            cgroup,
            dir,
            number,
        } = &self.layout;
        let engine = options.engines[(number - 1) % options.engines.len()];
        let (layers, shared) = (engine.layers()?, Layout::root());
        let (switch, gateway) = (self.bed.switch(), self.bed.switch_address());
        let settings = format!(
            "name={name} layers='{layers}' shared='{}' cgroup={cgroup} switch={switch} mac={mac} \
             address={address} address6={ipv6_address} gateway={gateway} gateway6={NET6}::1\n",
            shared.display()
        );
        write(&dir.join("settings"), settings)?;

        let etc = dir.join("disk/etc");
        let random_id = read("/proc/sys/kernel/random/uuid".as_ref())?
            .trim()
            .replace('-', "");
        write(
            &etc.join("machine-id"),
            options.machine_id.clone().unwrap_or(random_id) + "\n",
        )?;
        write(&etc.join("hostname"), format!("{name}\n"))?;
        write(
            &etc.join("hosts"),
            format!("127.0.0.1 localhost\n127.0.1.1 {name}\n"),
        )?;
        if engine == Engine::Absent {
            return Ok(());
        }
        write(
            &etc.join("default/docker"),
            format!("DOCKER_OPTS=\"{}\"\n", engine.flags()),
        )?;
        let config = match options.live_restore {
            LiveRestore::On => "{\"live-restore\": true}\n",
            LiveRestore::Off => "{}\n",
        };
        write(&etc.join("docker/daemon.json"), config)
    }

    /// Returns whether any host of this host's bed was created with Engine 20.10.
    pub(super) fn shares_bed_with_engine_20(&self) -> bool {
        let mut settings = (1..).map_while(|number| read(&self.bed.host(number).dir.join("settings")).ok());
        settings.any(|text| text.contains("/engine20:"))
    }

    /// Returns the host's number, starting at 1.
    pub fn number(&self) -> usize {
        self.layout.number
    }

    /// Returns the hostname, such as `h1`.
    pub fn name(&self) -> &str {
        &self.layout.name
    }

    /// Returns the host's IPv4 address on the switch.
    pub fn address(&self) -> &str {
        &self.layout.address
    }

    /// Returns the host's IPv6 address on the switch.
    pub fn ipv6_address(&self) -> &str {
        &self.layout.ipv6_address
    }

    /// Returns whether the host is powered on.
    pub fn is_on(&self) -> bool {
        self.pid().is_some()
    }

    /// Returns the PID of the host's systemd as seen on the machine, or `None` if the host is powered off.
    fn pid(&self) -> Option<u32> {
        let pid: u32 = read(&self.layout.pid_file()).ok()?.trim().parse().ok()?;
        // PIDs are reused, so check that the process is PID 1 of its namespace.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let is_init = status
            .lines()
            .any(|l| l.starts_with("NSpid:") && l.split_whitespace().last() == Some("1"));
        is_init.then_some(pid)
    }

    fn require_pid(&self) -> Result<u32> {
        self.pid()
            .ok_or_else(|| BedError::Other(format!("{} is powered off; boot it first", self.name())))
    }

    /// Powers the host on, and waits until systemd has started all enabled units.
    pub fn boot(&self) -> Result<()> {
        if self.is_on() {
            return Ok(());
        }
        // `flock` holds the lock file for as long as the boot script runs.
        let start = r#"setsid --fork flock --close "$1/power" sh "$2" "$1" >"$1/console.log" 2>&1"#;
        let (dir, script) = (self.layout.dir.to_string_lossy(), self.bed.boot_script());
        run_checked("sh", &["-c", start, "boot", &dir, &script.to_string_lossy()])?;
        self.wait_booted()
    }

    fn wait_booted(&self) -> Result<()> {
        let booted = "systemctl is-system-running --wait | grep -x -e running -e degraded";
        let result = self.wait_sh("the boot", BOOT_TIMEOUT, booted);
        result.map(drop).map_err(|error| {
            let console = read(&self.layout.dir.join("console.log")).unwrap_or_default();
            BedError::Other(format!("{error}\n{console}"))
        })
    }

    /// Runs `systemctl reboot`, and waits until the host has shut down and booted again.
    pub fn reboot_cleanly(&self) -> Result<()> {
        // Reboot from a timer, because no command may be running in the host at the end of the shutdown.
        // systemd briefly stops all processes, nsenter then stops itself, and its unreaped child keeps the
        // PID namespace alive.
        let previous = self.require_pid()?;
        self.sh("systemd-run --on-active=1 --timer-property=AccuracySec=100ms systemctl reboot")?;
        wait_for(
            &format!("{} to shut down", self.name()),
            BOOT_TIMEOUT,
            || match self.pid() {
                Some(pid) if pid == previous => Err("systemd is still running".to_owned()),
                _ => Ok(()),
            },
        )?;
        self.wait_booted()
    }

    /// Upgrades an [`Engine::V26`] to the packages of [`Engine::V28`] and restarts it. The Engine keeps its
    /// image store.
    pub fn upgrade_engine(&self) -> Result<()> {
        let packages = rootfs::build("hosts")?.join("debs/testing");
        self.apt_install(&format!("{}/*.deb", packages.display()))?;
        self.sh("systemctl restart docker").map(drop)
    }

    /// Installs Debian packages from the offline repository that `tests/hosts/build` fills.
    pub fn apt_install(&self, packages: &str) -> Result<()> {
        let install = format!(
            "apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
             -o Dpkg::Options::=--force-confold {packages}"
        );
        self.exec_with_timeout(INSTALL_TIMEOUT, &install)?.ok().map(drop)
    }

    /// Sends a GET request to the Engine's API. Polling this way costs far less CPU than starting the docker CLI.
    pub fn engine_get(&self, path: &str) -> Result<Value> {
        let socket = self.layout.host_path(self.require_pid()?, "/run/docker.sock");
        let request = || {
            let mut stream = UnixStream::connect(&socket)?;
            stream.set_read_timeout(Some(EXEC_TIMEOUT))?;
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = request().map_err(|source| BedError::File { path: socket, source })?;
        let body = response
            .strip_prefix("HTTP/1.0 200")
            .and_then(|rest| rest.split_once("\r\n\r\n"));
        body.and_then(|(_, body)| serde_json::from_str(body).ok())
            .ok_or_else(|| BedError::Other(format!("GET {path} on {}: {response}", self.name())))
    }

    /// Returns the minor version of the Engine's API: 41 for Engine 20.10, 48 for 28.0.
    pub fn engine_api_minor(&self) -> Result<u32> {
        let api = self.sh("docker version --format '{{.Server.APIVersion}}'")?;
        let minor = api.trim_start_matches("1.").parse();
        minor.map_err(|_| BedError::Other(format!("invalid Engine API version {api:?}")))
    }

    /// Returns the `docker run` prefix that attaches a standalone container to a cluster network. As in the
    /// guide, it adds `--dns` for Engine 28 and newer.
    pub fn docker_run_prefix(&self, network: &str) -> Result<String> {
        let run = format!("docker run --rm --network {network}");
        if self.engine_api_minor()? < ENGINE_28_API_MINOR {
            return Ok(run);
        }
        let gateway = "{{(index .IPAM.Config 0).Gateway}}";
        let gateway = self.sh(&format!("docker network inspect --format '{gateway}' {network}"))?;
        Ok(format!("{run} --dns {gateway}"))
    }

    /// Waits until the Engine responds.
    pub fn wait_engine(&self) -> Result<()> {
        wait_for(&format!("the Engine of {}", self.name()), BOOT_TIMEOUT, || {
            let out = self
                .exec("docker version --format '{{.Server.APIVersion}}'")
                .map_err(|e| e.to_string())?;
            if out.success() {
                Ok(())
            } else {
                Err(out.text() + &self.log_tail("docker"))
            }
        })
    }

    /// Cuts the power: takes the link down, and kills all processes of the host at once. The disk is kept.
    pub fn power_off(&self) -> Result<()> {
        // The kernel closes the connections of killed processes, but a real power cut sends nothing. This fails
        // if the host is off or rebooting, and so has no link.
        self.unplug().ok();
        // The boot script holds this lock until the host is off.
        let lock_file = self.layout.dir.join("power");
        wait_for(
            &format!("{} to lose power", self.name()),
            POWER_OFF_TIMEOUT,
            || {
                // Kill on every poll, because a rebooting host briefly has no init process.
                if let Some(pid) = self.pid() {
                    run("kill", &["-9", &pid.to_string()]).map_err(|error| error.to_string())?;
                }
                match File::open(&lock_file) {
                    Ok(lock) => lock
                        .try_lock()
                        .map_err(|_| "the boot script is still running".to_owned()),
                    Err(_never_booted) => Ok(()),
                }
            },
        )?;
        cgroup::remove(&self.layout.cgroup);
        switch::disconnect(&self.bed, &self.layout)
    }

    /// Cuts the power and boots again. See [`Host::reboot_cleanly`] for an orderly shutdown.
    pub fn reboot(&self) -> Result<()> {
        self.power_off()?;
        self.boot()
    }

    /// Takes the host's switch port down.
    pub fn unplug(&self) -> Result<()> {
        switch::set_link(&self.bed, &self.layout, "down")
    }

    /// Brings the host's switch port up.
    pub fn plug(&self) -> Result<()> {
        switch::set_link(&self.bed, &self.layout, "up")
    }

    /// Runs a shell command on the host, with a timeout of two minutes.
    pub fn exec(&self, command: &str) -> Result<Output> {
        self.exec_with_timeout(EXEC_TIMEOUT, command)
    }

    /// Runs a shell command on the host. After `timeout`, the command is killed and the exit code
    /// is 124.
    pub fn exec_with_timeout(&self, timeout: Duration, command: &str) -> Result<Output> {
        let seconds = format!("{}", timeout.as_secs_f64());
        let mut nsenter = Command::new("timeout");
        nsenter.args(["-k", "2", &seconds, "nsenter"]);
        run_command(self.add_nsenter_args(&mut nsenter, command)?)
    }

    /// Like [`Host::exec`], but a non-zero exit code is an error. Returns standard output.
    pub fn sh(&self, command: &str) -> Result<String> {
        self.exec(command)?.ok()
    }

    /// Starts a shell command on the host without waiting for it.
    pub fn spawn(&self, command: &str) -> Result<Child> {
        let mut nsenter = Command::new("nsenter");
        let command = self.add_nsenter_args(&mut nsenter, command)?;
        let line = describe(command);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|source| BedError::NotStarted {
                command: line,
                source,
            })
    }

    /// Adds the arguments to `nsenter` that run the shell command in the host's mount, UTS, IPC, network and
    /// PID namespaces, in `/root` and with a clean environment.
    fn add_nsenter_args<'a>(&self, nsenter: &'a mut Command, command: &str) -> Result<&'a mut Command> {
        let pid = self.require_pid()?.to_string();
        let path = format!("PATH={SEARCH_PATH}");
        Ok(nsenter
            .args([
                "-t",
                &pid,
                "-m",
                "-u",
                "-i",
                "-n",
                "-p",
                "--",
                "env",
                "-i",
                "-C",
                "/root",
                &path,
                "HOME=/root",
            ])
            .args(["LANG=C.UTF-8", "/bin/sh", "-c", command]))
    }

    /// Returns the path by which the test machine reaches a file inside the running host.
    pub fn outside_path(&self, path: &str) -> Result<PathBuf> {
        Ok(self.layout.host_path(self.require_pid()?, path))
    }

    /// Writes a file inside the running host.
    pub fn put(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        write(&self.outside_path(path)?, content)
    }

    /// Reads a file inside the running host.
    pub fn get(&self, path: &str) -> Result<String> {
        read(&self.outside_path(path)?)
    }

    /// Copies a file in `/root` to the same path on another host.
    pub fn copy_to(&self, other: &Self, name: &str) -> Result<()> {
        other.put("/root/copy.base64", self.sh(&format!("base64 {name}"))?)?;
        other.sh(&format!("base64 -d copy.base64 >{name}")).map(drop)
    }

    /// Runs a command that must fail, and returns its output.
    pub fn expect_failure(&self, command: &str) -> Result<String> {
        let output = self.exec(command)?;
        if output.success() {
            return Err(BedError::Other(format!(
                "`{command}` succeeded: {}",
                output.text()
            )));
        }
        Ok(output.text())
    }

    /// Kills the Engine with SIGKILL and keeps it down until [`Host::engine_start`]. Its containers' shims keep running.
    pub fn engine_kill(&self) -> Result<()> {
        let pid = self.unit_pid("docker")?;
        // Mask the unit, or systemd would restart it, either directly or through socket activation.
        self.sh(&format!(
            "systemctl mask --runtime docker && kill -9 {pid} && systemctl stop docker.socket docker"
        ))
        .map(drop)
    }

    /// Starts the Engine and waits until it responds.
    pub fn engine_start(&self) -> Result<()> {
        self.sh("systemctl unmask --runtime docker && systemctl start docker.socket docker")?;
        self.wait_engine()
    }

    /// Sends a signal (`KILL`, `STOP`, `CONT`, `TERM`) to a unit's main process.
    pub fn kill(&self, unit: &str, signal: &str) -> Result<()> {
        self.sh(&format!(
            "systemctl kill --kill-whom=main --signal={signal} {unit}"
        ))
        .map(drop)
    }

    /// Returns the PID of a unit's main process as seen on the host, or 0 if it is not running.
    pub fn unit_pid(&self, unit: &str) -> Result<u32> {
        let text = self.sh(&format!("systemctl show -p MainPID --value {unit}"))?;
        text.parse()
            .map_err(|_| BedError::Other(format!("{unit}: no process id in {text:?}")))
    }

    /// Returns the CPU time of a unit's running processes and their reaped children. Reads `/proc`, because
    /// systemd's accounting does not work where cgroup v1 mounts `cpu` and `cpuacct` separately.
    pub fn unit_cpu(&self, unit: &str) -> Result<Duration> {
        // Sums utime, stime, cutime and cstime: fields 12 to 15 of `/proc/PID/stat` after the process name.
        let text = self.sh(&format!(
            "for cgroup in $(grep -ls '/{unit}.service$' /proc/[0-9]*/cgroup); do sed 's/.*) //' ${{cgroup%cgroup}}stat; done | \
             awk -v hz=$(getconf CLK_TCK) '{{ ticks += $12 + $13 + $14 + $15 }} END {{ printf \"%d\", ticks * 1000 / hz }}'"
        ))?;
        let millis = text
            .parse()
            .map_err(|_| BedError::Other(format!("{unit}: no CPU time in {text:?}")));
        millis.map(Duration::from_millis)
    }

    /// Returns the resident memory of a unit's main process, in KiB.
    pub fn unit_rss_kib(&self, unit: &str) -> Result<u64> {
        let status = self.get(&format!("/proc/{}/status", self.unit_pid(unit)?))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line
            .and_then(|rest| rest.split_whitespace().next())
            .and_then(|n| n.parse().ok());
        number.ok_or_else(|| BedError::Other(format!("{unit} is not running on {}", self.name())))
    }

    /// Returns a unit's journal for all boots, including systemd's messages about the unit.
    pub fn log(&self, unit: &str) -> Result<String> {
        self.sh(&format!(
            "journalctl --sync; journalctl --output cat --unit {unit}"
        ))
    }

    /// Returns the last 20 lines of a unit's log, formatted for an error message.
    pub fn log_tail(&self, unit: &str) -> String {
        let log = self.log(unit).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "\n--- {unit} on {}:\n{}\n",
            self.name(),
            lines[lines.len().saturating_sub(20)..].join("\n")
        )
    }

    /// Retries `command` on the host until it succeeds or times out. Returns its standard output.
    pub fn wait_sh(&self, description: &str, timeout: Duration, command: &str) -> Result<String> {
        let start = Instant::now();
        wait_for(&format!("{description} on {}", self.name()), timeout, || {
            let remaining = timeout
                .saturating_sub(start.elapsed())
                .max(Duration::from_secs(1));
            let out = self
                .exec_with_timeout(remaining, command)
                .map_err(|e| e.to_string())?;
            if out.success() {
                Ok(out.stdout.trim_end().to_owned())
            } else {
                Err(out.text())
            }
        })
    }
}
