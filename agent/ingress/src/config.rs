//! Turns the agent's commands into the snapshot that requests read.
//!
//! Each command builds a new [`Config`]. Pools, counters, parsed keys and accepted passwords outlive it in the
//! [`Registry`], which the next snapshot takes them from.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::ingress::proxy::{ProxyEvent, RoutedService, RoutedTask};
use shoal_proto::ingress::{IngressUpdate, PasswordFile};
use shoal_proto::object::ingress::ProxySettings;
use shoal_proto::object::target::TargetPorts;
use shoal_proto::spec::route::Route;
use tokio::sync::watch;

use crate::auth::Passwords;
use crate::backend::Backend;
use crate::balancer::{Target, TaskSets};
use crate::headers::{AddressSet, HeaderEdits};
use crate::limits::STALL_TIMEOUT;
use crate::routing::PathTable;
use crate::sticky::StickyCookie;
use crate::tls::Certificates;
use crate::traffic::RouteCounters;

#[derive(Default)]
pub(crate) struct Config {
    /// A route also appears under each host that redirects to it.
    pub(crate) hosts: HashMap<String, PathTable<Arc<ServedRoute>>>,
    /// The responses to ACME challenges, by token.
    pub(crate) challenges: HashMap<String, Bytes>,
    pub(crate) trusted_proxies: AddressSet,
    pub(crate) proxy_protocol: AddressSet,
    pub(crate) https_port: u16,
    pub(crate) access_log: bool,
    /// Whether a load balancer should use other nodes.
    pub(crate) is_unfit: bool,
}

pub(crate) struct ServedRoute {
    pub(crate) spec: Route,
    pub(crate) service: String,
    pub(crate) service_id: ServiceId,
    pub(crate) allowed: AddressSet,
    pub(crate) cookie: Option<StickyCookie>,
    pub(crate) request_headers: HeaderEdits,
    pub(crate) response_headers: HeaderEdits,
    pub(crate) timeout: Duration,
    /// Also `None` if the route's password file is missing or invalid.
    pub(crate) passwords: Option<Arc<Passwords>>,
    /// Shared with later snapshots, so that a retry chooses among the current tasks.
    pub(crate) tasks: Arc<ArcSwap<TaskSets>>,
    pub(crate) counters: Arc<RouteCounters>,
}

#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) config: Arc<ArcSwap<Config>>,
    /// `None` until the first snapshot is in place.
    pub(crate) settings: watch::Sender<Option<ProxySettings>>,
    pub(crate) certificates: Certificates,
    /// Set while the agent is away for so long that the routes may be stale.
    pub(crate) is_stale: Arc<AtomicBool>,
    is_leaving: bool,
    lacks_keys: bool,
    challenges: HashMap<String, Bytes>,
    passwords: HashMap<String, Arc<Passwords>>,
    watched_services: Vec<ServiceId>,
    has_closed_ports: bool,
    /// By the service and the route's name.
    task_sets: HashMap<(ServiceId, String), Arc<ArcSwap<TaskSets>>>,
    backends: HashMap<(ServiceId, TaskId, Ipv4Addr), Arc<Backend>>,
    /// By the names of the service and the route.
    counters: HashMap<(String, String), Arc<RouteCounters>>,
}

impl Registry {
    pub(crate) fn apply(&mut self, update: Option<IngressUpdate>, services: Vec<RoutedService>) {
        let mut settings = self.settings.borrow().clone();
        if let Some(update) = update {
            settings = update.settings.or(settings);
            (self.is_leaving, self.lacks_keys) = (update.is_leaving, update.lacks_keys);
            let default = settings
                .as_ref()
                .and_then(|settings| settings.default_certificate.as_deref());
            self.certificates
                .replace(update.certificates, default, update.lacks_keys);
            self.passwords = update
                .password_files
                .into_iter()
                .filter_map(|file| self.load_passwords(file))
                .collect();
            self.challenges = update
                .challenges
                .into_iter()
                .map(|challenge| (challenge.token, challenge.response.into()))
                .collect();
            self.watched_services = update.watched_services;
        }
        let Some(settings) = settings else { return };
        self.replace_tasks(&services);
        let mut routes = services.iter().flat_map(|service| &service.routes);
        let mut config = Config {
            hosts: HashMap::new(),
            challenges: self.challenges.clone(),
            trusted_proxies: AddressSet::new(&settings.trusted_proxies),
            proxy_protocol: AddressSet::new(&settings.proxy_protocol),
            is_unfit: self.is_leaving || (self.lacks_keys && routes.any(|route| !route.plain_http)),
            https_port: settings.https_port,
            access_log: settings.access_log,
        };
        for service in services {
            self.add_routes(&mut config, service);
        }
        self.config.store(Arc::new(config));
        self.settings.send_replace(Some(settings));
    }

