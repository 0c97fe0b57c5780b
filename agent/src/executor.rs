//! Executes the reconciler's actions against the Engine.
//!
//! Each action runs as a job in its own tokio task, and a Shoal task has at most one job at a time. The
//! executor holds no policy: it sends each job's outcome to the event loop, preceded by a fresh inspection of
//! the container, so that the loop never decides on stale state.
//!
//! Preparing a task takes these steps, in order:
//!
//! 1. Check that required volumes exist and published ports are free.
//! 2. Pull the images.
//! 3. Wait for WireGuard if a network is encrypted.
//! 4. Create the networks and volumes.
//! 5. Write the secret and config files.
//! 6. Create the container, then set the file owners that are given by name.

mod files;
mod images;
mod memory;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use shoal_proto::hook::Hook;
use shoal_proto::id::{ClusterId, TaskId, VersionId};
use shoal_proto::service::HostPort;
use shoal_proto::view::Secrecy;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use crate::assignments::Assigned;
use crate::engine::{
    ContainerPlan, ContainerState, Engine, EngineError, Networks, NodeFacts, Observed, plan,
};
use crate::hook;
use crate::network::desired::sealed_mtu;
use crate::network::dns::{RESOLV_CONF, container_resolvers};
use crate::network::{Keeper, holder};
use crate::secrets::SecretFiles;
use crate::task::{Action, Outcome};

/// Maximum number of concurrent jobs that call the Engine. Stops are exempt, because their duration depends
/// on the task's grace period.
const JOBS_MAX: usize = 24;
/// Docker's default stop grace period, used if the service sets none.
pub(crate) const GRACE_DEFAULT_MS: u64 = 10_000;

/// A source for the contents of secrets and configs.
#[async_trait]
pub trait ContentSource: Send + Sync + 'static {
    /// Fetches the content of one version. Returns an error message if no manager can provide it at the
    /// moment.
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, String>;
}

/// An event that the executor sends to the event loop.
#[derive(Debug)]
pub enum News {
    /// The result of inspecting a container.
    Seen {
        /// The container id.
        container: String,
        /// The task that the container belongs to.
        task: TaskId,
        /// The container's state, or `None` if it no longer exists.
        seen: Option<Box<Observed>>,
        /// The Engine's instance id, fetched after the inspection. Set only if the container has exited or is
        /// gone.
        instance: Option<String>,
    },
    /// The outcome or progress of a job.
    Outcome(TaskId, Outcome),
    /// The Engine responds but cannot inspect this container. The loop makes no decision on the task until an
    /// inspection succeeds.
    Unreadable {
        /// The container id.
        container: String,
        /// The task that the container belongs to.
        task: TaskId,
    },
    /// The Engine did not respond.
    Silent(String),
}

/// Runs actions as background jobs. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    engine: Arc<dyn Engine>,
    keeper: Keeper,
    files: SecretFiles,
    content: Arc<dyn ContentSource>,
    news: mpsc::UnboundedSender<News>,
    places: Arc<Semaphore>,
    running: Arc<Mutex<BTreeMap<TaskId, JoinHandle<()>>>>,
}

/// The inputs of a prepare job, captured when the action was issued.
struct Preparation {
    assigned: Assigned,
    plan: ContainerPlan,
    cluster: ClusterId,
}

impl Executor {
    /// Creates an executor that sends its events to `news`.
    #[must_use]
    pub fn new(
        engine: Arc<dyn Engine>,
        keeper: Keeper,
        files: SecretFiles,
        content: Arc<dyn ContentSource>,
        news: mpsc::UnboundedSender<News>,
    ) -> Self {
        let places = Arc::new(Semaphore::new(JOBS_MAX));
        Self {
            engine,
            keeper,
            files,
            content,
            news,
            places,
            running: Arc::default(),
        }
    }

    /// Starts a job for the action and returns without waiting for it.
    pub fn carry_out(
        &self,
        action: Action,
        assigned: Option<&Assigned>,
        networks: &Networks,
        facts: &NodeFacts,
    ) {
        let task = action.task();
        let hooks = assigned.map(|assigned| assigned.template.container.hooks.clone());
        let hooks = hooks.unwrap_or_default();
        match action {
            Action::Prepare(_) => {
                let Some(assigned) = assigned else {
                    return self.tell(News::Outcome(task, Outcome::Done));
                };
                let made = plan(assigned, networks, facts).map_err(|error| error.to_string());
                let made = made.and_then(|plan| {
                    let complete = facts.things.hand_over(assigned, plan);
                    complete.map_err(|error| error.to_string())
                });
                match made {
                    Ok(plan) => self.prepare(Preparation {
                        assigned: assigned.clone(),
                        plan,
                        cluster: facts.cluster,
                    }),
                    Err(error) => {
                        let error = EngineError::Refused(error);
                        self.tell(News::Outcome(task, Outcome::Failed(error)));
                    }
                }
            }
            Action::Cancel(_) => self.cancel(task),
            Action::Start(_, container) => {
                let ports = assigned.map(|assigned| assigned.template.host_ports.clone());
                let memory = assigned.map_or(0, |assigned| assigned.template.resources.limits.memory_bytes);
                self.start(task, container, ports.unwrap_or_default(), memory);
            }
            Action::PostStart(_, container) => self.post_start(task, container, hooks.post_start),
            Action::Stop(_, container) => {
                let grace_ms = assigned.and_then(|assigned| assigned.template.container.stop_grace_ms);
                self.stop(
                    task,
                    container,
                    hooks.pre_stop,
                    grace_ms.unwrap_or(GRACE_DEFAULT_MS),
                );
            }
            Action::Remove(_, container) => self.remove(task, container),
        }
    }

