//! The interpreter for golden scripts. Executes one command line at a time against a test cluster.
//!
//! A line is a command, usually an object's name, and `key=value` settings, such as `service web replicas=3`.
//! `run_command` and `inject_event` list the commands. A final `quietly` suppresses the line's output.
//!
//! The test cluster, `World`, has the real leader and simulated agents. They run only during `step` (one
//! reconcile pass), `work` (the agents advance each task by one state), `settle` (both, until idle) and
//! `advance` (settle while time passes). A line's output is the event log that it caused.

use std::collections::BTreeMap;

use shoal_core::controllers::rebalance;
use shoal_core::explain::ExplainContext;
use shoal_core::ops::service::revise::{self, ReviseError, RollbackScope};
use shoal_core::ops::service::stop::RunState;
use shoal_core::ops::service::{ServiceEffect, ServicePlan, hidden_data, rollout_action};
use shoal_core::state::Transaction;
use shoal_proto::id::ServiceId;
use shoal_proto::level;
use shoal_proto::object::node::{Availability, NodeRole};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{
    HostPort, Placement, Platform, Protocol, RestartCondition, SchedulingMode, Service, ServiceSpec, Slot,
    TaskTemplate,
};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::object::update::{FailureAction, RolloutAction, UpdateOrder, UpdatePolicy};
use shoal_proto::object::volume::Volume;
use shoal_proto::spec::container::{HealthCheck, LOCAL_PATH_LABEL, LogDriver, Mount, MountKind};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::spec::resources::Resources;

use crate::world::agent::{ImageBehavior, Rebooted};
use crate::world::log;
use crate::world::net;
use crate::world::{FailoverTimeouts, World, parse_generic_request, parse_generic_resources};

mod data;
mod images;
mod placement;
mod ports;
mod release;
mod stack;

/// One run of a script, on its own cluster.
pub(crate) struct Scenario {
    world: World,
}

impl Scenario {
    pub(crate) fn new() -> Self {
        Self { world: World::new(1) }
    }

    /// Creates a scenario in which the leader changes just before the given reconcile pass.
    pub(crate) fn with_failover_at(pass: usize, timeouts: FailoverTimeouts) -> Self {
        let mut scenario = Self::new();
        scenario.world.failover_at = Some((pass, timeouts));
        scenario
    }

    /// Returns the reconcile passes so far that saw a new state or proposed changes.
    pub(crate) fn steps(&self) -> &[usize] {
        &self.world.steps
    }

    /// Summarizes the state: each service with its rollout, and each slot with its tasks.
    pub(crate) fn outcome(&self) -> Vec<String> {
        log::outcome(&self.world)
    }

    /// Executes one line and returns its output.
    pub(crate) fn run_line(&mut self, line: &str) -> Vec<String> {
        self.world.log.clear();
        let line = self.with_ids(line);
        let tokens: Vec<&str> = line.split_whitespace().collect();
        let (command, rest) = tokens.split_first().expect("a command");
        self.run_command(command, rest);
        if rest.last() == Some(&"quietly") {
            self.world.log.clear();
        }
        std::mem::take(&mut self.world.log)
    }

    /// Replaces `id(n1)` with the node's id, which a script cannot know in advance.
    fn with_ids(&self, line: &str) -> String {
        let mut line = line.to_owned();
        for (id, name) in &self.world.nodes {
            line = line.replace(&format!("id({name})"), &id.to_string());
        }
        line
    }

