//! Flattens a service spec into comparable fields named after Compose keys.
//!
//! Structs are destructured exhaustively, so a new spec field fails to compile until it is handled here.

use std::collections::BTreeMap;
use std::fmt::Display;

use shoal_proto::generic::Wish;
use shoal_proto::resources::Resources;
use shoal_proto::service::{
    EndpointMode, HostPort, IngressPort, Mode, NetworkTarget, NetworkUse, Placement, Prefer,
    RestartCondition, RestartPolicy, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::update::{FailureAction, UpdateOrder, UpdatePolicy};

use super::container;
use crate::client::SpecNames;
use crate::values::show_duration;

/// The effect that changing a field has on the service's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Tasks keep running.
    InPlace,
    /// Only tasks that violate the new placement rules are replaced.
    Misfits,
    /// All tasks are replaced.
    Rolls,
}

/// A field name and, for list fields, the identity of the entry.
pub(super) type Key = (String, String);

/// The flattened fields of a spec. Unset and empty fields are omitted.
#[derive(Debug, Default)]
pub(super) struct Fields {
    effect: Option<Effect>,
    pub(super) found: BTreeMap<Key, (String, Effect)>,
}

impl Fields {
    pub(super) fn of(spec: &ServiceSpec, names: &SpecNames) -> Self {
        // The name is skipped because a service cannot be renamed.
        let ServiceSpec {
            name: _,
            settings,
            template,
        } = spec;
        let mut fields = Self::default();
        fields.settings(settings);
        fields.template(template, names);
        fields
    }

    /// Adds a single-valued field.
    pub(super) fn one(&mut self, field: &str, value: impl Display) {
        self.entry(field, "", value);
    }

