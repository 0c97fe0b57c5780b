//! Generic resources, such as GPUs, that this host advertises and passes to containers. They come from a
//! resources file and from the NVIDIA driver's list of GPUs.
//!
//! Both sources are read on every use, so a change needs no agent restart and stops no task.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use shoal_proto::container::Device;
use shoal_proto::generic::{self, InvalidThings, KINDS_MAX, Portion, Things, Wish};

use crate::assignments::Assigned;
use crate::engine::{ContainerPlan, DeviceRequest};

/// Default path of the resources file.
pub const FILE: &str = "/etc/shoal/resources";

/// The NVIDIA driver's directory, with one subdirectory per GPU.
const NVIDIA: &str = "/proc/driver/nvidia/gpus";

/// The resource kind of GPUs.
const GPU: &str = "gpu";

/// The paths from which generic resources are discovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// The resources file, with one declaration per line. A missing file declares no resources.
    pub file: PathBuf,
    /// The NVIDIA driver's directory, with one subdirectory per GPU.
    pub nvidia: PathBuf,
}

/// The generic resources of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The advertised resources, by kind.
    pub things: Things,
    /// The devices and drivers of each resource, by kind and name. The name is empty for discrete resources,
    /// which only have a count.
    handed: BTreeMap<(String, String), Vec<Handed>>,
}

/// How a resource is made available to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Handed {
    /// A host device to map into the container.
    Device(Device),
    /// An Engine device driver, which receives the resource's name in a device request.
    Driver(String),
}

/// A failure to read the host's generic resources or to attach one to a container.
#[derive(Debug, thiserror::Error)]
pub enum ThingsError {
    /// The resources file cannot be read.
    #[error("{path} cannot be read")]
    Unreadable {
        /// The resources file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A line of the resources file is invalid.
    #[error("{path}:{line}: {why}")]
    Line {
        /// The resources file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The problem and the expected form.
        why: String,
    },
    /// A resource that was allocated to the task no longer exists on this host.
    #[error("this host has no {kind} {name} any more: see {path}")]
    Gone {
        /// The resource's kind.
        kind: String,
        /// The resource's name.
        name: String,
        /// The resources file.
        path: PathBuf,
    },
}

impl Sources {
    /// Uses `file` and the standard directory of the NVIDIA driver.
    #[must_use]
    pub fn of_host(file: PathBuf) -> Self {
        Self {
            file,
            nvidia: NVIDIA.into(),
        }
    }

    /// Reads the current inventory. NVIDIA GPUs are discovered only if the file declares no GPUs.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read(&self) -> Result<Inventory, ThingsError> {
        let path = &self.file;
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => {
                let path = path.clone();
                return Err(ThingsError::Unreadable { path, source });
            }
        };
        let mut found = Inventory::default();
        for (at, line) in text.lines().enumerate() {
            found.declare(line).map_err(|why| ThingsError::Line {
                path: path.clone(),
                line: at + 1,
                why,
            })?;
        }
        if !found.things.contains_key(GPU) {
            found.add_cards(nvidia_cards(&self.nvidia));
        }
        Ok(found)
    }

    /// Adds the devices and device requests of the task's allocated resources to `plan`.
    ///
    /// # Errors
    /// Fails if an allocated resource no longer exists, or if the inventory cannot be read.
    pub fn hand_over(&self, to: &Assigned, mut plan: ContainerPlan) -> Result<ContainerPlan, ThingsError> {
        if to.given.is_empty() {
            return Ok(plan);
        }
        let inventory = self.read()?;
        for (kind, portion) in &to.given {
            let wish = to.template.generic.get(kind);
            for name in names_of(portion) {
                let Some(handed) = inventory.handed.get(&(kind.clone(), name.clone())) else {
                    let (kind, path) = (kind.clone(), self.file.clone());
                    return Err(ThingsError::Gone { kind, name, path });
                };
                for one in handed {
                    one.add_to(&mut plan, (kind, &name), wish);
                }
            }
        }
        Ok(plan)
    }
}

/// Returns the environment variables that describe a task's allocated resources, in Swarm's format:
/// `DOCKER_RESOURCE_GPU=GPU-1,GPU-2`.
pub fn variables(given: &Things) -> impl Iterator<Item = String> {
    given
        .iter()
        .map(|(kind, portion)| format!("DOCKER_RESOURCE_{}={portion}", kind.to_ascii_uppercase()))
}

fn names_of(portion: &Portion) -> Vec<String> {
    match portion {
        Portion::Named(names) => names.clone(),
        // Discrete resources are interchangeable and share one unnamed entry.
        Portion::Count(_) => vec![String::new()],
    }
}