    /// Executes `command` with the arguments in `rest`. The first argument is usually an object's name.
    fn run_command(&mut self, command: &str, rest: &[&str]) {
        let first = rest.first().copied().unwrap_or_default();
        match command {
            "nodes" => {
                let resources = node_resources(&parse_settings(&rest[1..]));
                for number in 1..=first.parse::<u32>().expect("a number of nodes") {
                    self.world.add_node(&format!("n{number}"), resources);
                }
            }
            "node" => self.configure_node(first, &rest[1..]),
            "service" => self.create(first, &rest[1..]),
            "deploy" => self.deploy(first, &rest[1..]),
            "update" => self.update(first, &rest[1..]),
            "scale" => {
                let (id, replicas) = (self.service_id(first), rest[1].parse().expect("a number"));
                self.world
                    .operator(|request| revise::scale(request, id, replicas));
            }
            "rollback" => self.rollback(first, &rest[1..]),
            // Pauses, resumes, continues or aborts a rolling update.
            "rollout" => self.control_rollout(first, rest[1]),
            "promote" | "promote-full" | "abort" => self.control_release(command, first),
            "responses" => self.report_responses(first, &rest[1..]),
            "access" => self.show_access(),
            "targets" => self.show_targets(first),
            "stack-rollback" => self.roll_back_stack(first, rest[1], rest.get(2).copied()),
            "stack-stop" => self.set_run_state(first, RunState::Stopped),
            "stack-start" => self.set_run_state(first, RunState::Started),
            "routes" => self.show_routes(first),
            "volumes" => self.show_volumes(),
            "volume-rm" => self.remove_volume(first),
            "use" => self.use_copy(first, rest[1]),
            "abandon-volumes" => self.abandon_volumes(first),
            "restore" => self.restore(first, &rest[1..]),
            "remove" => {
                let id = self.service_id(first);
                self.world.operator(|request| revise::remove(request, id));
            }
            "cluster" => self.configure_cluster(&parse_settings(rest)),
            "settle" => self.world.settle(),
            "count" => self.show_count(first),
            "step" => {
                self.world.step();
            }
            "work" => {
                self.world.work();
            }
            "advance" => self.world.advance(duration_ms(first)),
            "leader-change" => self.world.change_leader(),
            "image" => self.set_image_behavior(first, &rest[1..]),
            "build" | "rmi" | "images" => self.handle_local_images(command, rest),
            "show" => self.show(first),
            "layout" => self.show_layout(),
            "health" => self.show_health(first),
            "why" => self.show_why(first),
            "fragile" => self.show_fragile(),
            "simulate-loss" => self.simulate_loss(first),
            "issues" => self.show_issues(first),
            "show-settings" => self.show_settings(first),
            "network" => drop(
                self.world
                    .add_network(first, rest.get(1).copied().unwrap_or_default()),
            ),
            "show-network" => {
                let description = self.world.describe_network(first);
                self.world.log.push(description);
            }
            _ => self.inject_event(command, first),
        }
    }

    /// Handles the commands that act on one task or node, and `rebalance`.
    fn inject_event(&mut self, command: &str, target: &str) {
        let set_availability = |availability| {
            move |node: &mut shoal_proto::object::node::Node| {
                node.plan.availability = availability;
            }
        };
        match command {
            "fail" => self.end_task(target, TaskState::Failed, Fault::Own, None),
            "unhealthy" => self.stop_unhealthy(target),
            "complete" => self.end_task(target, TaskState::Complete, Fault::Own, None),
            "engine-restart" => {
                self.end_task(
                    target,
                    TaskState::Failed,
                    Fault::None,
                    Some(Reason::EngineRestarted),
                );
            }
            "remove-container" => self.end_task(
                target,
                TaskState::Failed,
                Fault::None,
                Some(Reason::ContainerGone),
            ),
            "drain" => self
                .world
                .change_node(target, set_availability(Availability::Drain)),
            "pause" => self
                .world
                .change_node(target, set_availability(Availability::Pause)),
            "activate" => self
                .world
                .change_node(target, set_availability(Availability::Active)),
            // `lag` freezes the agent's acknowledgements, and `catch-up` resumes them.
            "lag" | "catch-up" => {
                let index = self.world.state.index();
                let node = self.world.node_named(target).id;
                let agent = self.world.agents.get_mut(&node).expect("an agent");
                agent.lags_since = (command == "lag").then_some(index);
            }
            "lose" => self.world.disconnect(target),
            "return" => self.world.reconnect(target, Rebooted::No),
            "reboot" => self.world.reconnect(target, Rebooted::Yes),
            // `removing` begins the graceful removal of a node, and `remove-node` deletes it at once.
            "removing" => {
                let now = self.world.now;
                self.world
                    .change_node(target, |node| node.plan.removing_since = Some(now));
            }
            "rebalance" => {
                let plan = rebalance::rebalance(&self.world.state, self.world.now);
                let transaction = rebalance::request_moves(&self.world.state, &plan.moves);
                self.world.apply(vec![transaction]);
            }
            "remove-node" => {
                let node = self.world.node_named(target);
                self.world.agents.remove(&node.id);
                let mut transaction = Transaction::new();
                transaction.delete(node);
                self.world.apply(vec![transaction]);
            }
            _ => panic!("unknown command {command}"),
        }
    }

