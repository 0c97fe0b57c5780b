//! Makes a spec read back as its client wrote it.
//!
//! Many JSON specs mean the same to Shoal: they omit a default, give a duration in nanoseconds, or have a value without
//! effect. `write` produces one of them. A *form* is a copy of the parts of the client's JSON in which they can differ,
//! and is stored with the service. It has no environment, mount, command or driver option, so it needs no redaction.
//!
//! `restore` uses a part of the form only if it means the same as that part of the stored spec. A form therefore cannot
//! hide or invent a setting, even after a rollback, an update with `shoal`, or a forged request.
//!
//! ```text
//! form: no UpdateConfig   stored: the default policy   shown: no UpdateConfig
//! form: no UpdateConfig   stored: parallelism 3        shown: the stored policy
//! ```

use std::ops::RangeInclusive;

use shoal_proto::object::service::{EndpointMode, Protocol, RestartCondition};
use shoal_proto::object::update::{FailureAction, UpdateOrder};
use shoal_proto::spec::container::DEFAULT_STOP_GRACE_MS;

use super::adjust::{self, DEFAULT_BRIDGE};
use super::names::DockerName;
use super::{model, read, security};
use crate::json::is_zero;
use crate::time::{to_ms, to_nanos};

/// The ports that the manager allocates for a `PublishedPort` of zero.
pub(super) const AUTOMATIC_PORTS: RangeInclusive<u16> = 30_000..=32_767;
/// A larger form is not stored, because the service is rewritten at each step of an update.
const FORM_BYTES_MAX: usize = 32 << 10;

/// Returns the form of a client's spec.
pub(super) fn of(json: &model::ServiceSpec) -> String {
    let (task, container) = (&json.task, &json.task.container);
    let bridges = task
        .networks
        .iter()
        .filter(|network| network.target == DEFAULT_BRIDGE);
    let mut form = model::ServiceSpec {
        update: json.update.clone(),
        rollback: json.rollback.clone(),
        endpoint: json.endpoint.clone(),
        task: model::TaskSpec {
            container: model::ContainerSpec {
                stop_grace: container.stop_grace,
                dns: container.dns.clone().filter(is_zero),
                privileges: container
                    .privileges
                    .clone()
                    .filter(|set| set.seccomp.profile.is_empty()),
                health: container.health.clone().map(|check| model::HealthCheck {
                    test: Vec::new(),
                    ..check
                }),
                ..model::ContainerSpec::default()
            },
            resources: task.resources.clone(),
            restart: task.restart.clone(),
            placement: task.placement.clone(),
            networks: bridges.cloned().collect(),
            force_update: task.force_update,
            ..model::TaskSpec::default()
        },
        ..model::ServiceSpec::default()
    };
    fill_in_zero_values(&mut form);
    let form = serde_json::to_string(&form).expect("the model has only string keys");
    if form.len() > FORM_BYTES_MAX {
        String::new()
    } else {
        form
    }
}

/// Sets the fields that Swarm returns in every object of their kind.
fn fill_in_zero_values(form: &mut model::ServiceSpec) {
    fn spell_out<T: DockerName>(name: &mut String) {
        *name = T::from_docker(name).unwrap_or_default().to_docker();
    }
    for config in form.update.iter_mut().chain(&mut form.rollback) {
        config.parallelism.get_or_insert_default();
        config.max_failure_ratio.get_or_insert_default();
        spell_out::<FailureAction>(&mut config.failure_action);
        spell_out::<UpdateOrder>(&mut config.order);
    }
    if let Some(restart) = &mut form.task.restart {
        restart.max_attempts.get_or_insert_default();
        spell_out::<RestartCondition>(&mut restart.condition);
    }
    if let Some(endpoint) = &mut form.endpoint {
        spell_out::<EndpointMode>(&mut endpoint.mode);
        for port in &mut endpoint.ports {
            spell_out::<Protocol>(&mut port.protocol);
            if port.mode.is_empty() {
                "ingress".clone_into(&mut port.mode);
            }
        }
    }
}

/// Respells `json`, the output of `write`, as in `form`. With `insert_defaults`, no key of `json` is removed.
pub(crate) fn restore(json: &mut model::ServiceSpec, form: &str, insert_defaults: bool) {
    if let Ok(form) = serde_json::from_str(form) {
        let stored = insert_defaults.then(|| json.clone());
        restore_parts(json, form, insert_defaults);
        if let Some(stored) = stored {
            keep_defaults(json, stored);
        }
    }
    if insert_defaults {
        let task = &mut json.task;
        task.container
            .stop_grace
            .get_or_insert(to_nanos(DEFAULT_STOP_GRACE_MS));
        task.container.dns.get_or_insert_default();
        let resources = task.resources.get_or_insert_default();
        resources.limits.get_or_insert_default();
        resources.reservations.get_or_insert_default();
    }
}

