//! The sockets on which the agent serves the Docker API, so that tools written for Swarm work with Shoal.
//! The table shows where each socket sends the Swarm routes, such as `/services`, and all other routes.
//!
//! | socket | exists for | Swarm routes | other routes |
//! | --- | --- | --- | --- |
//! | `docker.sock`, next to the agent's own socket | root on the host | a manager, as admin | the Engine |
//! | one per task | a task on a manager that mounts the Engine's socket | a manager, as admin | the Engine |
//! | one per task | such a task on a worker, with `docker_api: node-info` | refused | the Engine |
//! | one per task | a task whose mount is limited | reads, on a manager | reads, to the Engine |
//! | one per task | a task with `docker_api: read-only` | a manager, as viewer | refused |
//!
//! The agent only tells the manager which socket received a request. The manager derives the rights from the cluster
//! state. A task's socket is a file in a directory of its own, and is bind-mounted in place of the Engine's socket.
//! After a restart of the agent that file is dead, so `remount` puts a new one over it.

mod bridges;
mod engine;
pub(crate) mod engine_socket;
mod exec;
mod limit;
mod managers;
mod merge;
mod remount;
mod router;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use shoal_docker_api::socket;
use shoal_proto::id::TaskId;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::docker_api::{DockerApi, ENGINE_SOCKET, HOST_SOCKET_ID, is_engine_socket};
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

use self::bridges::Bridges;
pub(crate) use self::bridges::standalone_networks;
use self::limit::ReadLimit;
pub use self::managers::Managers;
use self::router::{EngineAccess, Router};
use crate::engine::Engine;
use crate::network::NetworkReconciler;
use crate::task::executor::TaskSockets;
use crate::task::plan::NodeInfo;
use crate::task::reconcile::LocalState;

const HOST_SOCKET_MODE: u32 = 0o600;
/// Any user in the container may connect. On the host, only root can enter the directory.
const READ_ONLY_MODE: u32 = 0o666;

/// The agent's Docker API sockets. They close when the last clone is dropped.
#[derive(Clone)]
pub struct DockerSockets(Arc<Shared>);

struct Shared {
    /// The directory that holds one directory per task.
    task_root: PathBuf,
    engine_socket: PathBuf,
    managers: Managers,
    bridges: Arc<Bridges>,
    /// The tasks that have a directory, each with its server. `None` if an earlier agent process created the socket.
    tasks: Mutex<BTreeMap<TaskId, Option<AbortOnDropHandle<()>>>>,
    /// The guards of those sockets that may only read.
    limits: Mutex<BTreeMap<TaskId, Arc<ReadLimit>>>,
    _host_server: AbortOnDropHandle<()>,
}