    /// Inspects a container in the background and sends the result to the loop.
    pub fn look(&self, container: String, task: TaskId) {
        let this = self.clone();
        tokio::spawn(async move {
            let _place = this.places.acquire().await;
            this.look_now(container, task).await;
        });
    }

    async fn look_now(&self, container: String, task: TaskId) {
        let looked = async {
            let seen = self.engine.inspect(&container).await?;
            let ended = seen
                .as_ref()
                .is_none_or(|seen| seen.state == ContainerState::Exited);
            // Fetch the instance id after the inspection. An Engine that is shutting down stops its
            // containers and then fails this call, so their exits are not blamed on the tasks.
            let instance = if ended {
                Some(self.engine.instance().await?)
            } else {
                None
            };
            Ok::<_, EngineError>((seen, instance))
        };
        match looked.await {
            Ok((seen, instance)) => self.tell(News::Seen {
                container,
                task,
                seen: seen.map(Box::new),
                instance,
            }),
            Err(EngineError::Silent(words)) => self.tell(News::Silent(words)),
            Err(error) => {
                tracing::error!(container, %task, %error, "container could not be inspected");
                self.tell(News::Unreadable { container, task });
            }
        }
    }

    fn tell(&self, news: News) {
        // The receiver is dropped only when the agent stops.
        self.news.send(news).ok();
    }

