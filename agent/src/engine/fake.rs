//! An in-memory Engine for tests and the simulation. It is deterministic and supports failure injection.
//!
//! `FakeCore` holds the state and needs no async runtime or clock. `FakeEngine` adapts it to the `Engine`
//! trait.

mod exec;
mod lend;
mod volume;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};

use super::{
    ContainerPlan, ContainerState, EngineError, EngineEvent, EngineResult, Health, LABEL_BOOT, LogChunk,
    NetworkPlan, Observed, Resolved, Wiring,
};
pub use lend::FakeEngine;

use crate::network::way_out::WayOut;
use crate::task::{Action, Outcome};

/// A class of Engine calls into which a failure can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// Read-only calls, such as info, instance, list, inspect and events.
    Look,
    /// Pulling an image.
    Pull,
    /// Creating a container.
    Create,
    /// The response to a create call: the container is created, but the call fails.
    CreateAnswer,
    /// Starting a container.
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
    registry: BTreeMap<String, Resolved>,
    networks: BTreeMap<String, NetworkPlan>,
    volumes: volume::FakeVolumes,
    failures: BTreeMap<Op, VecDeque<EngineError>>,
    silent: bool,
    /// Exit codes by exec id. `None` while the command runs.
    executions: BTreeMap<String, Option<i64>>,
    /// Log output by container id.
    written: BTreeMap<String, Vec<LogChunk>>,
    made: u64,
    lives: u64,
    /// A log of the calls that changed state, such as `create web.1.…`.
    pub calls: Vec<String>,
    events: Vec<EngineEvent>,
    /// Ids of the containers that changed since the last `take_changed`.
    changed: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct FakeContainer {
    seen: Observed,
    plan: ContainerPlan,
}

impl FakeCore {
    /// Creates an Engine with these images and no containers.
    #[must_use]
    pub fn new(images: &[&str]) -> Self {
        let images = images.iter().map(|name| (*name).to_owned()).collect();
        Self {
            images,
            lives: 1,
            ..Self::default()
        }
    }

    /// Adds an image to the fake registry.
    pub fn publish(&mut self, reference: &str, resolved: Resolved) {
        self.registry.insert(reference.to_owned(), resolved);
    }

    /// Makes the next call of this class fail. Several failures are queued in order.
    pub fn fail(&mut self, op: Op, error: EngineError) {
        self.failures.entry(op).or_default().push_back(error);
    }

    /// Makes the Engine unreachable, or reachable again.
    pub fn set_silent(&mut self, silent: bool) {
        self.silent = silent;
    }

    /// Simulates an Engine restart. Without live-restore, all containers exit.
    pub fn restart(&mut self, live_restore: bool) {
        self.silent = false;
        if live_restore {
            return;
        }
        self.lives += 1;
        self.end_all(137);
    }

    /// Simulates a host reboot: all containers exit and the Engine restarts.
    pub fn reboot(&mut self) {
        self.silent = false;
        self.lives += 1;
        self.end_all(255);
    }

    fn end_all(&mut self, code: i64) {
        let running = self
            .containers
            .values()
            .filter(|one| one.seen.state == ContainerState::Running);
        for id in running.map(|one| one.seen.id.clone()).collect::<Vec<_>>() {
            self.exit(&id, code);
        }
    }

    /// Makes a container's process exit with `code`.
    pub fn exit(&mut self, container: &str, code: i64) {
        let Some(one) = self.containers.get_mut(container) else {
            return;
        };
        one.seen.state = ContainerState::Exited;
        one.seen.exit_code = Some(code);
        one.seen.health = None;
        one.seen.addresses.clear();
        self.tell(container, "die");
    }

    /// Sets a container's health status.
    pub fn set_health(&mut self, container: &str, health: Health) {
        if let Some(one) = self.containers.get_mut(container) {
            one.seen.health = Some(health);
            self.tell(container, "health_status");
        }
    }

    /// Appends to a container's log.
    pub fn write(&mut self, container: &str, chunks: impl IntoIterator<Item = LogChunk>) {
        self.written
            .entry(container.to_owned())
            .or_default()
            .extend(chunks);
    }

    /// Returns a copy of all containers, by id.
    #[must_use]
    pub fn containers(&self) -> BTreeMap<String, Observed> {
        self.all().map(|seen| (seen.id.clone(), seen.clone())).collect()
    }

    /// Iterates over all containers without copying them.
    pub fn all(&self) -> impl Iterator<Item = &Observed> {
        self.containers.values().map(|one| &one.seen)
    }

    /// Returns the container with this id.
    #[must_use]
    pub fn container(&self, id: &str) -> Option<&Observed> {
        self.containers.get(id).map(|one| &one.seen)
    }

    /// Returns the plan from which a container was created.
    #[must_use]
    pub fn plan_of(&self, container: &str) -> Option<&ContainerPlan> {
        self.containers.get(container).map(|one| &one.plan)
    }

    /// Returns whether the Engine is reachable.
    #[must_use]
    pub fn answers(&self) -> bool {
        !self.silent
    }

    /// Returns the Engine's instance id, or `None` while it is unreachable.
    #[must_use]
    pub fn instance(&self) -> Option<String> {
        (!self.silent).then(|| format!("life-{}", self.lives))
    }

    /// Returns the names of the existing networks.
    #[must_use]
    pub fn network_names(&self) -> Vec<String> {
        self.networks.keys().cloned().collect()
    }

