//! Generic resources, such as GPUs, that this host advertises and passes to containers. They come from a
//! resources file and from the NVIDIA driver's list of GPUs.
//!
//! Both sources are read on every use, so a change needs no agent restart and stops no task.
//!
//! A resource is either named, such as the GPU `GPU-1`, or discrete, such as four interchangeable licences.
//! The managers allocate them to tasks. `attach` then adds the devices of a task's allocation to its
//! `ContainerPlan`, the Engine configuration of its container.
//!
//! An invalid `/etc/shoal/resources` makes the resources unknown instead of empty, or a typo would evict every task
//! that holds a GPU. The Engine's `node-generic-resources` setting is not used, because it is unavailable while the
//! Engine is down.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use shoal_proto::spec::container::Device;
use shoal_proto::spec::generic::{
    self, GenericResourceError, GenericResources, KINDS_MAX, ResourceAmount, ResourceRequest,
};

use crate::engine::{ContainerPlan, DeviceRequest};
use crate::task::assignments::AssignedTask;

/// Default path of the resources file.
pub const RESOURCES_FILE: &str = "/etc/shoal/resources";

/// The NVIDIA driver's directory, with one subdirectory per GPU.
const NVIDIA_GPUS_DIR: &str = "/proc/driver/nvidia/gpus";

/// The resource kind of GPUs.
const GPU: &str = "gpu";

/// The paths from which generic resources are discovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceSources {
    /// The resources file, with one declaration per line. A missing file declares no resources.
    pub file: PathBuf,
    /// The NVIDIA driver's directory, with one subdirectory per GPU.
    pub nvidia: PathBuf,
}

/// The generic resources of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceInventory {
    /// The advertised resources, by kind.
    pub resources: GenericResources,
    /// The devices and drivers of each resource, by kind and name. The name is empty for discrete resources,
    /// which only have a count.
    attachments: BTreeMap<(String, String), Vec<ResourceAttachment>>,
}

/// How a resource is made available to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ResourceAttachment {
    /// A host device to map into the container.
    Device(Device),
    /// An Engine device driver, which receives the resource's name in a device request.
    Driver(String),
}

/// A failure to read the host's generic resources or to attach one to a container.
#[derive(Debug, thiserror::Error)]
pub enum ResourceSourceError {
    /// The resources file cannot be read.
    #[error("cannot read {path}")]
    Unreadable {
        /// The resources file.
        path: PathBuf,
        source: io::Error,
    },
    /// A line of the resources file is invalid.
    #[error("{path}:{line}: {reason}")]
    InvalidLine {
        /// The resources file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        reason: ResourceLineError,
    },
    /// A resource that was allocated to the task no longer exists on this host.
    #[error("{kind} {name} no longer exists on this host: see {path}")]
    Missing {
        kind: String,
        /// The resource's name.
        name: String,
        /// The resources file.
        path: PathBuf,
    },
}

/// The problem in a line of the resources file.
#[derive(Debug, thiserror::Error)]
pub enum ResourceLineError {
    #[error(transparent)]
    Resource(#[from] GenericResourceError),
    #[error("invalid device or driver {0:?}: expected /dev/PATH[:PATH[:rwm]] or driver=NAME")]
    Attachment(String),
    #[error(
        "driver={driver} requires named resources instead of a count, such as \
         {kind}={name}-1,{name}-2 driver={driver}",
        name = .kind.to_ascii_uppercase()
    )]
    CountWithDriver { kind: String, driver: String },
    #[error("too many resource kinds: the limit is {KINDS_MAX}")]
    TooManyKinds,
}

impl ResourceSources {
    /// Uses `file` and the standard directory of the NVIDIA driver.
    pub fn with_file(file: PathBuf) -> Self {
        Self {
            file,
            nvidia: NVIDIA_GPUS_DIR.into(),
        }
    }

