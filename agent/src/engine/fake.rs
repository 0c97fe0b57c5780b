//! An in-memory Engine for tests and the simulation. It is deterministic and supports failure injection.
//!
//! `FakeCore` holds the state and needs no async runtime or clock. `FakeEngine` adapts it to the `Engine`
//! trait.

mod adapter;
mod data;
mod exec;
mod volume;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::data::HostPath;
use super::{
    ContainerPlan, ContainerState, EngineError, EngineEvent, EngineResult, ForeignContainer, Health,
    LABEL_BOOT, LABEL_SERVICE, LogChunk, NetworkMode, NetworkPlan, ObservedContainer, ResolvedImage,
};
pub use adapter::FakeEngine;
pub use data::IMAGE_VOLUME;

use crate::network::Listeners;
use crate::network::default_route::DefaultRoute;

/// The exit code after SIGKILL.
const SIGKILL_EXIT_CODE: i64 = 137;
/// The exit code after SIGTERM.
const SIGTERM_EXIT_CODE: i64 = 143;
/// The exit code that the Engine reports for a container that was running before a reboot.
const REBOOT_EXIT_CODE: i64 = 255;

/// A class of Engine calls into which a failure can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FakeCall {
    /// Read-only calls, such as info, instance, list, inspect and events.
    Read,
    Pull,
    Create,
    /// The response to a create call: the container is created, but the call fails.
    CreateResponse,
    Start,
    /// Running the post-start hooks.
    Hook,
    /// Stopping a container.
    Stop,
    /// Removing a container or a volume.
    Remove,
    /// Other network and volume calls.
    Other,
}

/// The state of the fake Engine. It changes only through method calls.
#[derive(Debug, Clone, Default)]
pub struct FakeCore {
    containers: BTreeMap<String, FakeContainer>,
    images: BTreeSet<String>,
    /// The IDs of the images that have one, by reference.
    image_ids: BTreeMap<String, String>,
    /// The images that have a `VOLUME`, at [`IMAGE_VOLUME`].
    pub images_with_volume: BTreeSet<String>,
    /// The paths on the host that are not directories on its own disk.
    pub host_paths: BTreeMap<String, HostPath>,
    /// The content of the host paths to which containers have written.
    pub host_files: BTreeMap<String, Vec<u8>>,
    registry: BTreeMap<String, ResolvedImage>,
    networks: BTreeMap<String, NetworkPlan>,
    volumes: volume::FakeVolumes,
    failures: BTreeMap<FakeCall, VecDeque<EngineError>>,
    unreachable: bool,
    /// The ids of the containers, and the names of the volumes and plugins, about which no call returns.
    /// `FakeEngine` waits until the entry is removed, and `perform` fails as after a timeout.
    pub hung: BTreeSet<String>,
    /// The running containers that belong to no task.
    pub foreign: Vec<ForeignContainer>,
    /// Exit codes by exec id. `None` while the command runs.
    executions: BTreeMap<String, Option<i64>>,
    /// Log output by container id.
    logs: BTreeMap<String, Vec<LogChunk>>,
    /// The time that the Engine takes to open a log.
    pub log_delay: Duration,
    /// Number of containers created so far, from which ids and addresses are derived.
    created_count: u64,
    /// Increases with each restart that stops the containers. The instance id is derived from it.
    generation: u64,
    /// A log of the calls that changed state, such as `create web.1.…`.
    pub calls: Vec<String>,
    /// The grace period of the latest stop call through `FakeEngine`.
    pub last_stop_grace_ms: Option<u64>,
    events: Vec<EngineEvent>,
    /// Ids of the containers that changed since the last `take_changed`.
    changed: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct FakeContainer {
    observed: ObservedContainer,
    plan: Box<ContainerPlan>,
}

impl FakeCore {
    /// Creates an Engine with these images and no containers.
    pub fn new(images: &[&str]) -> Self {
        let images = images.iter().map(|name| (*name).to_owned()).collect();
        Self {
            images,
            generation: 1,
            ..Self::default()
        }
    }

    /// Adds the local image `id`, and moves `tag` to it.
    pub fn build(&mut self, tag: &str, id: &str) {
        for reference in [tag, id] {
            self.images.insert(reference.to_owned());
            self.image_ids.insert(reference.to_owned(), id.to_owned());
        }
    }

    /// Adds an image to the fake registry.
    pub fn publish(&mut self, reference: &str, resolved: ResolvedImage) {
        self.registry.insert(reference.to_owned(), resolved);
    }

    /// Makes the next call of this class fail. Several failures are queued in order.
    pub fn fail(&mut self, op: FakeCall, error: EngineError) {
        self.failures.entry(op).or_default().push_back(error);
    }

    /// Makes the Engine unreachable, or reachable again.
    pub fn set_unreachable(&mut self, unreachable: bool) {
        self.unreachable = unreachable;
    }