    fn spawn(&self, task: TaskId, job: impl Future<Output = ()> + Send + 'static) {
        let handle = tokio::spawn(job);
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, handle| !handle.is_finished());
        running.insert(task, handle);
    }

    fn cancel(&self, task: TaskId) {
        let job = self
            .running
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&task);
        if let Some(job) = job.filter(|job| !job.is_finished()) {
            job.abort();
            let this = self.clone();
            tokio::spawn(async move {
                // Wait until the job is no longer running, whether it was aborted or finished first.
                job.await.ok();
                this.tell(News::Outcome(task, Outcome::Cancelled));
            });
        }
    }

    fn prepare(&self, preparation: Preparation) {
        let this = self.clone();
        let task = preparation.assigned.task;
        self.spawn(task, async move {
            let outcome = match this.prepared(&preparation).await {
                Ok(container) => {
                    this.look_now(container.clone(), task).await;
                    Outcome::Prepared(container)
                }
                Err(outcome) => outcome,
            };
            this.tell(News::Outcome(task, outcome));
        });
    }

    async fn prepared(&self, preparation: &Preparation) -> Result<String, Outcome> {
        let Preparation {
            assigned,
            plan,
            cluster,
        } = preparation;
        self.check_required_volumes(*cluster, &assigned.required_volumes)
            .await?;
        if let Some(words) = self.keeper.port_problem(assigned.service).await
            && !self.task_holds_port(*cluster, &words).await
        {
            return Err(Outcome::Failed(EngineError::Refused(words)));
        }
        self.images(assigned, plan).await.map_err(Outcome::Failed)?;
        let mut networks = plan.networks.iter();
        if networks.any(|network| network.secrecy == Secrecy::Encrypted) && !self.keeper.seals().await {
            return Err(Outcome::Later(
                "waits until this node seals encrypted networks".to_owned(),
            ));
        }
        let _place = self.places.acquire().await;
        let mut plan = plan.clone();
        self.networks(&mut plan).await.map_err(Outcome::Failed)?;
        for volume in &plan.volumes {
            self.engine.ensure_volume(volume).await.map_err(Outcome::Failed)?;
        }
        self.write_files(assigned, &mut plan).await?;
        let container = self.engine.create(&plan).await.map_err(Outcome::Failed)?;
        self.own_by_name(assigned, &plan, &container)
            .await
            .map_err(Outcome::Failed)?;
        Ok(container)
    }

    /// Returns whether a task publishes, in host mode, the port that `problem` names. The managers accept no
    /// such conflict in the end state of a deploy, so that task is about to be replaced.
    async fn task_holds_port(&self, cluster: ClusterId, problem: &str) -> bool {
        for listed in self.engine.list(cluster).await.unwrap_or_default() {
            let container = self.engine.inspect(&listed.id).await.ok().flatten();
            let mut ports = container.iter().flat_map(|container| &container.host_ports);
            if ports.any(|(_, port)| problem.starts_with(&format!("port {port}/"))) {
                return true;
            }
        }
        false
    }

    async fn check_required_volumes(&self, cluster: ClusterId, required: &[String]) -> Result<(), Outcome> {
        if required.is_empty() {
            return Ok(());
        }
        let present = self.engine.volumes(cluster).await.map_err(Outcome::Failed)?;
        match required
            .iter()
            .find(|name| !present.iter().any(|volume| volume.plan.name == **name))
        {
            None => Ok(()),
            Some(name) => Err(Outcome::Later(format!(
                "volume {name} is gone from this node: run `shoal volume restore {name} FILE`, or start empty with \
                 `docker volume create {name}` on the node"
            ))),
        }
    }

    /// Sets the MTU of the task's networks, creates them, and points the container's DNS at the agent.
    async fn networks(&self, plan: &mut ContainerPlan) -> Result<(), EngineError> {
        if plan.networks.is_empty() {
            return Ok(());
        }
        let most = self.keeper.mtu().await;
        for network in &mut plan.networks {
            let most = match network.secrecy {
                Secrecy::Open => most,
                Secrecy::Encrypted => most.map(sealed_mtu),
            };
            if let (Some(wanted), Some(most)) = (network.mtu, most)
                && wanted > most
            {
                return Err(EngineError::Refused(format!(
                    "network {} has an MTU of {wanted}: at most {most} fit through the tunnel between nodes",
                    network.name
                )));
            }
            network.mtu = network.mtu.or(most);
        }
        plan.leave_small_networks_without_ipv6();
        for network in &plan.networks {
            self.engine.ensure_network(network).await?;
        }
        let bridges = plan.networks.iter().map(|network| network.bridge.clone());
        self.keeper.carries(&bridges.collect()).await;
        if let Some(gateway) = plan.gateway {
            let servers = &mut plan.spec.dns.nameservers;
            *servers = container_resolvers(gateway, servers, RESOLV_CONF.as_ref());
        }
        Ok(())
    }

    fn start(&self, task: TaskId, container: String, ports: Vec<HostPort>, memory_limit: u64) {
        let this = self.clone();
        self.spawn(task, async move {
            let place = this.places.acquire().await;
            let started = this.engine.start(&container).await;
            drop(place);
            if let Err(error) = &started
                && is_network_gone(error)
                && this.engine.remove(&container).await.is_ok()
            {
                // The container refers to the deleted network by its id, so the task must be prepared again.
                this.look_now(container, task).await;
                return this.tell(News::Outcome(task, Outcome::Later(error.to_string())));
            }
            let started = match started {
                Err(EngineError::Refused(words)) => match memory::explain_start(&words, memory_limit) {
                    Some(message) => Err(EngineError::Refused(message)),
                    None => Err(this.explain_start(words, &ports).await),
                },
                other => other,
            };
            this.conclude(task, container, started).await;
        });
    }

    /// Rewrites a port conflict error to name the container or process that holds the port, which the
    /// Engine's message omits.
    async fn explain_start(&self, words: String, ports: &[HostPort]) -> EngineError {
        if !words.contains("already in use") && !words.contains("already allocated") {
            return EngineError::Refused(words);
        }
        let numbers = words.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<u16> = numbers.filter_map(|number| number.parse().ok()).collect();
        let taken = ports.iter().filter(|port| port.published_port != 0);
        let Some(port) = taken
            .into_iter()
            .find(|port| numbers.contains(&port.published_port))
        else {
            return EngineError::Refused(words);
        };
        let (protocol, number) = (port.protocol, port.published_port);
        let holder = match self.engine.publisher(protocol, number).await {
            Ok(Some(name)) => format!("container {name}"),
            _ => holder(protocol, number),
        };
        EngineError::Refused(format!(
            "port {number}/{protocol} of this node is taken by {holder}"
        ))
    }

    fn post_start(&self, task: TaskId, container: String, hooks: Vec<Hook>) {
        let this = self.clone();
        self.spawn(task, async move {
            let done = hook::post_start(&this.engine, &container, &hooks).await;
            this.conclude(task, container, done).await;
        });
    }

    fn stop(&self, task: TaskId, container: String, hooks: Vec<Hook>, grace_ms: u64) {
        let this = self.clone();
        self.spawn(task, async move {
            this.keeper.is_aside(task).await;
            let grace_ms = hook::pre_stop(&this.engine, &container, &hooks, grace_ms).await;
            let stopped = this.engine.stop(&container, grace_ms).await;
            this.conclude(task, container, stopped).await;
        });
    }

    fn remove(&self, task: TaskId, container: String) {
        let this = self.clone();
        self.spawn(task, async move {
            let place = this.places.acquire().await;
            let removed = this.engine.remove(&container).await;
            drop(place);
            this.conclude(task, container, removed).await;
        });
    }

    /// Inspects the container, then reports the job's outcome. In the other order, the loop could decide on a
    /// stale inspection.
    async fn conclude(&self, task: TaskId, container: String, result: Result<(), EngineError>) {
        self.look_now(container, task).await;
        let outcome = result.map_or_else(Outcome::Failed, |()| Outcome::Done);
        self.tell(News::Outcome(task, outcome));
    }
}

/// Returns whether a start failed because its network no longer exists. `docker network prune` deletes a
/// network if its containers have not started yet.
fn is_network_gone(error: &EngineError) -> bool {
    let message = error.to_string();
    message.contains("network") && message.contains("not found")
}