    /// Ends a task that failed its health check, and exited cleanly on the stop signal.
    fn stop_unhealthy(&mut self, slot: &str) {
        let reason = Reason::TaskEnded {
            exit_code: Some(0),
            message: "unhealthy".to_owned(),
        };
        self.end_task(slot, TaskState::Failed, Fault::Own, Some(reason));
    }

    /// Creates the node if it does not exist, and applies the settings to it.
    fn configure_node(&mut self, name: &str, rest: &[&str]) {
        let settings = parse_settings(rest);
        let exists = self.world.state.nodes().any(|node| node.name() == name);
        if !exists {
            self.world.add_node(name, node_resources(&settings));
        }
        for (key, value) in &settings {
            let (key, value) = (key.as_str(), value.clone());
            if let Some(label) = key.strip_prefix("label.") {
                self.world.change_node(name, |node| {
                    node.plan.labels.insert(label.to_owned(), value);
                });
            } else if key == "role" {
                let role = if value == "manager" {
                    NodeRole::Manager
                } else {
                    NodeRole::Worker
                };
                self.world.change_node(name, |node| node.plan.role = role);
            } else if let Some(label) = key.strip_prefix("engine.") {
                let label = label.to_owned();
                self.world.change_description(name, |description| {
                    description.engine_labels.insert(label, value);
                });
            } else if key == "arch" {
                self.world
                    .change_description(name, |description| description.arch = value);
            } else if key == "level" {
                self.world.change_description(name, |description| {
                    description.level = value.parse().expect("a level")
                });
            } else if key == "os" {
                self.world
                    .change_description(name, |description| description.os = value);
            } else if key == "plugin" {
                self.world
                    .change_description(name, |description| description.plugins.push(value));
            } else if key == "resources" {
                // The generic resources that the node advertises. A service requests them with `needs`.
                let generic_resources = parse_generic_resources(&value);
                self.world
                    .change_description(name, |description| description.generic = Some(generic_resources));
            } else if key == "ip" {
                let addr = value.parse().expect("an address");
                self.world
                    .change_node_status(name, |status| status.addr = Some(addr));
            } else if exists && ["cpu", "memory", "pids"].contains(&key) {
                let amounts = node_resources(&settings);
                self.world
                    .change_description(name, |description| description.resources = amounts);
            }
        }
    }

    fn create(&mut self, name: &str, rest: &[&str]) {
        self.world.operator(|request| {
            let planned =
                revise::create(request, parse_spec(name, rest), None).map_err(|error| error.to_string())?;
            hidden_data::check(request.state, &planned.transaction).map_err(|error| error.message)?;
            Ok::<_, String>(planned)
        });
    }

    fn update(&mut self, name: &str, rest: &[&str]) {
        let service = self.world.service_named(name);
        let mut spec = self.world.state.spec_of(&service).expect("its revision");
        apply_settings(&mut spec, &parse_settings(rest));
        self.world.operator(|request| {
            let planned = revise::redeploy(request, service.id, spec).map_err(|error| error.to_string())?;
            hidden_data::check(request.state, &planned.transaction).map_err(|error| error.message)?;
            Ok::<_, String>(planned)
        });
    }

    /// Handles `restore db volume=data node=n3`. Writes the volume record that restoring a backup to a node
    /// produces.
    fn restore(&mut self, service: &str, rest: &[&str]) {
        let settings = parse_settings(rest);
        let value = |wanted: &str| {
            let found = settings.iter().find(|(key, _)| key == wanted);
            found.map(|(_, value)| value.clone()).expect("volume= and node=")
        };
        let (name, node) = (value("volume"), self.world.node_named(&value("node")).id);
        let state = &self.world.state;
        let existing = state.volumes_named(&name).find(|volume| volume.node == node);
        let volume = match existing {
            Some(existing) => Volume::clone(existing),
            None => Volume::new(
                self.world.ids.volume(self.world.now),
                &name,
                node,
                self.service_id(service),
            ),
        };
        let mut transaction = Transaction::new();
        transaction.put(Volume {
            restored_at: Some(self.world.now),
            ..volume
        });
        self.world.apply(vec![transaction]);
    }