impl Inventory {
    /// Parses one line of the resources file and adds its resources. `#` starts a comment.
    ///
    /// ```text
    /// gpu=GPU-1 /dev/nvidia0 /dev/nvidiactl
    /// gpu=GPU-2 driver=nvidia
    /// licence=4
    /// ```
    fn declare(&mut self, line: &str) -> Result<(), String> {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        let Some(first) = words.next() else {
            return Ok(());
        };
        let handed = words.map(handed).collect::<Result<Vec<_>, _>>()?;
        for (kind, portion) in generic::parse(first).map_err(|error| error.to_string())? {
            let driver = handed.iter().find_map(Handed::driver);
            if let (Portion::Count(_), Some(driver)) = (&portion, driver) {
                return Err(format!(
                    "a driver is told which of them a task has: driver={driver} goes with names, such as \
                     {kind}={name}-1,{name}-2 driver={driver}",
                    name = kind.to_ascii_uppercase()
                ));
            }
            for name in names_of(&portion) {
                self.handed.insert((kind.clone(), name), handed.clone());
            }
            let all = match (self.things.remove(&kind), portion) {
                (None, portion) => portion,
                (Some(Portion::Named(mut names)), Portion::Named(more)) => {
                    names.extend(more);
                    Portion::Named(names)
                }
                _ => return Err(InvalidThings::Mixed { kind }.to_string()),
            };
            all.check(&kind).map_err(|error| error.to_string())?;
            self.things.insert(kind, all);
        }
        // With more kinds, the managers would reject the entire node description.
        if self.things.len() > KINDS_MAX {
            return Err(format!("more than {KINDS_MAX} kinds are not taken"));
        }
        Ok(())
    }

    fn add_cards(&mut self, cards: Vec<String>) {
        if cards.is_empty() {
            return;
        }
        for card in &cards {
            let driver = Handed::Driver("nvidia".to_owned());
            self.handed.insert((GPU.to_owned(), card.clone()), vec![driver]);
        }
        self.things.insert(GPU.to_owned(), Portion::Named(cards));
    }
}

fn handed(word: &str) -> Result<Handed, String> {
    if let Some(driver) = word.strip_prefix("driver=").filter(|driver| !driver.is_empty()) {
        return Ok(Handed::Driver(driver.to_owned()));
    }
    let mut parts = word.split(':');
    let host = parts.next().unwrap_or_default();
    let container = parts.next().unwrap_or(host);
    let permissions = parts.next().unwrap_or("rwm");
    let right = host.starts_with('/')
        && container.starts_with('/')
        && !permissions.is_empty()
        && permissions.chars().all(|c| "rwm".contains(c))
        && parts.next().is_none();
    if !right {
        return Err(format!(
            "{word:?} is not what a task gets: expected /dev/PATH[:PATH[:rwm]] or driver=NAME"
        ));
    }
    Ok(Handed::Device(Device {
        host: host.to_owned(),
        container: container.to_owned(),
        permissions: permissions.to_owned(),
    }))
}

impl Handed {
    fn driver(&self) -> Option<&str> {
        match self {
            Self::Driver(driver) => Some(driver),
            Self::Device(_) => None,
        }
    }

    fn add_to(&self, plan: &mut ContainerPlan, (kind, name): (&str, &str), wish: Option<&Wish>) {
        let driver = match self {
            Self::Device(device) => {
                // Two GPUs can share a control device.
                if !plan.spec.devices.contains(device) {
                    plan.spec.devices.push(device.clone());
                }
                return;
            }
            Self::Driver(driver) => driver,
        };
        let asked = wish.map(|wish| &wish.driver).filter(|driver| !driver.is_empty());
        let driver = asked.unwrap_or(driver);
        let known = plan.requests.iter_mut().find(|request| request.driver == *driver);
        if let Some(request) = known {
            request.ids.push(name.to_owned());
            return;
        }
        let more = wish.iter().flat_map(|wish| &wish.capabilities).cloned();
        let capabilities: BTreeSet<String> = more.chain([kind.to_owned()]).collect();
        plan.requests.push(DeviceRequest {
            driver: driver.clone(),
            ids: vec![name.to_owned()],
            capabilities: capabilities.into_iter().collect(),
            options: wish.map(|wish| wish.options.clone()).unwrap_or_default(),
        });
    }
}

/// Returns the UUIDs of the NVIDIA GPUs in PCI bus order, which is the order of `nvidia-smi`.
fn nvidia_cards(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut cards: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    cards.sort();
    let name = |card: &PathBuf| {
        let text = fs::read_to_string(card.join("information")).ok()?;
        let name = text
            .lines()
            .find_map(|line| line.strip_prefix("GPU UUID:"))?
            .trim();
        // The driver shows question marks until it has initialised the GPU.
        (!name.is_empty() && !name.contains('?')).then(|| name.to_owned())
    };
    cards.iter().filter_map(name).collect()
}

#[cfg(test)]
#[path = "things_test.rs"]
mod tests;