impl DockerSockets {
    /// Serves `docker.sock` in `run_dir`, and finds the task sockets of the previous agent process.
    ///
    /// Fails if the socket cannot be bound.
    pub fn start(run_dir: &Path, engine_socket: PathBuf, managers: Managers) -> io::Result<Self> {
        let path = run_dir.join("docker.sock");
        // The server of an earlier membership may not have closed the socket yet.
        fs::remove_file(&path).ok();
        let listener = socket::bind(&path, HOST_SOCKET_MODE)?;
        let bridges = Arc::new(Bridges::default());
        let engine = EngineAccess {
            socket: engine_socket.clone(),
            bridges: Arc::clone(&bridges),
            describes_worker: false,
            limit: None,
        };
        let router = Router::new(HOST_SOCKET_ID, managers.clone(), Some(engine));
        let task_root = run_dir.join("docker");
        let entries = fs::read_dir(&task_root).into_iter().flatten().flatten();
        let inherited = entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, None)));
        Ok(Self(Arc::new(Shared {
            tasks: Mutex::new(inherited.collect()),
            limits: Mutex::default(),
            task_root,
            engine_socket,
            managers,
            bridges,
            _host_server: spawn_server(listener, router),
        })))
    }

    /// Lets the sockets create bridges for standalone containers.
    pub(crate) fn enable_bridges(
        &self,
        engine: Arc<dyn Engine>,
        reconciler: NetworkReconciler,
        node_info: NodeInfo,
    ) {
        self.0.bridges.enable(engine, reconciler, node_info);
    }

    /// Deletes the sockets of tasks that are not in `live`, and reopens those of the previous agent process.
    pub(crate) fn reconcile(&self, live: &BTreeSet<TaskId>, local: &LocalState) {
        self.0.bridges.set_view(local.assignments.view.clone());
        self.limits().retain(|task, _| live.contains(task));
        let mut inherited = Vec::new();
        self.tasks().retain(|task, server| {
            if !live.contains(task) {
                // A leftover is harmless, and the next agent process tries again.
                if let Err(error) = fs::remove_dir_all(self.directory(*task))
                    && error.kind() != io::ErrorKind::NotFound
                {
                    tracing::warn!(%task, %error, "cannot delete the directory of a task's Docker socket");
                }
                return false;
            }
            // Reopening needs the container's process id, which only an inspection provides.
            inherited.extend((server.is_none() && !local.unreadable.contains_key(task)).then_some(*task));
            true
        });
        for task in inherited {
            let Some(template) = local
                .records
                .get(&task)
                .and_then(|record| record.template.as_deref())
            else {
                continue;
            };
            let mut containers = local.containers.values();
            let pid = containers
                .find(|container| container.task == task)
                .and_then(|container| container.pid);
            if let Err(error) = self.reopen(task, template, pid) {
                tracing::error!(%task, %error, "failed to restore the task's Docker socket; restart the task");
            }
        }
    }

    /// Shows the last request that a task's socket refused in the task's status, unless that has a warning.
    pub(crate) fn warn(&self, local: &mut LocalState) {
        for (task, limit) in self.limits().iter() {
            if let Some(record) = local
                .records
                .get_mut(task)
                .filter(|record| record.warning.is_empty())
            {
                record.warning = limit.warning().unwrap_or_default();
            }
        }
    }

    /// Serves a task's socket again after an agent restart. `pid` is the main process of its container, if
    /// that is running. The container still has the dead socket file mounted, so a new file goes on top.
    fn reopen(&self, task: TaskId, template: &TaskTemplate, pid: Option<u32>) -> io::Result<()> {
        let Some(pid) = pid else {
            // The container has not started, so it will mount the first file.
            return self.open(task, template, 0).map(drop);
        };
        // The dead files must stay, because deleting one would detach the mounts on top of it.
        let generation = fs::read_dir(self.directory(task))?.count();
        let source = self.open(task, template, generation)?;
        let mut destinations = destinations(template).into_iter();
        destinations.try_for_each(|destination| remount::mount_in_container(pid, &source, destination))
    }

    /// Binds and serves the task's socket file number `generation`. Returns its path.
    fn open(&self, task: TaskId, template: &TaskTemplate, generation: usize) -> io::Result<PathBuf> {
        let directory = self.directory(task);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let path = directory.join(format!("{generation}.sock"));
        // An earlier attempt to prepare the task may have bound the path.
        fs::remove_file(&path).ok();
        let (listener, engine) = if template.docker_api == Some(DockerApi::ReadOnly) {
            (socket::bind(&path, READ_ONLY_MODE)?, None)
        } else {
            // A container that is not root relies on the group of the Engine's socket.
            let original = fs::metadata(&self.0.engine_socket)?;
            let listener = socket::bind(&path, original.mode() & 0o777)?;
            chown(&path, Some(original.uid()), Some(original.gid()))?;
            let is_limited = template.docker_api == Some(DockerApi::Limited);
            let engine = EngineAccess {
                socket: self.0.engine_socket.clone(),
                bridges: Arc::clone(&self.0.bridges),
                describes_worker: template.docker_api == Some(DockerApi::NodeInfo),
                limit: is_limited.then(|| Arc::clone(self.limits().entry(task).or_default())),
            };
            (listener, Some(engine))
        };
        let router = Router::new(&task.to_string(), self.0.managers.clone(), engine);
        self.tasks().insert(task, Some(spawn_server(listener, router)));
        Ok(path)
    }

    /// Returns whether the agent's Engine is the one that a task reaches by mounting the usual path.
    fn uses_default_engine(&self) -> bool {
        fs::canonicalize(&self.0.engine_socket).ok() == fs::canonicalize(ENGINE_SOCKET).ok()
    }

    fn directory(&self, task: TaskId) -> PathBuf {
        self.0.task_root.join(task.to_string())
    }

    fn limits(&self) -> MutexGuard<'_, BTreeMap<TaskId, Arc<ReadLimit>>> {
        self.0.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<TaskId, Option<AbortOnDropHandle<()>>>> {
        self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TaskSockets for DockerSockets {
    fn attach(&self, task: TaskId, template: &TaskTemplate, mounts: &mut Vec<Mount>) -> io::Result<()> {
        let is_replaceable = || mounts.iter().any(is_engine_socket) && self.uses_default_engine();
        let gets_socket = match template.docker_api {
            Some(DockerApi::ReadOnly) => true,
            Some(DockerApi::Off) => false,
            Some(DockerApi::NodeInfo | DockerApi::Limited) => is_replaceable(),
            None | Some(DockerApi::Unlimited) => is_replaceable() && self.0.managers.is_local(),
        };
        if !gets_socket {
            return Ok(());
        }
        let source = self.open(task, template, 0)?.to_string_lossy().into_owned();
        let read_only = mounts
            .iter()
            .any(|mount| is_engine_socket(mount) && mount.read_only);
        mounts.retain(|mount| !is_engine_socket(mount));
        mounts.extend(destinations(template).into_iter().map(|destination| Mount {
            destination: destination.to_owned(),
            read_only,
            kind: MountKind::Bind {
                source: source.clone(),
                propagation: String::new(),
                create: false,
                recursion: Default::default(),
            },
        }));
        Ok(())
    }
}

/// Returns the paths of the socket in the container: those at which it mounts the Engine's, or else the usual one.
fn destinations(template: &TaskTemplate) -> Vec<&str> {
    let mounts = template
        .container
        .mounts
        .iter()
        .filter(|mount| is_engine_socket(mount));
    let paths: Vec<&str> = mounts.map(|mount| mount.destination.as_str()).collect();
    if paths.is_empty() {
        vec![ENGINE_SOCKET]
    } else {
        paths
    }
}

/// Serves `listener` until the returned handle is dropped.
fn spawn_server(listener: UnixListener, router: Router) -> AbortOnDropHandle<()> {
    let router = Arc::new(router);
    let handler = move |request| Arc::clone(&router).handle(request);
    AbortOnDropHandle::new(tokio::spawn(socket::serve(listener, handler)))
}