    /// Adds a field if it is set.
    pub(super) fn some(&mut self, field: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.one(field, value);
        }
    }

    /// Adds a boolean field if it is true.
    pub(super) fn flag(&mut self, field: &str, is_on: bool) {
        self.some(field, is_on.then_some("true"));
    }

    /// Adds a numeric field unless it is zero, which means unset.
    pub(super) fn number(&mut self, field: &str, number: u64) {
        self.some(field, (number != 0).then_some(number));
    }

    /// Adds a list entry. `entry` identifies it across specs, and `value` is compared.
    pub(super) fn entry(&mut self, field: &str, entry: &str, value: impl Display) {
        let effect = self.effect.unwrap_or(Effect::InPlace);
        let key = (field.to_owned(), entry.to_owned());
        self.found.insert(key, (value.to_string(), effect));
    }

    /// Adds a list of entries that are identified by their full text.
    pub(super) fn list<T: Display>(&mut self, field: &str, entries: impl IntoIterator<Item = T>) {
        for entry in entries {
            let text = entry.to_string();
            self.entry(field, &text, &text);
        }
    }

    /// Adds one field for each key of a map.
    pub(super) fn map(&mut self, field: &str, map: &BTreeMap<String, String>) {
        for (key, value) in map {
            self.one(&format!("{field}.{key}"), value);
        }
    }

    fn settings(&mut self, settings: &ServiceSettings) {
        let ServiceSettings {
            mode,
            labels,
            update,
            rollback,
            restart,
            endpoint,
            ingress_ports,
            drain_ms,
            depends_on,
            min_available,
        } = settings;
        self.effect = Some(Effect::InPlace);
        self.mode(mode);
        self.map("deploy.labels", labels);
        self.policy("deploy.update_config", update);
        self.policy("deploy.rollback_config", rollback);
        self.restart(restart);
        match endpoint {
            EndpointMode::Vip => self.one("deploy.endpoint_mode", "vip"),
            EndpointMode::DnsRoundRobin => self.one("deploy.endpoint_mode", "dnsrr"),
        }
        self.list("ports", ingress_ports.iter().map(ingress_port));
        self.some("drain", drain_ms.map(show_duration));
        self.number("deploy.x-shoal.min_available", *min_available);
        for one in depends_on {
            self.entry("depends_on", &one.service, one);
        }
    }

    fn mode(&mut self, mode: &Mode) {
        match mode {
            Mode::Replicated { replicas } => {
                self.one("deploy.mode", "replicated");
                self.one("deploy.replicas", replicas);
            }
            Mode::Global => self.one("deploy.mode", "global"),
            Mode::ReplicatedJob {
                max_concurrent,
                total_completions,
            } => {
                self.one("deploy.mode", "replicated-job");
                self.one("deploy.replicas", total_completions);
                self.some(
                    "deploy.max_concurrent",
                    (*max_concurrent > 0).then_some(max_concurrent),
                );
            }
            Mode::GlobalJob => self.one("deploy.mode", "global-job"),
        }
    }

    fn policy(&mut self, field: &str, policy: &UpdatePolicy) {
        let UpdatePolicy {
            parallelism,
            delay_ms,
            failure_action,
            monitor_ms,
            max_failure_ratio_ppm,
            order,
            progress_deadline_ms,
            pause_after,
        } = policy;
        let action = match failure_action {
            FailureAction::Pause => "pause",
            FailureAction::Continue => "continue",
            FailureAction::Rollback => "rollback",
        };
        let order = match order {
            UpdateOrder::StopFirst => "stop-first",
            UpdateOrder::StartFirst => "start-first",
        };
        self.one(&format!("{field}.parallelism"), parallelism);
        self.one(&format!("{field}.delay"), show_duration(*delay_ms));
        self.one(&format!("{field}.failure_action"), action);
        self.one(&format!("{field}.monitor"), show_duration(*monitor_ms));
        let ratio = f64::from(*max_failure_ratio_ppm) / 1e6;
        self.one(&format!("{field}.max_failure_ratio"), ratio);
        self.one(&format!("{field}.order"), order);
        let deadline = format!("{field}.x-shoal.progress_deadline");
        self.one(&deadline, show_duration(*progress_deadline_ms));
        self.one(&format!("{field}.x-shoal.pause_after"), pause_after.as_str());
    }

    fn restart(&mut self, restart: &RestartPolicy) {
        let RestartPolicy {
            condition,
            delay_ms,
            max_attempts,
            window_ms,
        } = restart;
        let condition = match condition {
            RestartCondition::None => "none",
            RestartCondition::OnFailure => "on-failure",
            RestartCondition::Any => "any",
        };
        self.one("deploy.restart_policy.condition", condition);
        self.one("deploy.restart_policy.delay", show_duration(*delay_ms));
        self.number("deploy.restart_policy.max_attempts", *max_attempts);
        let window = (*window_ms != 0).then(|| show_duration(*window_ms));
        self.some("deploy.restart_policy.window", window);
    }

    fn template(&mut self, template: &TaskTemplate, names: &SpecNames) {
        let TaskTemplate {
            container,
            resources,
            placement,
            networks,
            host_ports,
            log_driver,
            force_update,
            generic,
        } = template;
        self.effect = Some(Effect::Rolls);
        container::add(self, container, names);
        self.resources("deploy.resources.limits", &resources.limits);
        self.resources("deploy.resources.reservations", &resources.reservations);
        for (kind, wish) in generic {
            self.entry("deploy.resources.reservations.devices", kind, thing(wish));
        }
        self.effect = Some(Effect::Misfits);
        self.placement(placement);
        self.effect = Some(Effect::Rolls);
        for used in networks {
            self.network(used, names);
        }
        self.list("ports", host_ports.iter().map(host_port));
        if let Some(log) = log_driver {
            self.some("logging.driver", (!log.name.is_empty()).then_some(&log.name));
            self.map("logging.options", &log.options);
        }
        self.number("restarts asked for", *force_update);
    }

    fn resources(&mut self, field: &str, resources: &Resources) {
        let Resources {
            nano_cpus,
            memory_bytes,
            pids,
        } = resources;
        let cpus = (*nano_cpus != 0).then(|| *nano_cpus as f64 / 1e9);
        self.some(&format!("{field}.cpus"), cpus);
        let memory = (*memory_bytes != 0).then(|| container::size(*memory_bytes));
        self.some(&format!("{field}.memory"), memory);
        self.number(&format!("{field}.pids"), *pids);
    }

    fn placement(&mut self, placement: &Placement) {
        let Placement {
            constraints,
            spread,
            max_replicas_per_node,
            platforms,
            max_skew,
            platforms_asked,
        } = placement;
        self.list("deploy.placement.constraints", constraints);
        self.list(
            "deploy.placement.preferences",
            spread.iter().map(|by| format!("spread={by}")),
        );
        self.number("deploy.placement.max_replicas_per_node", *max_replicas_per_node);
        self.number("deploy.placement.x-shoal.max_skew", *max_skew);
        let whose = if *platforms_asked { "" } else { " (the image's)" };
        self.list(
            "platform",
            platforms
                .iter()
                .map(|one| format!("{}/{}{whose}", one.os, one.arch)),
        );
    }

    fn network(&mut self, used: &NetworkUse, names: &SpecNames) {
        let name = match &used.network {
            NetworkTarget::Named(name) => name.clone(),
            NetworkTarget::Cluster(id) => {
                let id = id.to_string();
                names.networks.get(&id).cloned().unwrap_or(id)
            }
            NetworkTarget::Host => "host".to_owned(),
            NetworkTarget::None => "none".to_owned(),
        };
        let mut value = match used.aliases.as_slice() {
            [] => name.clone(),
            aliases => format!("{name} as {}", aliases.join(", ")),
        };
        for (option, setting) in &used.driver_options {
            value.push_str(&format!(" {option}={setting}"));
        }
        self.entry("networks", &name, value);
    }
}

fn thing(wish: &Wish) -> String {
    let Wish {
        quantity,
        driver,
        capabilities,
        options,
    } = wish;
    let mut text = quantity.to_string();
    if !driver.is_empty() {
        text.push_str(&format!(" by {driver}"));
    }
    if !capabilities.is_empty() {
        text.push_str(&format!(" for {}", capabilities.join(", ")));
    }
    for (name, value) in options {
        text.push_str(&format!(" {name}={value}"));
    }
    text
}

fn ingress_port(port: &IngressPort) -> String {
    let IngressPort {
        name,
        protocol,
        container_port,
        published_port,
        host_ip,
        prefer,
    } = port;
    let published = match published_port {
        0 => "any".to_owned(),
        number => number.to_string(),
    };
    let ip = host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
    let mut text = format!("{ip}{published}:{container_port}/{protocol}");
    if *prefer == Some(Prefer::Local) {
        text.push_str(" preferring local tasks");
    }
    if !name.is_empty() {
        text.push_str(&format!(" ({name})"));
    }
    text
}

fn host_port(port: &HostPort) -> String {
    let HostPort {
        protocol,
        container_port,
        published_port,
        host_ip,
    } = port;
    let published = match published_port {
        0 => "any".to_owned(),
        number => number.to_string(),
    };
    let ip = host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
    format!("{ip}{published}:{container_port}/{protocol} of the node")
}