    fn rollback(&mut self, name: &str, rest: &[&str]) {
        let id = self.service_id(name);
        let to = parse_settings(rest)
            .iter()
            .find(|(key, _)| key == "to")
            .map(|(_, to)| to.parse().expect("a number"));
        self.world
            .operator(|request| revise::rollback(request, id, to, RollbackScope::Template));
    }

    /// Abandons the data in a service's volumes, so that its tasks can start on other nodes with empty ones.
    fn abandon_volumes(&mut self, name: &str) {
        let id = self.service_id(name);
        self.world.operator(|request| {
            let state = request.state;
            let mut transaction = Transaction::new();
            for volume in state.volumes_of_service(id) {
                transaction.delete(volume.clone());
            }
            for slot in state.slots_of(id).filter(|slot| slot.volume_node.is_some()) {
                transaction.put(Slot {
                    volume_node: None,
                    ..Slot::clone(slot)
                });
            }
            Ok::<_, ReviseError>(ServicePlan {
                service: Service::clone(state.service(id).expect("the service exists")),
                transaction,
                effect: ServiceEffect::Settings,
            })
        });
    }

    fn control_rollout(&mut self, name: &str, action: &str) {
        let id = self.service_id(name);
        let action = match action {
            "pause" => RolloutAction::Pause,
            "resume" => RolloutAction::Resume,
            "continue" => RolloutAction::Continue,
            "interrupt" => RolloutAction::Interrupt,
            "abort" => RolloutAction::Abort,
            _ => panic!("unknown rollout action {action}"),
        };
        self.world
            .operator(|request| rollout_action::apply_rollout_action(request, id, action));
    }

    fn configure_cluster(&mut self, settings: &[(String, String)]) {
        self.world.change_cluster(|spec| {
            for (key, value) in settings {
                match key.as_str() {
                    "evictions-per-minute" => spec.evictions_per_minute = value.parse().expect("a number"),
                    "rebalance-after" => spec.rebalance_after_ms = duration_ms(value),
                    "history" => spec.task_history_limit = value.parse().expect("a number"),
                    _ => panic!("unknown setting {key}"),
                }
            }
        });
    }

    fn set_image_behavior(&mut self, image: &str, rest: &[&str]) {
        let behavior = match rest {
            ["no-pull"] => Some(ImageBehavior::PullFails),
            ["no-start"] => Some(ImageBehavior::StartFails),
            ["slow-pull"] => Some(ImageBehavior::SlowPull),
            ["crash"] => Some(ImageBehavior::Crash),
            ["crash-without-writes"] => Some(ImageBehavior::CrashWithoutWrites),
            ["breaks-in-trial", after] => Some(ImageBehavior::BreaksInTrial(duration_ms(after))),
            ["never-stops"] => Some(ImageBehavior::NeverStops),
            ["fail-after", after] => Some(ImageBehavior::FailAfter(duration_ms(after))),
            ["complete-after", after] => Some(ImageBehavior::CompleteAfter(duration_ms(after))),
            ["never-ready"] => Some(ImageBehavior::NeverReady),
            ["worker"] => Some(ImageBehavior::Worker),
            ["has-volume"] => Some(ImageBehavior::HasVolume),
            ["writes-volume"] => Some(ImageBehavior::WritesVolume),
            ["writes-at-stop"] => Some(ImageBehavior::WritesAtStop),
            ["good"] => None,
            _ => panic!("unknown image behavior {rest:?}"),
        };
        match behavior {
            Some(behavior) => self.world.image_behaviors.insert(image.to_owned(), behavior),
            None => self.world.image_behaviors.remove(image),
        };
    }

    fn service_id(&self, name: &str) -> ServiceId {
        self.world.service_named(name).id
    }

