#![doc = include_str!("../README.md")]

pub mod capacity;
mod cgroup;
mod host;
pub mod image;
mod layout;
pub mod package;
pub mod process;
pub mod registry;
pub mod rootfs;
mod run;
pub mod ssh;
pub mod swarm;
mod switch;
pub mod vm;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

use capacity::{Demand, Permit};
pub use host::{ENGINE_28_API_MINOR, EXEC_TIMEOUT, Host, IMPORT_TIMEOUT};
pub use layout::{Layout, MAX_HOSTS};
pub use rootfs::Engine;
pub use run::{BedError, Output, Result, run, run_checked, wait_for};

use crate::process::Process;

/// Whether the Engines keep containers running while they restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiveRestore {
    /// `live-restore` is enabled in `daemon.json`.
    On,
    /// `live-restore` is not set.
    Off,
}

/// Configuration of a bed.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Engines of hosts 1, 2 and so on. The list repeats.
    pub engines: Vec<Engine>,
    /// The `live-restore` setting of all Engines.
    pub live_restore: LiveRestore,
    /// Whether the test generates load. Only one such test runs at a time, with fewer other hosts running.
    pub generates_load: bool,
    /// A machine id for all hosts, as on cloned disks. `None` gives each host a random one.
    pub machine_id: Option<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            engines: Engine::defaults(),
            live_restore: LiveRestore::On,
            generates_load: false,
            machine_id: None,
        }
    }
}

impl Options {
    /// Returns the default options for a test that generates about one core of load.
    pub fn under_load() -> Self {
        Self {
            generates_load: true,
            ..Self::default()
        }
    }
}

/// Whether dropping a bed deletes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnDrop {
    Purge,
    Keep,
}

/// A set of hosts with their switch and disks. Dropping it deletes them all, unless the bed is persistent.
#[derive(Debug)]
pub struct Bed {
    layout: Layout,
    hosts: Vec<Host>,
    options: Options,
    on_drop: OnDrop,
    permit: Option<Permit>,
}

impl Bed {
    /// Creates a bed of `count` running hosts with the default [`Options`].
    pub fn new(count: usize) -> Result<Self> {
        Self::with(count, &Options::default())
    }

    /// Creates a bed with one running host for each of `engines`.
    pub fn with_engines(engines: &[Engine]) -> Result<Self> {
        let options = Options {
            engines: engines.to_vec(),
            ..Options::default()
        };
        Self::with(engines.len(), &options)
    }

    /// Creates a bed of `count` running hosts. Waits until the machine has capacity for them.
    pub fn with(count: usize, options: &Options) -> Result<Self> {
        static CREATED: AtomicUsize = AtomicUsize::new(0);
        static CLEAN_UP: Once = Once::new();
        // The first bed of a process deletes the beds that dead processes left behind.
        let mut cleaned = Ok(());
        CLEAN_UP.call_once(|| cleaned = clean_up_orphans());
        cleaned?;
        let permit = Permit::acquire(if options.generates_load {
            Demand::LoadTest
        } else {
            Demand::hosts(count)
        });
        let serial = CREATED.fetch_add(1, Ordering::Relaxed);
        let mut bed = Self::create(
            &format!("b{}x{serial}", std::process::id()),
            options,
            OnDrop::Purge,
        )?;
        bed.permit = Some(permit);
        bed.grow(count)
    }

    /// Opens or creates the persistent bed `name`, with at least `count` running hosts. Dropping it does not
    /// delete it.
    pub fn persistent(name: &str, count: usize) -> Result<Self> {
        let dir = Layout::named(name).dir;
        if dir.join("owner").exists() {
            return Self::open(name)?.grow(count);
        }
        Self::create(name, &Options::default(), OnDrop::Keep)?.grow(count)
    }

    /// Opens an existing bed. Dropping it does not delete it.
    pub fn open(name: &str) -> Result<Self> {
        let layout = Layout::named(name);
        if !layout.owner_file().exists() {
            return Err(BedError::Other(format!(
                "no bed named {name} in {}",
                Layout::root().display()
            )));
        }
        let options = Options::default();
        let numbers = (1..=MAX_HOSTS).take_while(|number| layout.host(*number).dir.exists());
        let hosts = numbers.map(|number| Host::new(&layout, number)).collect();
        Ok(Self {
            layout,
            hosts,
            options,
            on_drop: OnDrop::Keep,
            permit: None,
        })
    }

    fn create(name: &str, options: &Options, on_drop: OnDrop) -> Result<Self> {
        rootfs::build("hosts")?;
        let layout = Layout::named(name);
        run::make_dir(&layout.dir)?;
        run::write(&layout.owner_file(), owner(on_drop)?)?;
        let bed = Self {
            layout,
            hosts: Vec::new(),
            options: options.clone(),
            on_drop,
            permit: None,
        };
        run::write(&bed.layout.boot_script(), include_str!("../../hosts/boot"))?;
        switch::up(&bed.layout)?;
        Ok(bed)
    }