fn restore_parts(json: &mut model::ServiceSpec, mut form: model::ServiceSpec, keep_port_numbers: bool) {
    form.mode = json.mode.clone();
    if let (Some(written), Some(stored)) = (&mut form.task.container.health, &json.task.container.health) {
        written.test.clone_from(&stored.test);
    }
    let mut adjusted = form.clone();
    adjust::apply(&mut adjusted);
    // Takes one part from the form if `meaning` gives the same result for both.
    macro_rules! restore {
        ($($part:ident).+, $meaning:expr) => {
            let meaning = $meaning;
            if meaning(adjusted.$($part).+) == meaning(json.$($part).+.clone()) {
                json.$($part).+ = form.$($part).+;
            }
        };
    }
    restore!(update, read::update_policy);
    restore!(rollback, read::update_policy);
    restore!(task.restart, read::restart_policy);
    restore!(task.resources, read::resource_spec);
    restore!(task.placement, read::placement);
    restore!(task.container.dns, Option::<model::DnsConfig>::unwrap_or_default);
    restore!(task.container.health, |check: Option<model::HealthCheck>| check
        .map(read::health_check));
    restore!(task.container.stop_grace, |nanos: Option<u64>| nanos
        .map_or(DEFAULT_STOP_GRACE_MS, to_ms));
    restore!(task.container.privileges, |set: Option<model::Privileges>| {
        security::to_options(&set.unwrap_or_default())
    });
    let bridges = form
        .task
        .networks
        .into_iter()
        .filter(|network| network.target == DEFAULT_BRIDGE);
    json.task.networks.extend(bridges);
    // Every update runs a job again, so its counter has no meaning.
    if json.mode.replicated_job.is_some() || json.mode.global_job.is_some() {
        json.task.force_update = Some(form.task.force_update.unwrap_or_default());
    }
    let stored = json.endpoint.clone().unwrap_or_default();
    match (
        with_port_numbers(form.endpoint.clone(), stored),
        keep_port_numbers,
    ) {
        (Some(numbered), true) => json.endpoint = Some(numbered),
        (Some(_), false) => json.endpoint = form.endpoint,
        (None, _) => {}
    }
}

/// Returns `written` with the allocated port numbers, or `None` if it does not describe `stored`.
fn with_port_numbers(
    written: Option<model::EndpointSpec>,
    mut stored: model::EndpointSpec,
) -> Option<model::EndpointSpec> {
    let mut written = written.unwrap_or_else(|| model::EndpointSpec {
        mode: EndpointMode::default().to_docker(),
        ports: Vec::new(),
    });
    for port in &mut written.ports {
        let is_same = |other: &model::Port| {
            let is_host = port.mode == "host";
            let is_allocated = port.published == 0 && !is_host && AUTOMATIC_PORTS.contains(&other.published);
            (&port.mode, &port.protocol, port.target) == (&other.mode, &other.protocol, other.target)
                && (is_host || port.name == other.name)
                && (is_allocated || port.published == other.published)
        };
        let index = stored.ports.iter().position(is_same)?;
        port.published = stored.ports.remove(index).published;
    }
    (written.mode == stored.mode && stored.ports.is_empty()).then_some(written)
}