    /// Simulates an Engine restart. Without live-restore, all containers exit.
    pub fn restart(&mut self, live_restore: bool) {
        self.unreachable = false;
        if live_restore {
            return;
        }
        self.generation += 1;
        self.exit_all(SIGKILL_EXIT_CODE);
    }

    /// Simulates a host reboot: all containers exit and the Engine restarts.
    pub fn reboot(&mut self) {
        self.unreachable = false;
        self.generation += 1;
        self.exit_all(REBOOT_EXIT_CODE);
    }

    fn exit_all(&mut self, code: i64) {
        let running = self
            .all()
            .filter(|observed| observed.state == ContainerState::Running);
        for id in running.map(|observed| observed.id.clone()).collect::<Vec<_>>() {
            self.exit(&id, code);
        }
    }

    /// Makes a container's process exit with `code`.
    pub fn exit(&mut self, container: &str, code: i64) {
        let Some(entry) = self.containers.get_mut(container) else {
            return;
        };
        entry.observed.state = ContainerState::Exited;
        entry.observed.exit_code = Some(code);
        entry.observed.health = None;
        entry.observed.addresses.clear();
        self.emit_event(container, "die");
    }

    /// Changes a container as a command on its host would.
    pub fn edit(&mut self, container: &str, change: impl FnOnce(&mut ObservedContainer)) {
        if let Some(entry) = self.containers.get_mut(container) {
            change(&mut entry.observed);
            self.emit_event(container, "update");
        }
    }

    /// Sets a container's health status.
    pub fn set_health(&mut self, container: &str, health: Health) {
        if let Some(entry) = self.containers.get_mut(container) {
            entry.observed.health = Some(health);
            self.emit_event(container, "health_status");
        }
    }

    /// Makes a container listen on exactly these ports. Until the first call its sockets are unknown, so the agent does
    /// not wait for them.
    pub fn set_listening(&mut self, container: &str, ports: &[u16]) {
        self.edit(container, |observed| {
            observed.listeners = Some(Listeners {
                reachable: ports.iter().copied().collect(),
                ..Listeners::default()
            });
        });
    }

    /// Appends to a container's log.
    pub fn write_log(&mut self, container: &str, chunks: impl IntoIterator<Item = LogChunk>) {
        self.logs.entry(container.to_owned()).or_default().extend(chunks);
    }

    /// Returns a copy of all containers, by id.
    pub fn containers(&self) -> BTreeMap<String, ObservedContainer> {
        self.all()
            .map(|observed| (observed.id.clone(), observed.clone()))
            .collect()
    }

    /// Iterates over all containers without copying them.
    pub fn all(&self) -> impl Iterator<Item = &ObservedContainer> {
        self.containers.values().map(|entry| &entry.observed)
    }

    pub fn container(&self, id: &str) -> Option<&ObservedContainer> {
        self.containers.get(id).map(|entry| &entry.observed)
    }

    /// Returns the plan from which a container was created.
    pub fn plan_of(&self, container: &str) -> Option<&ContainerPlan> {
        self.containers.get(container).map(|entry| &*entry.plan)
    }

    /// Returns whether the Engine is reachable.
    pub fn is_reachable(&self) -> bool {
        !self.unreachable
    }

    /// Returns the Engine's instance id, or `None` while it is unreachable.
    pub fn instance(&self) -> Option<String> {
        (!self.unreachable).then(|| format!("life-{}", self.generation))
    }

    /// Returns the events since the last call.
    pub fn take_events(&mut self) -> Vec<EngineEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the ids of the containers that were created, changed or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn post_start(&mut self, container: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Hook)?;
        self.calls.push(format!("post_start {container}"));
        Ok(())
    }

    pub(crate) fn prepare(&mut self, plan: ContainerPlan) -> EngineResult<String> {
        self.pull_if_missing(&plan.image)?;
        self.create(plan)
    }

    pub(crate) fn pull_if_missing(&mut self, image: &str) -> EngineResult<()> {
        if self.images.contains(image) {
            return Ok(());
        }
        self.pull(image)
    }

    /// Fails if the Engine is unreachable, or with the next failure injected for `op`.
    fn check_failure(&mut self, op: FakeCall) -> EngineResult<()> {
        if self.unreachable {
            return Err(EngineError::Unreachable("fake engine is unreachable".to_owned()));
        }
        let next = self.failures.get_mut(&op).and_then(VecDeque::pop_front);
        next.map_or(Ok(()), Err)
    }

    /// Queues an Engine event, such as `die`, for a container.
    pub fn emit_event(&mut self, container: &str, action: &str) {
        if let Some(entry) = self.containers.get(container) {
            self.changed.insert(container.to_owned());
            let event = EngineEvent {
                container: container.to_owned(),
                task: entry.observed.task,
                action: action.to_owned(),
            };
            self.events.push(event);
        }
    }

