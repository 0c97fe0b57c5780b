//! One host of a bed: Debian with systemd as the first process of its own namespaces. Killing that process is a power
//! cut. Every method blocks, and fails at its deadline.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::layout::{HostLayout, Layout, NET6};
use super::roots::{self, Engine};
use super::run::{BedError, Output, Result, describe, must, read, run, run_command, wait_for, write};
use super::{LiveRestore, Options, cgroup, switch};

const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin";
/// How long a command inside a host may take unless [`Host::exec_within`] says otherwise.
pub const EXEC_WITHIN: Duration = Duration::from_secs(120);
const BOOT_WITHIN: Duration = Duration::from_secs(120);
const INSTALL_WITHIN: Duration = Duration::from_secs(400);
const POWER_OFF_WITHIN: Duration = Duration::from_secs(60);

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

    /// From 1.
    pub fn number(&self) -> usize {
        self.layout.number
    }

    /// The hostname: `h1`.
    pub fn name(&self) -> &str {
        &self.layout.name
    }

    /// The host's address on the switch.
    pub fn address(&self) -> &str {
        &self.layout.address
    }

    /// The host's IPv6 address on the switch.
    pub fn ipv6_address(&self) -> &str {
        &self.layout.ipv6_address
    }

    /// True while the host has power.
    pub fn is_on(&self) -> bool {
        self.pid().is_some()
    }

    fn pid(&self) -> Option<u32> {
        let pid: u32 = read(&self.layout.pid_file()).ok()?.trim().parse().ok()?;
        // A number may be used again: the host's first process is number 1 of a nested namespace.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let first = status
            .lines()
            .any(|l| l.starts_with("NSpid:") && l.split_whitespace().last() == Some("1"));
        first.then_some(pid)
    }

    fn need_power(&self) -> Result<u32> {
        self.pid()
            .ok_or_else(|| BedError::Refused(format!("{} has no power; boot it first", self.name())))
    }

    /// Powers the host on, and waits until systemd has started all enabled units.
    pub fn boot(&self) -> Result<()> {
        if self.is_on() {
            return Ok(());
        }
        // `flock` holds the lock file for as long as the boot script runs.
        let start = r#"setsid --fork flock --close "$1/power" sh "$2" "$1" >"$1/console.log" 2>&1"#;
        let (dir, script) = (self.layout.dir.to_string_lossy(), self.bed.boot_script());
        must("sh", &["-c", start, "boot", &dir, &script.to_string_lossy()])?;
        self.wait_booted()
    }

    fn wait_booted(&self) -> Result<()> {
        let booted = "systemctl is-system-running --wait | grep -x -e running -e degraded";
        let result = self.wait_sh("the boot", BOOT_WITHIN, booted);
        result.map(drop).map_err(|error| {
            let console = read(&self.layout.dir.join("console.log")).unwrap_or_default();
            BedError::Refused(format!("{error}\n{console}"))
        })
    }

    /// Runs `systemctl reboot`, and waits until the host has shut down and booted again.
    pub fn reboot_cleanly(&self) -> Result<()> {
        // No command may be inside the host at the end of the shutdown. systemd stops all processes for a moment, nsenter
        // then stops itself, and its unreaped child keeps the PID namespace alive. So a timer starts the reboot.
        let previous = self.need_power()?;
        self.sh("systemd-run --on-active=1 --timer-property=AccuracySec=100ms systemctl reboot")?;
        wait_for(
            &format!("{} to shut down", self.name()),
            BOOT_WITHIN,
            || match self.pid() {
                Some(pid) if pid == previous => Err("systemd still runs".to_owned()),
                _ => Ok(()),
            },
        )?;
        self.wait_booted()
    }

    /// Upgrades an [`Engine::V26`] to the packages of [`Engine::V28`] and restarts it. It keeps its image store.
    pub fn upgrade_engine(&self) -> Result<()> {
        let packages = roots::build("hosts")?.join("debs/testing");
        self.apt_install(&format!("{}/*.deb", packages.display()))?;
        self.sh("systemctl restart docker").map(drop)
    }

    /// Installs Debian packages from the offline repository that `tests/hosts/build` fills.
    pub fn apt_install(&self, packages: &str) -> Result<()> {
        let install = format!(
            "apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
             -o Dpkg::Options::=--force-confold {packages}"
        );
        self.exec_within(INSTALL_WITHIN, &install)?.ok().map(drop)
    }

    /// Sends a GET request to the Engine's API. Polling this way costs far less CPU than starting the docker CLI.
    pub fn engine_get(&self, path: &str) -> Result<Value> {
        let socket = self.layout.inside(self.need_power()?, "/run/docker.sock");
        let request = || {
            let mut stream = UnixStream::connect(&socket)?;
            stream.set_read_timeout(Some(EXEC_WITHIN))?;
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = request().map_err(|source| BedError::File { path: socket, source })?;
        let body = response
            .strip_prefix("HTTP/1.0 200")
            .and_then(|rest| rest.split_once("\r\n\r\n"));
        body.and_then(|(_, body)| serde_json::from_str(body).ok())
            .ok_or_else(|| BedError::Refused(format!("GET {path} on {}: {response}", self.name())))
    }

    /// The second number of the Engine's API: 41 for Engine 20.10, 48 for 28.0.
    pub fn engine_api(&self) -> Result<u32> {
        let api = self.sh("docker version --format '{{.Server.APIVersion}}'")?;
        let minor = api.trim_start_matches("1.").parse();
        minor.map_err(|_| BedError::Refused(format!("{api:?} is no version of the Engine's API")))
    }

    /// The first words of a command that runs a container by hand on a network of the cluster, as the guide has them for this
    /// host's Engine.
    pub fn run_by_hand(&self, network: &str) -> Result<String> {
        let run = format!("docker run --rm --network {network}");
        if self.engine_api()? < 48 {
            return Ok(run);
        }
        let gateway = "{{(index .IPAM.Config 0).Gateway}}";
        let gateway = self.sh(&format!("docker network inspect --format '{gateway}' {network}"))?;
        Ok(format!("{run} --dns {gateway}"))
    }

    /// Waits until the Engine answers.
    pub fn wait_engine(&self) -> Result<()> {
        wait_for(&format!("the Engine of {}", self.name()), BOOT_WITHIN, || {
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

    /// Cuts the power: every process of the host is gone at once; its disk stays.
    pub fn power_off(&self) -> Result<()> {
        let power = self.layout.dir.join("power");
        wait_for(
            &format!("{} to lose power", self.name()),
            POWER_OFF_WITHIN,
            || {
                // Repeated, because a host in the middle of a reboot has no first process yet.
                if let Some(pid) = self.pid() {
                    run("kill", &["-9", &pid.to_string()]).map_err(|error| error.to_string())?;
                }
                match File::open(&power) {
                    Ok(lock) => lock
                        .try_lock()
                        .map_err(|_| "the boot script still runs".to_owned()),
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

    /// Pulls the network cable.
    pub fn unplug(&self) -> Result<()> {
        switch::set_link(&self.bed, &self.layout, "down")
    }

    /// Puts the network cable back.
    pub fn plug(&self) -> Result<()> {
        switch::set_link(&self.bed, &self.layout, "up")
    }

    /// Runs a shell command inside the host, at most two minutes.
    pub fn exec(&self, command: &str) -> Result<Output> {
        self.exec_within(EXEC_WITHIN, command)
    }

    /// Runs a shell command inside the host; past `within` it is killed and the code is 124.
    pub fn exec_within(&self, within: Duration, command: &str) -> Result<Output> {
        let seconds = format!("{}", within.as_secs_f64());
        let mut enter = Command::new("timeout");
        enter.args(["-k", "2", &seconds, "nsenter"]);
        run_command(self.enter(&mut enter, command)?)
    }

    /// Like [`Host::exec`]; a code other than 0 is an error, and the answer is what it printed.
    pub fn sh(&self, command: &str) -> Result<String> {
        self.exec(command)?.ok()
    }

    /// Starts a shell command inside the host and leaves it running.
    pub fn spawn(&self, command: &str) -> Result<Child> {
        let mut enter = Command::new("nsenter");
        let command = self.enter(&mut enter, command)?;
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

    fn enter<'a>(&self, enter: &'a mut Command, command: &str) -> Result<&'a mut Command> {
        let pid = self.need_power()?.to_string();
        let path = format!("PATH={SEARCH_PATH}");
        Ok(enter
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

    /// Writes a file inside the running host.
    pub fn put(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        write(&self.layout.inside(self.need_power()?, path), content)
    }

    /// Reads a file inside the running host.
    pub fn get(&self, path: &str) -> Result<String> {
        read(&self.layout.inside(self.need_power()?, path))
    }

    /// Copies a file in `/root` to the same place on another host.
    pub fn copy_to(&self, other: &Self, name: &str) -> Result<()> {
        other.put("/root/copy.base64", self.sh(&format!("base64 {name}"))?)?;
        other.sh(&format!("base64 -d copy.base64 >{name}")).map(drop)
    }

    /// Runs a command that must fail, and returns its output.
    pub fn refused(&self, command: &str) -> Result<String> {
        let output = self.exec(command)?;
        if output.success() {
            return Err(BedError::Refused(format!(
                "`{command}` succeeded: {}",
                output.text()
            )));
        }
        Ok(output.text())
    }

    /// Kills the Engine with SIGKILL and keeps it down until [`Host::engine_start`]. Its containers' shims keep running.
    pub fn engine_kill(&self) -> Result<()> {
        let pid = self.unit_pid("docker")?;
        // Unless the unit is masked, systemd restarts it, and so does any client of its socket.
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

    /// The process id of a unit, inside the host; 0 when it does not run.
    pub fn unit_pid(&self, unit: &str) -> Result<u32> {
        let text = self.sh(&format!("systemctl show -p MainPID --value {unit}"))?;
        text.parse()
            .map_err(|_| BedError::Refused(format!("{unit}: no process id in {text:?}")))
    }

    /// CPU time of a unit's running processes and of the children they have waited for. It is read from `/proc`, because
    /// systemd counts nothing where cgroup v1 mounts `cpu` and `cpuacct` apart.
    pub fn unit_cpu(&self, unit: &str) -> Result<Duration> {
        let text = self.sh(&format!(
            "for cgroup in $(grep -ls '/{unit}.service$' /proc/[0-9]*/cgroup); do sed 's/.*) //' ${{cgroup%cgroup}}stat; done | \
             awk -v hz=$(getconf CLK_TCK) '{{ ticks += $12 + $13 + $14 + $15 }} END {{ printf \"%d\", ticks * 1000 / hz }}'"
        ))?;
        let millis = text
            .parse()
            .map_err(|_| BedError::Refused(format!("{unit}: no CPU time in {text:?}")));
        millis.map(Duration::from_millis)
    }

    /// Resident memory of a unit's first process, in KiB.
    pub fn unit_rss_kib(&self, unit: &str) -> Result<u64> {
        let status = self.get(&format!("/proc/{}/status", self.unit_pid(unit)?))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line
            .and_then(|rest| rest.split_whitespace().next())
            .and_then(|n| n.parse().ok());
        number.ok_or_else(|| BedError::Refused(format!("{unit} does not run on {}", self.name())))
    }

    /// A unit's journal over all boots, including systemd's messages about the unit.
    pub fn log(&self, unit: &str) -> Result<String> {
        self.sh(&format!(
            "journalctl --sync; journalctl --output cat --unit {unit}"
        ))
    }

    /// The last 20 lines of a unit's log, for messages.
    pub fn log_tail(&self, unit: &str) -> String {
        let log = self.log(unit).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "\n--- {unit} on {}:\n{}\n",
            self.name(),
            lines[lines.len().saturating_sub(20)..].join("\n")
        )
    }

    /// Waits until `command` inside the host ends with 0; the answer is what it printed.
    pub fn wait_sh(&self, what: &str, within: Duration, command: &str) -> Result<String> {
        let start = Instant::now();
        wait_for(&format!("{what} on {}", self.name()), within, || {
            let left = within.saturating_sub(start.elapsed()).max(Duration::from_secs(1));
            let out = self.exec_within(left, command).map_err(|e| e.to_string())?;
            if out.success() {
                Ok(out.stdout.trim_end().to_owned())
            } else {
                Err(out.text())
            }
        })
    }
}