    /// Ends the running task of a slot such as `web.1`, or the task with a name such as `web.1/2`.
    fn end_task(&mut self, slot: &str, state: TaskState, fault: Fault, reason: Option<Reason>) {
        let cluster_state = &self.world.state;
        let found = cluster_state.tasks().find(|task| {
            let is_named = log::slot_name(cluster_state, task) == slot || self.world.names[&task.id] == slot;
            task.status.state == TaskState::Running && is_named
        });
        let Some(task) = found.map(|task| Task::clone(task)) else {
            self.world.log.push(format!("no running task in {slot}"));
            return;
        };
        self.world.end_task(&task, state, fault, reason);
    }

    /// Prints the service's replica count, published ports and labels.
    fn show_settings(&mut self, name: &str) {
        let settings = self.world.service_named(name).settings;
        let ports: Vec<_> = settings
            .ingress_ports
            .iter()
            .map(|port| port.published_port)
            .collect();
        let (replicas, labels) = (settings.mode.scale().unwrap_or_default(), settings.labels);
        self.world
            .log
            .push(format!("{replicas} replicas, ports {ports:?}, labels {labels:?}"));
    }

    /// Logs the number of running tasks on each node.
    fn show_count(&mut self, name: &str) {
        let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
        let running = self.world.running(self.service_id(name));
        for task in &running {
            let node = task.plan.node.expect("a node");
            *nodes.entry(&self.world.nodes[&node]).or_default() += 1;
        }
        self.world.log.push(format!("{} run: {nodes:?}", running.len()));
    }

    /// Logs the rows that `shoal why` prints for the service's slots.
    fn show_issues(&mut self, name: &str) {
        let ctx = ExplainContext::new(&self.world.state, self.world.now);
        let explanation = ctx.explain_service(self.service_id(name)).expect("a service");
        for issue in explanation.issues {
            self.world.log.push(format!("{}: {}", issue.status, issue.reason));
        }
    }

    /// Prints the service's non-terminal tasks, one line per node.
    fn show(&mut self, name: &str) {
        let id = self.service_id(name);
        let mut lines: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for node in self.world.state.nodes() {
            lines.insert(node.name().into_owned(), Vec::new());
        }
        let mut tasks: Vec<_> = self.world.state.tasks_of_service(id).collect();
        tasks.sort_by_key(|task| task.id);
        for task in tasks {
            if task.status.state.is_terminal() {
                continue;
            }
            let node = task.plan.node.and_then(|node| self.world.state.node(node));
            let node = node.map_or_else(|| "-".to_owned(), |node| node.name().into_owned());
            let mut entry = format!("{} {}", self.world.names[&task.id], task.status.state);
            for (_, address) in &task.plan.addresses {
                entry += &format!(" {address}");
            }
            if task.plan.desired != shoal_proto::object::task::DesiredState::Running {
                entry += &format!(" (desired {})", task.plan.desired);
            }
            lines.entry(node).or_default().push(entry);
        }
        for (node, tasks) in lines {
            self.world.log.push(format!("{node}: {}", tasks.join(", ")));
        }
    }
}

fn parse_settings(tokens: &[&str]) -> Vec<(String, String)> {
    let pair = |word: &&str| {
        let (key, value) = word
            .split_once('=')
            .unwrap_or_else(|| panic!("expected key=value, got {word:?}"));
        (key.to_owned(), value.to_owned())
    };
    tokens.iter().map(pair).collect()
}

/// Returns a node's resources: 4 cores and 8 GiB, unless the settings override them.
fn node_resources(settings: &[(String, String)]) -> Resources {
    let mut amounts = Resources {
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        pids: 0,
    };
    for (key, value) in settings {
        match key.as_str() {
            "cpu" => amounts.nano_cpus = nano_cpus(value),
            "memory" => amounts.memory_bytes = mib_to_bytes(value),
            "pids" => amounts.pids = value.parse().expect("a number"),
            _ => {}
        }
    }
    amounts
}