    /// Reads the current inventory. NVIDIA GPUs are discovered only if the file declares no GPUs.
    ///
    /// Fails if the file cannot be read or parsed.
    pub fn read(&self) -> Result<ResourceInventory, ResourceSourceError> {
        let path = &self.file;
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => {
                let path = path.clone();
                return Err(ResourceSourceError::Unreadable { path, source });
            }
        };
        let mut inventory = ResourceInventory::default();
        for (index, line) in text.lines().enumerate() {
            inventory
                .parse_line(line)
                .map_err(|reason| ResourceSourceError::InvalidLine {
                    path: path.clone(),
                    line: index + 1,
                    reason,
                })?;
        }
        if !inventory.resources.contains_key(GPU) {
            inventory.add_gpus(nvidia_gpus(&self.nvidia));
        }
        Ok(inventory)
    }

    /// Adds the devices and device requests of the task's allocated resources to `plan`.
    ///
    /// Fails if an allocated resource no longer exists, or if the inventory cannot be read.
    pub fn attach(
        &self,
        task: &AssignedTask,
        mut plan: ContainerPlan,
    ) -> Result<ContainerPlan, ResourceSourceError> {
        if task.generic_resources.is_empty() {
            return Ok(plan);
        }
        let inventory = self.read()?;
        for (kind, amount) in &task.generic_resources {
            let request = task.template.generic.get(kind);
            for name in names_of(amount) {
                let Some(attachments) = inventory.attachments.get(&(kind.clone(), name.clone())) else {
                    let (kind, path) = (kind.clone(), self.file.clone());
                    return Err(ResourceSourceError::Missing { kind, name, path });
                };
                for attachment in attachments {
                    attachment.add_to(&mut plan, (kind, &name), request);
                }
            }
        }
        Ok(plan)
    }
}

/// Returns the environment variables that describe a task's allocated resources, in Swarm's format:
/// `DOCKER_RESOURCE_GPU=GPU-1,GPU-2`.
pub fn env_vars(allocated: &GenericResources) -> impl Iterator<Item = String> {
    allocated
        .iter()
        .map(|(kind, amount)| format!("DOCKER_RESOURCE_{}={amount}", kind.to_ascii_uppercase()))
}

/// Returns the names under which the resources of `amount` appear in `ResourceInventory::attachments`.
fn names_of(amount: &ResourceAmount) -> Vec<String> {
    match amount {
        ResourceAmount::Named(names) => names.clone(),
        // Discrete resources are interchangeable and share one unnamed entry.
        ResourceAmount::Count(_) => vec![String::new()],
    }
}

impl ResourceInventory {
    /// Parses one line of the resources file and adds its resources. `#` starts a comment.
    ///
    /// ```text
    /// gpu=GPU-1 /dev/nvidia0 /dev/nvidiactl
    /// gpu=GPU-2 driver=nvidia
    /// licence=4
    /// ```
    fn parse_line(&mut self, line: &str) -> Result<(), ResourceLineError> {
        let line = line.split('#').next().unwrap_or_default();
        let mut fields = line.split_whitespace();
        let Some(first) = fields.next() else {
            return Ok(());
        };
        let attachments = fields.map(parse_attachment).collect::<Result<Vec<_>, _>>()?;
        for (kind, amount) in generic::parse(first)? {
            let driver = attachments.iter().find_map(ResourceAttachment::driver);
            if let (ResourceAmount::Count(_), Some(driver)) = (&amount, driver) {
                let driver = driver.to_owned();
                return Err(ResourceLineError::CountWithDriver { kind, driver });
            }
            for name in names_of(&amount) {
                self.attachments.insert((kind.clone(), name), attachments.clone());
            }
            // Several lines may list names of one kind. A count must be the kind's only declaration.
            let merged = match (self.resources.remove(&kind), amount) {
                (None, amount) => amount,
                (Some(ResourceAmount::Named(mut names)), ResourceAmount::Named(more)) => {
                    names.extend(more);
                    ResourceAmount::Named(names)
                }
                _ => return Err(GenericResourceError::Mixed { kind }.into()),
            };
            merged.validate(&kind)?;
            self.resources.insert(kind, merged);
        }
        // With more kinds, the managers would reject the entire node description.
        if self.resources.len() > KINDS_MAX {
            return Err(ResourceLineError::TooManyKinds);
        }
        Ok(())
    }

