//! Carries out what was decided: one job per task at a time, each job a task of its own. It decides nothing; what came of
//! a job goes back to the loop, after a fresh look at the container.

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

/// Jobs that talk to the Engine at once; stops are not counted, their grace is the tasks' own.
const JOBS_MAX: usize = 24;
/// Docker's own, where a service names none.
pub(crate) const GRACE_DEFAULT_MS: u64 = 10_000;

/// Where the bytes of secrets and configs come from.
#[async_trait]
pub trait ContentSource: Send + Sync + 'static {
    /// The bytes of one version; words when no manager can be asked now.
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, String>;
}

/// Something the loop hears.
#[derive(Debug)]
pub enum News {
    /// What a container is now; none when it is gone.
    Seen {
        /// The Engine's id.
        container: String,
        /// The task it was made for.
        task: TaskId,
        /// What it is.
        seen: Option<Box<Observed>>,
        /// Life of the Engine, asked after the look; where it matters.
        instance: Option<String>,
    },
    /// What came of a job.
    Outcome(TaskId, Outcome),
    /// The Engine answers, and not about this container: nothing is decided about its task until it does.
    Unreadable {
        /// The Engine's id.
        container: String,
        /// The task it was made for.
        task: TaskId,
    },
    /// The Engine did not answer.
    Silent(String),
}

/// Carries out actions. Cheap to clone.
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

/// All a preparation needs, as it was when it was decided.
struct Preparation {
    assigned: Assigned,
    plan: ContainerPlan,
    cluster: ClusterId,
}

impl Executor {
    /// An executor that tells `news` what came of everything.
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

    /// Starts to carry out an action.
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

    /// Looks at a container and tells what it is.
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
            // Asked after the look: an Engine that is going down ends containers and does not answer this.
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
        // The loop ends before its executor only when the agent does.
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
                // Aborted or ended: either way nothing of it goes on.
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

    /// Whether a task publishes the port that `problem` names, in host mode. The managers accept no such conflict in the end
    /// state of a deploy, so that task is about to be replaced.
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

    /// Makes the networks, and says to the container where it asks for names.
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

    /// The Engine says that a port is taken, and not by what.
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

    /// First what the container is now, then that the job is done: a decision in between would stand on an old look.
    async fn conclude(&self, task: TaskId, container: String, result: Result<(), EngineError>) {
        self.look_now(container, task).await;
        let outcome = result.map_or_else(Outcome::Failed, |()| Outcome::Done);
        self.tell(News::Outcome(task, outcome));
    }
}

/// `docker network prune` deletes a network whose containers have not started yet.
fn is_network_gone(error: &EngineError) -> bool {
    let message = error.to_string();
    message.contains("network") && message.contains("not found")
}