fn apply_settings(spec: &mut ServiceSpec, settings: &[(String, String)]) {
    for (key, value) in settings {
        if !release::apply_setting(&mut spec.settings, key, value)
            && !ports::apply_setting(&mut spec.settings, key, value)
            && !placement::apply_setting(&mut spec.settings, key, value)
            && !data::apply_setting(spec, key, value)
            && !apply_service_setting(spec, key, value)
            && !apply_template_setting(&mut spec.template, key, value)
        {
            panic!("unknown setting {key}");
        }
    }
}

/// Applies a setting outside the task template. Returns `false` if the key is unknown.
fn apply_service_setting(spec: &mut ServiceSpec, key: &str, value: &str) -> bool {
    let settings = &mut spec.settings;
    match key {
        "replicas" => {
            settings.mode = SchedulingMode::Replicated {
                replicas: value.parse().expect("a number"),
            }
        }
        "publish" => settings.ingress_ports.push(net::published(value)),
        "ports" => settings.ingress_ports = value.split(',').map(net::published).collect(),
        "label" => {
            let (key, value) = value.split_once(':').expect("key:value");
            settings.labels.insert(key.to_owned(), value.to_owned());
        }
        "mode" if value == "global-job" => settings.mode = SchedulingMode::GlobalJob,
        "mode" => settings.mode = SchedulingMode::Global,
        "completions" | "max-concurrent" => {
            let number = value.parse().expect("a number");
            let (mut total_completions, mut max_concurrent) = match settings.mode {
                SchedulingMode::ReplicatedJob {
                    max_concurrent,
                    total_completions,
                } => (total_completions, max_concurrent),
                _ => (1, 0),
            };
            if key == "completions" {
                total_completions = number;
            } else {
                max_concurrent = number;
            }
            settings.mode = SchedulingMode::ReplicatedJob {
                max_concurrent,
                total_completions,
            };
        }
        "restart" => {
            settings.restart.may_complete = value == "unset";
            settings.restart.condition = match value {
                "none" => RestartCondition::None,
                "on-failure" => RestartCondition::OnFailure,
                _ => RestartCondition::Any,
            }
        }
        "depends-on" | "optional" => {
            let (service, condition) = value.split_once(':').unwrap_or((value, "started"));
            let condition = match condition {
                "healthy" => Condition::Healthy,
                "completed" => Condition::Completed,
                _ => Condition::Started,
            };
            settings.depends_on.push(Dependency {
                required: key == "depends-on",
                ..Dependency::on(service, condition)
            });
        }
        "policies" => (settings.update, settings.rollback) = Default::default(),
        "min-available" => settings.min_available = value.parse().expect("a number"),
        "restart-delay" => settings.restart.delay_ms = duration_ms(value),
        "restart-attempts" => settings.restart.max_attempts = value.parse().expect("a number"),
        "restart-window" => settings.restart.window_ms = duration_ms(value),
        _ => {
            let (policy, key) = match key.strip_prefix("rollback-") {
                Some(key) => (&mut settings.rollback, key),
                None => (&mut settings.update, key),
            };
            return apply_policy_setting(policy, key, value);
        }
    }
    true
}

/// Applies an update or rollback setting. Returns `false` if the key is unknown.
fn apply_policy_setting(policy: &mut UpdatePolicy, key: &str, value: &str) -> bool {
    match key {
        "parallelism" => policy.parallelism = value.parse().expect("a number"),
        "delay" => policy.set_delay(duration_ms(value)),
        "deadline" => policy.progress_deadline_ms = duration_ms(value),
        "pause-after" => policy.pause_after = value.parse().expect("a pause point"),
        "monitor" => policy.monitor_ms = duration_ms(value),
        "ratio" => policy.max_failure_ratio_ppm = (value.parse::<f64>().expect("a ratio") * 1e6) as u32,
        "order" if value == "start-first" => policy.order = UpdateOrder::StartFirst,
        "order" => policy.order = UpdateOrder::StopFirst,
        "on-failure" => {
            policy.failure_action = match value {
                "continue" => FailureAction::Continue,
                "rollback" => FailureAction::Rollback,
                _ => FailureAction::Pause,
            }
        }
        _ => return false,
    }
    true
}