    /// Returns the events since the last call.
    pub fn take_events(&mut self) -> Vec<EngineEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the ids of the containers that were created, changed or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Executes an agent action synchronously. `plan` is the container that `Action::Prepare` creates.
    pub fn perform(&mut self, action: &Action, plan: Option<ContainerPlan>) -> Outcome {
        let done = |result: EngineResult<()>| result.map_or_else(Outcome::Failed, |()| Outcome::Done);
        match action {
            Action::Cancel(_) => Outcome::Cancelled,
            Action::Prepare(_) => match plan.map(|plan| self.prepare(plan)) {
                Some(Ok(container)) => Outcome::Prepared(container),
                Some(Err(error)) => Outcome::Failed(error),
                None => Outcome::Failed(EngineError::Refused("no plan".to_owned())),
            },
            Action::Start(_, container) => done(self.start(container)),
            Action::PostStart(_, container) => done(self.post_start(container)),
            Action::Stop(_, container) => done(self.stop(container)),
            Action::Remove(_, container) => done(self.remove(container)),
        }
    }

    fn post_start(&mut self, container: &str) -> EngineResult<()> {
        self.answer(Op::Hook)?;
        self.calls.push(format!("post_start {container}"));
        Ok(())
    }

    fn prepare(&mut self, plan: ContainerPlan) -> EngineResult<String> {
        if !self.images.contains(&plan.image) {
            self.pull(&plan.image)?;
        }
        self.create(plan)
    }

    fn answer(&mut self, op: Op) -> EngineResult<()> {
        if self.silent {
            return Err(EngineError::Silent("fake engine is silent".to_owned()));
        }
        let next = self.failures.get_mut(&op).and_then(VecDeque::pop_front);
        next.map_or(Ok(()), Err)
    }

    fn tell(&mut self, container: &str, what: &str) {
        if let Some(one) = self.containers.get(container) {
            self.changed.insert(container.to_owned());
            let event = EngineEvent {
                container: container.to_owned(),
                task: one.seen.task,
                what: what.to_owned(),
            };
            self.events.push(event);
        }
    }

    fn pull(&mut self, reference: &str) -> EngineResult<()> {
        self.answer(Op::Pull)?;
        self.calls.push(format!("pull {reference}"));
        if !self.registry.contains_key(reference) {
            let words = format!("pull of {reference}: manifest unknown");
            return Err(EngineError::Missing(words));
        }
        self.images.insert(reference.to_owned());
        Ok(())
    }

    fn create(&mut self, plan: ContainerPlan) -> EngineResult<String> {
        self.answer(Op::Create)?;
        if let Some(one) = self.containers.values().find(|one| one.plan.name == plan.name) {
            return Ok(one.seen.id.clone());
        }
        if !self.images.contains(&plan.image) {
            return Err(EngineError::Missing(format!("No such image: {}", plan.image)));
        }
        self.made += 1;
        let id = format!("c{:04}", self.made);
        let label = |name: &str| plan.labels.get(name).cloned().unwrap_or_default();
        let seen = Observed {
            id: id.clone(),
            name: plan.name.clone(),
            task: plan.task,
            service: label("com.docker.swarm.service.name"),
            boot: label(LABEL_BOOT),
            state: ContainerState::Created,
            health: None,
            exit_code: None,
            oom_killed: false,
            memory_limit_bytes: plan.resources.limits.memory_bytes,
            error: String::new(),
            finished_at: None,
            addresses: BTreeMap::new(),
            host_ports: Vec::new(),
            pid: None,
            way_out: WayOut::Unknown,
            volumes: plan.volumes.iter().map(|volume| volume.name.clone()).collect(),
        };
        self.calls.push(format!("create {}", plan.name));
        self.changed.insert(id.clone());
        self.containers.insert(id.clone(), FakeContainer { seen, plan });
        self.answer(Op::CreateAnswer)?;
        Ok(id)
    }

    fn start(&mut self, container: &str) -> EngineResult<()> {
        self.answer(Op::Start)?;
        let made = self.made;
        let one = self
            .containers
            .get_mut(container)
            .ok_or_else(|| missing(container))?;
        if one.seen.state == ContainerState::Running {
            return Ok(());
        }
        one.seen.state = ContainerState::Running;
        let check = one
            .plan
            .spec
            .health
            .as_ref()
            .is_some_and(|check| check.test.first().is_some_and(|w| w != "NONE"));
        one.seen.health = check.then_some(Health::Starting);
        let networks = match &one.plan.wiring {
            Wiring::Bridges(bridges) if bridges.is_empty() => vec!["bridge".to_owned()],
            Wiring::Bridges(bridges) => bridges.iter().map(|bridge| bridge.network.clone()).collect(),
            Wiring::Host | Wiring::None => Vec::new(),
        };
        let address = IpAddr::V4(Ipv4Addr::from(0x0aff_0000 | u32::try_from(made).unwrap_or(0)));
        one.seen.addresses = networks.into_iter().map(|name| (name, address)).collect();
        let name = one.seen.name.clone();
        self.calls.push(format!("start {name}"));
        self.tell(container, "start");
        Ok(())
    }

    fn stop(&mut self, container: &str) -> EngineResult<()> {
        self.answer(Op::Stop)?;
        let Some(one) = self.containers.get(container) else {
            return Ok(());
        };
        let (name, running) = (one.seen.name.clone(), one.seen.state == ContainerState::Running);
        if running {
            self.calls.push(format!("stop {name}"));
            self.exit(container, 143);
        }
        Ok(())
    }

    /// Removes a container even if it is running, like `docker rm -f`.
    ///
    /// # Errors
    /// Fails if a failure was injected or the Engine is unreachable.
    pub fn remove(&mut self, container: &str) -> EngineResult<()> {
        self.answer(Op::Remove)?;
        self.tell(container, "destroy");
        if let Some(one) = self.containers.remove(container) {
            self.calls.push(format!("remove {}", one.seen.name));
        }
        Ok(())
    }
}

fn missing(container: &str) -> EngineError {
    EngineError::Missing(format!("No such container: {container}"))
}