    fn add_gpus(&mut self, gpus: Vec<String>) {
        if gpus.is_empty() {
            return;
        }
        for gpu in &gpus {
            let driver = ResourceAttachment::Driver("nvidia".to_owned());
            self.attachments
                .insert((GPU.to_owned(), gpu.clone()), vec![driver]);
        }
        self.resources.insert(GPU.to_owned(), ResourceAmount::Named(gpus));
    }
}

/// Parses `driver=NAME` or a device in the form `HOST[:CONTAINER[:PERMISSIONS]]`.
fn parse_attachment(field: &str) -> Result<ResourceAttachment, ResourceLineError> {
    if let Some(driver) = field.strip_prefix("driver=").filter(|driver| !driver.is_empty()) {
        return Ok(ResourceAttachment::Driver(driver.to_owned()));
    }
    let mut parts = field.split(':');
    let host = parts.next().unwrap_or_default();
    let container = parts.next().unwrap_or(host);
    let permissions = parts.next().unwrap_or("rwm");
    let is_valid = host.starts_with('/')
        && container.starts_with('/')
        && !permissions.is_empty()
        && permissions.chars().all(|c| "rwm".contains(c))
        && parts.next().is_none();
    if !is_valid {
        return Err(ResourceLineError::Attachment(field.to_owned()));
    }
    Ok(ResourceAttachment::Device(Device {
        host: host.to_owned(),
        container: container.to_owned(),
        permissions: permissions.to_owned(),
    }))
}

impl ResourceAttachment {
    fn driver(&self) -> Option<&str> {
        match self {
            Self::Driver(driver) => Some(driver),
            Self::Device(_) => None,
        }
    }

    /// Adds the device, or a device request for the resource `name`, to `plan`. A driver that the service
    /// requests overrides the host's. Resources with the same driver share one request.
    fn add_to(
        &self,
        plan: &mut ContainerPlan,
        (kind, name): (&str, &str),
        service_request: Option<&ResourceRequest>,
    ) {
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
        let requested_driver = service_request
            .map(|request| &request.driver)
            .filter(|driver| !driver.is_empty());
        let driver = requested_driver.unwrap_or(driver);
        let existing = plan
            .device_requests
            .iter_mut()
            .find(|request| request.driver == *driver);
        if let Some(request) = existing {
            request.ids.push(name.to_owned());
            return;
        }
        // The request needs the service's capabilities and the kind itself, such as `gpu`.
        let extra = service_request
            .iter()
            .flat_map(|request| &request.capabilities)
            .cloned();
        let capabilities: BTreeSet<String> = extra.chain([kind.to_owned()]).collect();
        plan.device_requests.push(DeviceRequest {
            driver: driver.clone(),
            ids: vec![name.to_owned()],
            capabilities: capabilities.into_iter().collect(),
            options: service_request
                .map(|request| request.options.clone())
                .unwrap_or_default(),
        });
    }
}

/// Returns the UUIDs of the NVIDIA GPUs in PCI bus order, which is the order of `nvidia-smi`.
fn nvidia_gpus(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut gpus: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    gpus.sort();
    let read_uuid = |gpu: &PathBuf| {
        let text = fs::read_to_string(gpu.join("information")).ok()?;
        let uuid = text
            .lines()
            .find_map(|line| line.strip_prefix("GPU UUID:"))?
            .trim();
        // The driver shows question marks until it has initialised the GPU.
        (!uuid.is_empty() && !uuid.contains('?')).then(|| uuid.to_owned())
    };
    gpus.iter().filter_map(read_uuid).collect()
}

#[cfg(test)]
mod tests;