    fn pull(&mut self, reference: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Pull)?;
        self.calls.push(format!("pull {reference}"));
        if !self.registry.contains_key(reference) {
            let message = format!("failed to pull {reference}: manifest unknown");
            return Err(EngineError::NotFound(message));
        }
        self.images.insert(reference.to_owned());
        Ok(())
    }

    fn create(&mut self, mut plan: ContainerPlan) -> EngineResult<String> {
        self.check_failure(FakeCall::Create)?;
        if let Some(existing) = self.all().find(|observed| observed.name == plan.name) {
            return Ok(existing.id.clone());
        }
        if !self.images.contains(&plan.image) {
            return Err(EngineError::NotFound(format!("No such image: {}", plan.image)));
        }
        let mounts = self.create_data_mounts(&mut plan)?;
        let anonymous = mounts.iter().filter(|mount| mount.storage.is_anonymous_volume());
        let named = plan.volumes.iter().map(|volume| volume.name.clone());
        let volumes = named.chain(anonymous.map(|mount| mount.source.clone())).collect();
        self.created_count += 1;
        let id = format!("c{:04}", self.created_count);
        let observed = ObservedContainer {
            id: id.clone(),
            name: plan.name.clone(),
            task: plan.task,
            service: plan.labels.get(LABEL_SERVICE).and_then(|id| id.parse().ok()),
            boot: plan.labels.get(LABEL_BOOT).cloned().unwrap_or_default(),
            image_id: self.image_ids.get(&plan.image).cloned(),
            state: ContainerState::Created,
            health: None,
            exit_code: None,
            oom_killed: false,
            memory_limit_bytes: plan.resources.limits.memory_bytes,
            error: String::new(),
            is_unexecutable: false,
            addresses: BTreeMap::new(),
            live_addresses: None,
            is_paused: false,
            host_ports: Vec::new(),
            pid: None,
            default_route: DefaultRoute::Unknown,
            volumes,
            mounts,
            listeners: None,
            check: None,
        };
        self.calls.push(format!("create {}", plan.name));
        let plan = Box::new(plan);
        self.changed.insert(id.clone());
        self.containers
            .insert(id.clone(), FakeContainer { observed, plan });
        self.check_failure(FakeCall::CreateResponse)?;
        Ok(id)
    }

    pub(crate) fn start(&mut self, container: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Start)?;
        let created_count = self.created_count;
        let entry = self
            .containers
            .get_mut(container)
            .ok_or_else(|| no_such_container(container))?;
        if entry.observed.state == ContainerState::Running {
            return Ok(());
        }
        entry.observed.state = ContainerState::Running;
        // The first word of a health check is `CMD`, `CMD-SHELL`, or `NONE` to disable it.
        let check_kind = entry
            .plan
            .spec
            .health
            .as_ref()
            .and_then(|check| check.test.first());
        entry.observed.health = check_kind
            .filter(|kind| *kind != "NONE")
            .map(|_| Health::Starting);
        let networks = match &entry.plan.network_mode {
            NetworkMode::Bridges(bridges) if bridges.is_empty() => vec![("bridge".to_owned(), None)],
            NetworkMode::Bridges(bridges) => bridges
                .iter()
                .map(|bridge| (bridge.network.clone(), bridge.address))
                .collect(),
            NetworkMode::Host | NetworkMode::None => Vec::new(),
        };
        // An address in 10.255.0.0/16.
        let address = IpAddr::V4(Ipv4Addr::from(
            0x0aff_0000 | u32::try_from(created_count).unwrap_or(0),
        ));
        entry.observed.addresses = networks
            .into_iter()
            .map(|(name, planned)| (name, planned.map_or(address, IpAddr::V4)))
            .collect();
        let name = entry.observed.name.clone();
        self.calls.push(format!("start {name}"));
        self.emit_event(container, "start");
        Ok(())
    }

    pub(crate) fn stop(&mut self, container: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Stop)?;
        if let Some(observed) = self.container(container)
            && observed.state == ContainerState::Running
        {
            self.calls.push(format!("stop {}", observed.name));
            self.exit(container, SIGTERM_EXIT_CODE);
        }
        Ok(())
    }

    /// Removes a container even if it is running, like `docker rm -f`.
    ///
    /// Fails if a failure was injected or the Engine is unreachable.
    pub fn remove(&mut self, container: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Remove)?;
        self.emit_event(container, "destroy");
        if let Some(entry) = self.containers.remove(container) {
            self.calls.push(format!("remove {}", entry.observed.name));
        }
        Ok(())
    }
}

fn no_such_container(container: &str) -> EngineError {
    EngineError::NotFound(format!("No such container: {container}"))
}