/// Copies from `stored` the defaults that the client omitted.
fn keep_defaults(json: &mut model::ServiceSpec, stored: model::ServiceSpec) {
    for (config, stored) in [
        (&mut json.update, stored.update),
        (&mut json.rollback, stored.rollback),
    ] {
        let Some(stored) = stored else { continue };
        let monitor = stored.monitor;
        let config = config.get_or_insert(stored);
        if config.monitor == 0 {
            config.monitor = monitor;
        }
    }
    if let Some(stored) = stored.task.restart {
        let delay = stored.delay;
        let restart = json.task.restart.get_or_insert(stored);
        restart.delay = restart.delay.or(delay);
    }
    json.task.placement.get_or_insert_default();
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_proto::object::service::ServiceSpec;
    use shoal_proto::spec::validate::validate_request;

    use super::restore;
    use crate::spec::{RequestedSpec, from_json, write};

    fn parse(written: &Value, stored: Option<&ServiceSpec>) -> RequestedSpec {
        from_json(written.to_string().as_bytes(), stored).unwrap()
    }

    fn shown(spec: &ServiceSpec, form: &str, insert_defaults: bool) -> Value {
        let mut json = write::service_spec(&spec.name, &spec.settings, &spec.template);
        restore(&mut json, form, insert_defaults);
        json!(json)
    }

    fn minimal() -> Value {
        json!({
            "Name": "web", "Labels": {}, "Mode": {"Global": {}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "web:1", "Isolation": "default", "Env": ["PASSWORD=hunter2"]},
                "ForceUpdate": 0, "Runtime": "container",
            },
        })
    }

    /// Has every value that `adjust` replaces, durations below a millisecond, and a port without a number.
    fn unusual() -> Value {
        let mut spec = minimal();
        let policy = |action| {
            json!({
                "Parallelism": 0, "Delay": 500, "FailureAction": action, "MaxFailureRatio": 0.0, "Order": "stop-first",
            })
        };
        spec["UpdateConfig"] = policy("pause");
        spec["RollbackConfig"] = policy("rollback");
        spec["EndpointSpec"] = json!({"Mode": "vip", "Ports": [
            {"Protocol": "tcp", "TargetPort": 81, "PublishMode": "host"},
            {"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"},
        ]});
        let task = &mut spec["TaskTemplate"];
        task["ContainerSpec"]["Healthcheck"] = json!({"Test": ["CMD", "true"], "Interval": 1_500_000});
        task["ContainerSpec"]["DNSConfig"] = json!({});
        task["RestartPolicy"] = json!({"Condition": "any", "MaxAttempts": 500, "Window": 7});
        task["Networks"] = json!([{"Target": "bridge"}]);
        task["Placement"] =
            json!({"MaxReplicas": 2, "Preferences": [{"Spread": {"SpreadDescriptor": "node.id"}}]});
        task["Resources"] = json!({
            "Limits": {"NanoCPUs": 1_000_000},
            "Reservations": {"NanoCPUs": 2_000_000, "GenericResources": [{"DiscreteResourceSpec": {"Kind": "GPU"}}]},
        });
        spec
    }

    /// Returns the spec as a manager would store it, and its form.
    fn created(written: &Value) -> (ServiceSpec, String) {
        let RequestedSpec { mut spec, form, .. } = parse(written, None);
        validate_request(&spec).unwrap();
        for port in &mut spec.settings.ingress_ports {
            port.published_port = 30_000;
        }
        (spec, form)
    }

    fn has_every_key(value: &Value, of: &Value) -> bool {
        let mut entries = of.as_object().into_iter().flatten();
        entries.all(|(key, child)| value.get(key).is_some_and(|own| has_every_key(own, child)))
    }

    #[test]
    fn spec_reads_back_as_written_and_writing_it_back_changes_nothing() {
        assert_eq!(parse(&unusual(), None).warnings.len(), 7);
        for written in [minimal(), unusual()] {
            let (mut spec, form) = created(&written);
            for port in &mut spec.settings.ingress_ports {
                port.host_ip = Some(std::net::Ipv4Addr::LOCALHOST.into());
            }
            assert!(!form.contains("hunter2"));
            assert_eq!(shown(&spec, &form, false), written);
            for insert_defaults in [false, true] {
                assert_eq!(
                    parse(&shown(&spec, &form, insert_defaults), Some(&spec)).spec,
                    spec
                );
            }
            assert!(has_every_key(
                &shown(&spec, &form, true),
                &shown(&spec, "", false)
            ));
        }
    }

    #[test]
    fn change_by_another_route_is_shown() {
        let (mut spec, form) = created(&unusual());
        spec.settings.update.parallelism = 3;
        spec.settings.ingress_ports[0].published_port = 8080;
        spec.template.resources.limits.nano_cpus = 4_000_000;
        let json = shown(&spec, &form, false);
        assert_eq!(json["UpdateConfig"]["Parallelism"], 3);
        assert_eq!(json["EndpointSpec"]["Ports"][0]["PublishedPort"], 8080);
        assert_eq!(
            json["TaskTemplate"]["Resources"]["Reservations"],
            json!({"NanoCPUs": 1_000_000})
        );
        assert_eq!(json["RollbackConfig"], unusual()["RollbackConfig"]);
    }

    #[test]
    fn forged_form_adds_no_setting() {
        let (spec, _) = created(&minimal());
        let forged = json!({"TaskTemplate": {
            "Networks": [{"Target": "host"}],
            "ContainerSpec": {
                "Image": "other", "Mounts": [{"Source": "/", "Target": "/host"}],
                "Privileges": {"Seccomp": {"Mode": "unconfined"}},
            },
        }});
        assert_eq!(shown(&spec, &forged.to_string(), false), minimal());
    }
}