    /// Adds hosts until there are `count`, and boots all hosts.
    pub fn grow(mut self, count: usize) -> Result<Self> {
        if count > MAX_HOSTS {
            return Err(BedError::Other(format!(
                "{count} hosts: a bed has at most {MAX_HOSTS}"
            )));
        }
        for number in self.hosts.len() + 1..=count {
            let host = Host::new(&self.layout, number);
            host.create(&self.options)?;
            self.hosts.push(host);
        }
        self.on_all(Host::boot)?;
        Ok(self)
    }

    /// Runs `action` on all hosts in parallel.
    pub fn on_all(&self, action: impl Fn(&Host) -> Result<()> + Sync) -> Result<()> {
        in_parallel(&self.hosts, action)
    }

    /// Cuts the power of all hosts simultaneously.
    pub fn power_off_all(&self) -> Result<()> {
        self.on_all(Host::power_off)
    }

    /// Returns host `number`, starting at 1.
    ///
    /// # Panics
    /// Panics if the bed has no such host.
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    /// Returns all hosts, in order.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the bed's name, which is unique on this machine.
    pub fn name(&self) -> &str {
        &self.layout.name
    }

    /// Returns the bed's directory on the machine. Hosts see it at the same path.
    pub fn dir(&self) -> &PathBuf {
        &self.layout.dir
    }

    /// Returns the name of the switch's network namespace.
    pub fn switch(&self) -> String {
        self.layout.switch()
    }

    /// Returns the switch's own address.
    pub fn switch_address(&self) -> String {
        self.layout.switch_address()
    }

    /// Runs a shell command in the switch's network namespace, which serves as an external client of the
    /// hosts.
    pub fn at_switch(&self, command: &str) -> Result<Output> {
        let net = format!("--net=/run/netns/{}", self.layout.switch());
        run(
            "timeout",
            &["-k", "2", "120", "nsenter", &net, "/bin/sh", "-c", command],
        )
    }

    /// Like [`Bed::at_switch`], but does not wait. The command runs until the result is dropped.
    pub fn spawn_at_switch(&self, command: &str) -> Result<Process> {
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--net=/run/netns/{}", self.layout.switch()));
        nsenter.args(["/bin/sh", "-c", command]).stdin(Stdio::null());
        Process::spawn(&mut nsenter).map_err(|source| BedError::NotStarted {
            command: command.to_owned(),
            source,
        })
    }

    /// Powers all hosts off and removes the namespaces and cgroups. The disks are kept.
    pub fn down(&self) -> Result<()> {
        self.power_off_all()?;
        switch::down(&self.layout)
    }

    /// Like [`Bed::down`], but also deletes the disks.
    pub fn purge(&self) -> Result<()> {
        self.down()?;
        remove_dir(&self.layout)
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        if self.on_drop == OnDrop::Keep {
            return;
        }
        if std::thread::panicking() && std::env::var_os("SHOAL_BED_KEEP").is_some() {
            eprintln!(
                "bed {} is kept for inspection: {}",
                self.name(),
                self.layout.dir.display()
            );
            return;
        }
        if let Err(error) = self.purge() {
            eprintln!("bed {}: {error}; the next bed cleans up", self.name());
        }
    }
}

/// Runs `action` for each host in its own thread, and returns the first error.
pub fn in_parallel(hosts: &[Host], action: impl Fn(&Host) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| action(host))).collect();
        let mut results = threads.into_iter().map(|thread| thread.join());
        results.try_for_each(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Deletes the beds left behind by dead processes.
pub fn clean_up_orphans() -> Result<()> {
    let Ok(entries) = std::fs::read_dir(Layout::root()) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        let owner = run::read(&entry.path().join("owner")).unwrap_or_default();
        if owner.is_empty() || owner.starts_with("kept") || is_owner_alive(&owner) {
            continue;
        }
        Bed::open(&entry.file_name().to_string_lossy())?.purge()?;
    }
    Ok(())
}

/// Returns the content of the owner file: `PID START_TIME`, which is unique even if the PID is reused, or
/// `kept` for a persistent bed.
fn owner(on_drop: OnDrop) -> Result<String> {
    if on_drop == OnDrop::Keep {
        return Ok("kept\n".to_owned());
    }
    let pid = std::process::id();
    Ok(format!("{pid} {}\n", start_time(pid).unwrap_or_default()))
}

fn is_owner_alive(owner: &str) -> bool {
    let mut fields = owner.split_whitespace();
    let pid = fields.next().and_then(|field| field.parse().ok());
    pid.and_then(start_time)
        .is_some_and(|start| Some(start.as_str()) == fields.next())
}

/// Returns a process's start time in ticks since boot. This is field 22 of its `stat` file, counted from the
/// end of the process name because the name may contain spaces.
fn start_time(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(19).map(str::to_owned)
}

fn remove_dir(layout: &Layout) -> Result<()> {
    std::fs::remove_dir_all(&layout.dir)
        .or_else(|error| {
            if error.kind() == std::io::ErrorKind::NotFound {
                Ok(())
            } else {
                Err(error)
            }
        })
        .map_err(|source| BedError::File {
            path: layout.dir.clone(),
            source,
        })
}
