//! Flattens a service spec into fields named after Compose keys. A deployment plan compares the fields of two
//! specs.
//!
//! Structs are destructured exhaustively, so a new spec field fails to compile until it is handled here. For the
//! two large structs, `ContainerSpec` and `EngineOptions`, a test checks that each field appears in a plan.

use std::collections::BTreeMap;
use std::fmt::Display;

use shoal_proto::object::release::{ErrorRateLimit, ReleaseCheck, ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, Placement, Platform, RestartCondition, RestartPolicy,
    RoutingPreference, SchedulingMode, ServiceSettings, ServiceSpec, TaskNetwork, TaskTemplate,
};
use shoal_proto::object::update::UpdatePolicy;
use shoal_proto::spec::generic::ResourceRequest;
use shoal_proto::spec::resources::Resources;
use shoal_proto::spec::route::Route;
use shoal_text::values::route::format_error_rate;
use shoal_text::values::{format_duration, to_host_port};

use super::container;
use crate::api::SpecNames;

/// The effect that changing a field has on the service's tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskImpact {
    /// Tasks keep running.
    #[default]
    InPlace,
    /// Only tasks that violate the new placement rules are replaced.
    ReplacesMisplaced,
    ReplacesAll,
}

/// A field name and, for list fields, the identity of the entry.
pub(super) type FieldKey = (String, String);

/// The flattened fields of a spec. Unset and empty fields are omitted.
#[derive(Debug, Default)]
pub(super) struct SpecFields {
    /// The impact of the fields that are added next.
    effect: TaskImpact,
    /// The formatted value of each field, with the impact of changing it.
    pub(super) values: BTreeMap<FieldKey, (String, TaskImpact)>,
}

impl SpecFields {
    pub(super) fn from_spec(spec: &ServiceSpec, names: &SpecNames) -> Self {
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
    pub(super) fn scalar(&mut self, field: &str, value: impl Display) {
        self.entry(field, "", value);
    }

    /// Adds a field if it is set.
    pub(super) fn optional(&mut self, field: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.scalar(field, value);
        }
    }

    /// Adds a boolean field if it is true.
    pub(super) fn flag(&mut self, field: &str, is_on: bool) {
        self.optional(field, is_on.then_some("true"));
    }

    /// Adds a number or string unless it is zero or empty, which means unset.
    pub(super) fn nonzero<T: Display + Default + PartialEq>(&mut self, field: &str, value: &T) {
        self.optional(field, (*value != T::default()).then_some(value));
    }

    /// Adds a duration unless it is zero, which means unset.
    pub(super) fn duration(&mut self, field: &str, ms: u64) {
        self.optional(field, (ms != 0).then(|| format_duration(ms)));
    }