/// Applies a task template setting. Returns `false` if the key is unknown.
fn apply_template_setting(template: &mut TaskTemplate, key: &str, value: &str) -> bool {
    let placement: &mut Placement = &mut template.placement;
    match key {
        "image" => value.clone_into(&mut template.container.image),
        "start-period" => {
            template.container.health = Some(HealthCheck {
                test: vec!["CMD".to_owned(), "check".to_owned()],
                start_period_ms: duration_ms(value),
                ..HealthCheck::default()
            });
        }
        "force" => template.force_update = value.parse().expect("a number"),
        "constraint" => placement.constraints.push(value.to_owned()),
        "constraints" => placement.constraints = value.split(',').map(str::to_owned).collect(),
        "spread" => placement.spread.push(value.to_owned()),
        "max-skew" => placement.max_skew = value.parse().expect("a number"),
        "max-per-node" => placement.max_replicas_per_node = value.parse().expect("a number"),
        "platform" => {
            let (os, arch) = value.split_once('/').expect("os/arch");
            placement.platforms.push(Platform {
                os: os.to_owned(),
                arch: arch.to_owned(),
            });
        }
        "reserve-cpu" => template.resources.reservations.nano_cpus = nano_cpus(value),
        "reserve-memory" => template.resources.reservations.memory_bytes = mib_to_bytes(value),
        "reserve-pids" => template.resources.reservations.pids = value.parse().expect("a number"),
        "needs" => template.generic = parse_generic_request(value),
        "stop-grace" => template.container.stop_grace_ms = Some(duration_ms(value)),
        "host-port" if value == "none" => template.host_ports.clear(),
        "host-port" => template.host_ports.push(host_port(value)),
        "network" => template.networks.push(net::attachment(value)),
        "log-driver" => {
            template.log_driver = Some(LogDriver {
                name: value.to_owned(),
                ..LogDriver::default()
            });
        }
        "volume-driver" => {
            let last = template
                .container
                .mounts
                .last_mut()
                .expect("volume= precedes volume-driver=");
            if let MountKind::Volume { driver, .. } = &mut last.kind {
                value.clone_into(driver);
            }
        }
        "volume" => template.container.mounts.push(Mount {
            destination: format!("/{value}"),
            read_only: false,
            kind: MountKind::volume(value),
        }),
        "relative" => {
            let last = template.container.mounts.last_mut();
            if let Some(MountKind::Volume { labels, .. }) = last.map(|mount| &mut mount.kind) {
                labels.insert(LOCAL_PATH_LABEL.to_owned(), value.to_owned());
            }
        }
        _ => return false,
    }
    true
}

/// Parses `80`, `53/udp` or `10.0.0.1:80`.
fn host_port(text: &str) -> HostPort {
    let (rest, protocol) = match text.strip_suffix("/udp") {
        Some(rest) => (rest, Protocol::Udp),
        None => (text, Protocol::Tcp),
    };
    let (address, port) = match rest.rsplit_once(':') {
        Some((address, port)) => (Some(address), port),
        None => (None, rest),
    };
    HostPort {
        protocol,
        container_port: 80,
        published_port: port.parse().expect("a port"),
        host_ip: address.map(|address| address.parse().expect("an address")),
    }
}

fn nano_cpus(value: &str) -> u64 {
    (value.parse::<f64>().expect("a number of cores") * 1e9) as u64
}

fn mib_to_bytes(value: &str) -> u64 {
    value.parse::<u64>().expect("mebibytes") << 20
}

fn duration_ms(text: &str) -> u64 {
    let split = text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number: u64 = number
        .parse()
        .unwrap_or_else(|_| panic!("invalid duration {text:?}"));
    match unit {
        "ms" => number,
        "s" | "" => number * 1_000,
        "m" => number * 60_000,
        "h" => number * 3_600_000,
        _ => panic!("{text:?} has no known unit"),
    }
}

/// Builds a service spec from the `key=value` arguments of a line.
fn parse_spec(name: &str, rest: &[&str]) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        settings: Default::default(),
        template: TaskTemplate::default(),
    };
    "app:1".clone_into(&mut spec.template.container.image);
    spec.settings.restart.delay_ms = 5_000;
    // A script sets every policy that it relies on, unless it asks for `policies=unset`.
    spec.settings.limit_to_level(level::FOURTH);
    apply_settings(&mut spec, &parse_settings(rest));
    spec
}