    fn load_passwords(
        &self,
        PasswordFile { secret, content }: PasswordFile,
    ) -> Option<(String, Arc<Passwords>)> {
        if let Some(known) = self
            .passwords
            .get(&secret)
            .filter(|known| known.source == content.0)
        {
            return Some((secret, known.clone()));
        }
        let parsed = Passwords::parse(content.0)
            .inspect_err(|error| tracing::warn!("secret {secret} is not a password file: {error}"));
        Some((secret, Arc::new(parsed.ok()?)))
    }

    fn replace_tasks(&mut self, services: &[RoutedService]) {
        let mut previous = std::mem::take(&mut self.task_sets);
        let mut listed = HashSet::new();
        for service in services {
            let preview = service.preview.iter().filter(|_| service.preview_weight > 0);
            for task in service.live.iter().chain(preview) {
                let key = (service.id, task.id, task.address);
                listed.insert(key);
                self.backends.entry(key).or_insert_with(|| Backend::new(*task));
            }
            // Routes with the same port in every revision share their lists of tasks.
            let mut by_ports = HashMap::new();
            for route in &service.routes {
                let earlier: Vec<_> = service
                    .earlier_ports
                    .iter()
                    .map(|ports| ports.port(route))
                    .collect();
                let tasks = by_ports
                    .entry((route.port, earlier))
                    .or_insert_with(|| Arc::new(self.tasks_of(service, route)));
                let key = (service.id, route.to_string());
                let sets = previous.remove(&key).unwrap_or_default();
                sets.store(tasks.clone());
                self.task_sets.insert(key, sets);
            }
        }
        for (key, backend) in &self.backends {
            backend.set_listed(listed.contains(key));
        }
    }

    fn tasks_of(&self, service: &RoutedService, route: &Route) -> TaskSets {
        let target = |task: &RoutedTask, is_preview| {
            Some(Target {
                is_preview,
                port: TargetPorts::select(&service.earlier_ports, task.earlier_ports).port(route)?,
                backend: self.backends.get(&(service.id, task.id, task.address))?.clone(),
            })
        };
        let preview = service.preview.iter().filter(|_| service.preview_weight > 0);
        TaskSets {
            live: service
                .live
                .iter()
                .filter_map(|task| target(task, false))
                .collect(),
            preview: preview.filter_map(|task| target(task, true)).collect(),
            preview_weight: service.preview_weight,
        }
    }

    fn add_routes(&mut self, config: &mut Config, mut service: RoutedService) {
        for spec in std::mem::take(&mut service.routes) {
            let route = Arc::new(ServedRoute {
                service: service.name.clone(),
                service_id: service.id,
                allowed: AddressSet::new(&spec.allow),
                cookie: spec.sticky.then(|| StickyCookie::new(&service)),
                request_headers: HeaderEdits::new(&spec.request_headers),
                response_headers: HeaderEdits::new(&spec.response_headers),
                timeout: spec.timeout_ms.map_or(STALL_TIMEOUT, Duration::from_millis),
                passwords: spec
                    .basic_auth
                    .as_ref()
                    .and_then(|secret| self.passwords.get(secret))
                    .cloned(),
                tasks: self.task_sets[&(service.id, spec.to_string())].clone(),
                counters: self
                    .counters
                    .entry((service.name.clone(), spec.to_string()))
                    .or_default()
                    .clone(),
                spec,
            });
            for host in route.spec.hosts() {
                let is_restricted = host == route.spec.host && route.spec.is_restricted();
                let paths = config.hosts.entry(host.to_owned()).or_default();
                paths.insert(&route.spec.path, route.clone(), is_restricted);
            }
        }
    }

    pub(crate) fn close_idle_connections(&self) {
        for backend in self.backends.values() {
            backend.close_idle_connections();
        }
    }

    /// Returns the traffic since the last call, and forgets the routes and tasks that no snapshot or request uses.
    pub(crate) fn take_traffic(&mut self) -> Option<ProxyEvent> {
        let (mut routes, mut tasks) = (Vec::new(), Vec::new());
        self.counters.retain(|(service, route), counters| {
            let is_used = Arc::strong_count(counters) > 1;
            routes.extend(counters.take(service, route));
            is_used
        });
        self.backends.retain(|(service, ..), backend| {
            let is_used = Arc::strong_count(backend) > 1;
            tasks.extend(
                backend
                    .take_responses()
                    .filter(|_| self.watched_services.contains(service)),
            );
            is_used
        });
        let closed_ports: Vec<_> = self
            .backends
            .values()
            .flat_map(|backend| backend.closed_ports())
            .collect();
        self.backends.values().for_each(Backend::probe_closed_ports);
        let had_closed_ports = std::mem::replace(&mut self.has_closed_ports, !closed_ports.is_empty());
        (!routes.is_empty() || !tasks.is_empty() || had_closed_ports).then_some(ProxyEvent::Traffic {
            routes,
            tasks,
            closed_ports,
        })
    }
}