    /// Adds a list entry. `entry` identifies it across specs, and `value` is compared.
    pub(super) fn entry(&mut self, field: &str, entry: &str, value: impl Display) {
        let key = (field.to_owned(), entry.to_owned());
        self.values.insert(key, (value.to_string(), self.effect));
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
            self.scalar(&format!("{field}.{key}"), value);
        }
    }

    /// Adds the service settings, which change without replacing tasks.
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
            release,
            routes,
            schedule,
            backups,
            priority,
            apart_from,
            stays_in_place,
            data,
            lease_ms,
            declares_port,
        } = settings;
        self.mode(mode);
        self.map("deploy.labels", labels);
        self.policy("deploy.update_config", update);
        self.policy("deploy.rollback_config", rollback);
        release.iter().for_each(|release| self.release(release));
        self.restart(restart);
        match endpoint {
            EndpointMode::Vip => self.scalar("deploy.endpoint_mode", "vip"),
            EndpointMode::DnsRoundRobin => self.scalar("deploy.endpoint_mode", "dnsrr"),
        }
        self.list("ports", ingress_ports.iter().map(format_ingress_port));
        self.optional("expose", declares_port.then_some("a TCP port"));
        for route in routes {
            self.entry("x-shoal.routes", &route.to_string(), format_route(route));
        }
        schedule.iter().for_each(|job| self.job_schedule(job));
        backups.iter().for_each(|backup| self.backup(backup));
        self.optional("drain", drain_ms.map(format_duration));
        self.nonzero("deploy.x-shoal.min_available", min_available);
        self.nonzero("x-shoal.priority", priority);
        self.list("x-shoal.placement.apart_from", apart_from);
        self.optional("x-shoal.placement.rebalance", stays_in_place.then_some(false));
        for mark in data {
            self.entry("x-shoal.data", &mark.path, mark.scope);
        }
        self.optional(
            "x-shoal.lease",
            (*lease_ms > 0).then(|| format_duration(*lease_ms)),
        );
        for dependency in depends_on {
            self.scalar(&format!("depends_on.{}", dependency.service), dependency);
        }
    }

    fn mode(&mut self, mode: &SchedulingMode) {
        let (name, max_concurrent) = match *mode {
            SchedulingMode::Replicated { replicas: _ } => ("replicated", 0),
            SchedulingMode::Global => ("global", 0),
            SchedulingMode::ReplicatedJob { max_concurrent, .. } => ("replicated-job", max_concurrent),
            SchedulingMode::GlobalJob => ("global-job", 0),
        };
        self.scalar("deploy.mode", name);
        self.optional("deploy.replicas", mode.scale());
        self.nonzero("deploy.max_concurrent", &max_concurrent);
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
            watches_first_batch,
        } = policy;
        self.scalar(&format!("{field}.parallelism"), parallelism);
        let delay = (!watches_first_batch || *delay_ms > 0).then(|| format_duration(*delay_ms));
        self.scalar(&format!("{field}.delay"), delay.as_deref().unwrap_or("auto"));
        self.scalar(&format!("{field}.failure_action"), failure_action.as_str());
        self.scalar(&format!("{field}.monitor"), format_duration(*monitor_ms));
        let ratio = f64::from(*max_failure_ratio_ppm) / 1e6;
        self.scalar(&format!("{field}.max_failure_ratio"), ratio);
        self.scalar(&format!("{field}.order"), order.as_str());
        let deadline = format!("{field}.x-shoal.progress_deadline");
        self.scalar(&deadline, format_duration(*progress_deadline_ms));
        self.scalar(&format!("{field}.x-shoal.pause_after"), pause_after.as_str());
    }

    fn release(&mut self, policy: &ReleasePolicy) {
        let ReleasePolicy {
            strategy,
            steps,
            check,
            keep_old_ms,
            error_rate,
        } = policy;
        let field = |key: &str| format!("deploy.update_config.x-shoal.{key}");
        let pause = |step: &ReleaseStep| step.pause_ms.map_or("manual".to_owned(), format_duration);
        self.scalar(&field("strategy"), strategy);
        match strategy {
            Strategy::Canary => {
                let steps = steps
                    .iter()
                    .map(|step| format!("{}:{}", step.weight, pause(step)));
                self.scalar(&field("steps"), steps.collect::<Vec<_>>().join(","));
            }
            Strategy::BlueGreen => self.optional(&field("promote_after"), steps.first().map(pause)),
        }
        self.scalar(&field("keep_old"), format_duration(*keep_old_ms));
        if let Some(ErrorRateLimit {
            max_ppm,
            min_requests,
        }) = error_rate
        {
            self.scalar("x-shoal.error_rate.max", format_error_rate(*max_ppm));
            self.scalar("x-shoal.error_rate.min_requests", min_requests);
        }
        if let Some(ReleaseCheck {
            command,
            image,
            interval_ms,
            timeout_ms,
        }) = check
        {
            self.scalar(&field("check.command"), shell_words::join(command));
            self.optional(&field("check.image"), image.as_ref());
            self.scalar(&field("check.interval"), format_duration(*interval_ms));
            self.scalar(&field("check.timeout"), format_duration(*timeout_ms));
        }
    }

    fn restart(&mut self, restart: &RestartPolicy) {
        let RestartPolicy {
            condition,
            delay_ms,
            max_attempts,
            window_ms,
            may_complete,
        } = restart;
        let condition = match condition {
            RestartCondition::None => "none",
            RestartCondition::OnFailure => "on-failure",
            RestartCondition::Any if *may_complete => "any, unless its first run completes",
            RestartCondition::Any => "any",
        };
        self.scalar("deploy.restart_policy.condition", condition);
        self.scalar("deploy.restart_policy.delay", format_duration(*delay_ms));
        self.nonzero("deploy.restart_policy.max_attempts", max_attempts);
        self.duration("deploy.restart_policy.window", *window_ms);
    }

    /// Adds the task template. A placement change replaces only misplaced tasks, and any other replaces all.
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
            docker_api,
        } = template;
        self.effect = TaskImpact::ReplacesAll;
        container::add(self, container, names);
        self.optional("x-shoal.docker_api", *docker_api);
        self.resources("deploy.resources.limits", &resources.limits);
        self.resources("deploy.resources.reservations", &resources.reservations);
        for (kind, request) in generic {
            let request = format_resource_request(request);
            self.entry("deploy.resources.reservations.devices", kind, request);
        }
        for attachment in networks {
            self.network(attachment, names);
        }
        self.list(
            "ports",
            host_ports.iter().map(|port| format_port(port) + " (host mode)"),
        );
        if let Some(log) = log_driver {
            self.nonzero("logging.driver", &log.name);
            self.map("logging.options", &log.options);
        }
        self.nonzero("forced restarts", force_update);
        self.effect = TaskImpact::ReplacesMisplaced;
        self.placement(placement);
    }

    fn resources(&mut self, field: &str, resources: &Resources) {
        let Resources {
            nano_cpus,
            memory_bytes,
            pids,
        } = resources;
        self.nonzero(&format!("{field}.cpus"), &(*nano_cpus as f64 / 1e9));
        let memory = (*memory_bytes != 0).then(|| container::format_size(*memory_bytes));
        self.optional(&format!("{field}.memory"), memory);
        self.nonzero(&format!("{field}.pids"), pids);
    }

    fn placement(&mut self, placement: &Placement) {
        let Placement {
            constraints,
            spread,
            max_replicas_per_node,
            platforms,
            max_skew,
            platforms_explicit,
        } = placement;
        self.list("deploy.placement.constraints", constraints);
        let preferences = spread.iter().map(|label| format!("spread={label}"));
        self.list("deploy.placement.preferences", preferences);
        self.nonzero("deploy.placement.max_replicas_per_node", max_replicas_per_node);
        self.nonzero("deploy.placement.x-shoal.max_skew", max_skew);
        let origin = if *platforms_explicit {
            ""
        } else {
            " (from the image)"
        };
        let describe = |platform: &Platform| format!("{}/{}{origin}", platform.os, platform.arch);
        self.list("platform", platforms.iter().map(describe));
    }

    fn network(&mut self, attachment: &TaskNetwork, names: &SpecNames) {
        let name = match &attachment.network {
            NetworkTarget::Named(name) => name.clone(),
            NetworkTarget::Cluster(id) => {
                let id = id.to_string();
                names.networks.get(&id).cloned().unwrap_or(id)
            }
            NetworkTarget::Host => "host".to_owned(),
            NetworkTarget::None => "none".to_owned(),
        };
        let mut value = match attachment.aliases.as_slice() {
            [] => name.clone(),
            aliases => format!("{name} as {}", aliases.join(", ")),
        };
        for (option, setting) in &attachment.driver_options {
            value.push_str(&format!(" {option}={setting}"));
        }
        self.entry("networks", &name, value);
    }
}

fn format_resource_request(request: &ResourceRequest) -> String {
    let ResourceRequest {
        quantity,
        driver,
        capabilities,
        options,
    } = request;
    let mut text = quantity.to_string();
    if !driver.is_empty() {
        text.push_str(&format!(" with driver {driver}"));
    }
    if !capabilities.is_empty() {
        text.push_str(&format!(" with capabilities {}", capabilities.join(", ")));
    }
    for (name, value) in options {
        text.push_str(&format!(" {name}={value}"));
    }
    text
}

fn format_route(route: &Route) -> String {
    let Route {
        port,
        plain_http,
        basic_auth,
        allow,
        sticky,
        strip_prefix,
        redirect_from,
        request_headers,
        response_headers,
        timeout_ms,
        host: _,
        path: _,
    } = route;
    let scheme = if *plain_http { "http" } else { "https" };
    let mut text = format!("{scheme}://{route} to port {port}");
    if let Some(secret) = basic_auth {
        text.push_str(&format!(" for the users in {secret}"));
    }
    if !allow.is_empty() {
        text.push_str(&format!(" from {}", allow.join(", ")));
    }
    let mut options = Vec::from_iter(sticky.then(|| "sticky".to_owned()));
    options.extend(strip_prefix.then(|| "without the prefix".to_owned()));
    options.extend(timeout_ms.map(|ms| format!("timeout {}", format_duration(ms))));
    options.extend(redirect_from.iter().map(|host| format!("redirect from {host}")));
    for (kind, edits) in [("request", request_headers), ("response", response_headers)] {
        options.extend(edits.iter().map(|edit| match &edit.value {
            Some(value) => format!("{kind} header {}: {value}", edit.name),
            None => format!("no {kind} header {}", edit.name),
        }));
    }
    for option in options {
        text.push_str(&format!(", {option}"));
    }
    text
}

fn format_ingress_port(port: &IngressPort) -> String {
    let IngressPort {
        name,
        prefer,
        preview,
        protocol: _,
        container_port: _,
        published_port: _,
        host_ip: _,
    } = port;
    let mut text = format_port(&to_host_port(port));
    if *prefer == Some(RoutingPreference::Local) {
        text.push_str(" preferring local tasks");
    }
    if *preview {
        text.push_str(" for the preview");
    }
    if !name.is_empty() {
        text.push_str(&format!(" ({name})"));
    }
    text
}

fn format_port(port: &HostPort) -> String {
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
    format!("{ip}{published}:{container_port}/{protocol}")
}
