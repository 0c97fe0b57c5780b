//! Rejects a deploy in which an unset variable would blank a value, for example because the `.env` file is missing.
//!
//! A deployed value is compared with its new one. A new service or config has nothing to compare with, so it is rejected
//! only if the project has no environment file at all.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_client::api::{ClusterClient, ContentKind};
use shoal_compose::LoadedStack;
use shoal_compose::load::unset::UnsetUse;
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};

/// Maximum number of blanked values listed in the error.
const LISTED_MAX: usize = 10;

/// Rejects a config if an unset variable makes its `content` shorter than the deployed version.
pub(super) async fn check_configs(loaded: &LoadedStack, cluster: &mut ClusterClient) -> anyhow::Result<()> {
    if loaded.unset_in_configs.is_empty() {
        return Ok(());
    }
    let deployed = cluster.contents(ContentKind::Config, Vec::new()).await?;
    let describe = |(key, variable): &(String, String)| {
        let config = loaded.model.configs.get(key)?;
        let name = config
            .name
            .clone()
            .unwrap_or_else(|| format!("{}_{key}", loaded.stack));
        let is_blanked = match deployed.iter().find(|row| row.name == name) {
            Some(row) => (config.bytes.as_ref()?.len() as u64) < row.versions.last()?.size_bytes,
            None => loaded.env_files.is_empty(),
        };
        is_blanked.then(|| format!("{variable} (for config {key})"))
    };
    reject_if_any(loaded.unset_in_configs.iter().filter_map(describe))
}

/// Rejects the deploy if an unset variable blanks a value of a service. `desired` holds the services
/// of the file, and `running` the current specs by name.
pub(super) fn check(
    loaded: &LoadedStack,
    desired: &[ServiceSpec],
    running: &BTreeMap<String, ServiceSpec>,
) -> anyhow::Result<()> {
    let blanks_value = |usage: &&UnsetUse| {
        let name = format!("{}_{}", loaded.stack, usage.service);
        match (desired.iter().find(|spec| spec.name == name), running.get(&name)) {
            (Some(desired), Some(running)) => is_blanked(usage, desired, running),
            (Some(_), None) => loaded.env_files.is_empty() && !usage.is_passthrough,
            (None, _) => false,
        }
    };
    let describe = |usage: &UnsetUse| {
        format!(
            "{} (for {} of service {})",
            usage.variable, usage.key, usage.service
        )
    };
    reject_if_any(loaded.unset.iter().filter(blanks_value).map(describe))
}

fn reject_if_any(blanked: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let blanked: Vec<String> = blanked.take(LISTED_MAX).collect();
    if blanked.is_empty() {
        return Ok(());
    }
    anyhow::bail!(
        "these variables are not set, and the deploy would blank their values: {}. Set them, as in .env, or pass --env-file. If that \
         is intended, write ${{NAME:-}} or pass --allow-unset. Nothing has changed",
        blanked.join(", ")
    )
}

/// Returns whether the value at `usage.key` lost content: its text is shorter than in the running service, or
/// its number differs.
fn is_blanked(usage: &UnsetUse, desired: &ServiceSpec, running: &ServiceSpec) -> bool {
    let (new, old) = (spec_value(&usage.key, desired), spec_value(&usage.key, running));
    match (new, old) {
        // A blanked number falls back to its default, so any difference counts.
        (new @ Value::Number(_), old) => new != old,
        (new, old) => text_len(&new) < text_len(&old),
    }
}

/// Returns the part of a spec that a Compose key sets. Returns null for keys where a blank is harmless or
/// already rejected elsewhere.
fn spec_value(key: &str, spec: &ServiceSpec) -> Value {
    let (template, container) = (&spec.template, &spec.template.container);
    if let Some(name) = key.strip_prefix("environment.") {
        let mut entries = container.env.iter();
        let value = entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        return json!(value);
    }
    match key {
        "command" => json!(container.command),
        "entrypoint" => json!(container.entrypoint),
        "labels" => json!(container.labels),
        "hostname" => json!(container.hostname),
        "user" => json!(container.user),
        "working_dir" => json!(container.dir),
        "healthcheck" => json!(container.health),
        "volumes" => json!(container.mounts),
        "logging" => json!(template.log_driver),
        "ports" => {
            let ingress = spec.settings.ingress_ports.iter().map(|port| port.published_port);
            let ports = ingress.chain(template.host_ports.iter().map(|port| port.published_port));
            let published = ports.filter(|port| *port != 0);
            published.map(|port| port.to_string()).collect()
        }
        "deploy.replicas" | "scale" => match spec.settings.mode {
            SchedulingMode::Replicated { replicas } => json!(replicas),
            _ => Value::Null,
        },
        "x-shoal.routes" => json!(spec.settings.routes),
        "deploy.labels" => json!(spec.settings.labels),
        "deploy.placement" => json!(template.placement.constraints),
        // Serialise to a string, because `text_len` ignores numbers.
        "deploy.resources" => json!(json!(template.resources).to_string()),
        _ => Value::Null,
    }
}

/// Returns the total length of all strings in a JSON value.
fn text_len(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(text_len).sum(),
        Value::Object(fields) => fields.values().map(text_len).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use shoal_compose::{ComposeInput, LoadOptions, LoadedStack, convert, load};

    use super::check;

    /// Loads a file whose only service, `db`, has the keys in `body`.
    fn loaded(body: &str, env: &[(&str, &str)]) -> LoadedStack {
        let options = LoadOptions {
            files: vec![ComposeInput::Text(
                "c.yml".to_owned(),
                format!("services:\n  db:\n    image: x\n    {body}\n"),
            )],
            stack_name: Some("st".to_owned()),
            env: env
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            ..LoadOptions::default()
        };
        load(&options).unwrap()
    }

    #[test]
    fn only_an_unset_variable_that_blanks_a_running_value_is_refused() {
        // Each file is first deployed with `PW=8080`, and then again without the variable. `NEVER_SET` is
        // blank both times, and an explicit default such as `${PW:-}` is always accepted.
        for (body, is_refused) in [
            ("environment: {PASSWORD: '${PW}'}", true),
            ("environment: ['URL=postgres://app:${PW}@db']", true),
            ("environment: [PW]", true),
            ("command: serve --password=${PW}", true),
            ("ports: ['${PW}:80']", true),
            ("x-shoal: {routes: ['shop.${PW}:80']}", true),
            ("deploy: {replicas: '${PW}'}", true),
            ("environment: {PASSWORD: '${PW:-}'}", false),
            (
                "environment: {OTHER: '${NEVER_SET}', PASSWORD: '${PW:-x}'}",
                false,
            ),
        ] {
            let services = |loaded: &LoadedStack| convert(&loaded.model, "st").spec.services;
            let running = services(&loaded(body, &[("PW", "8080")]))
                .into_iter()
                .map(|spec| (spec.name.clone(), spec));
            let without_variable = loaded(body, &[]);
            assert_eq!(
                check(
                    &without_variable,
                    &services(&without_variable),
                    &running.collect()
                )
                .is_err(),
                is_refused,
                "{body}"
            );
        }
    }

    #[test]
    fn first_deploy_is_refused_only_without_any_environment_file() {
        for (body, has_file, is_refused) in [
            ("environment: {PASSWORD: '${PW}'}", false, true),
            ("command: serve --password=$PW", false, true),
            ("environment: {PASSWORD: '${PW}'}", true, false),
            ("environment: {PASSWORD: '${PW:-}'}", false, false),
            ("environment: [HTTP_PROXY]", false, false),
        ] {
            let mut loaded = loaded(body, &[]);
            loaded.env_files.extend(has_file.then(|| ".env".to_owned()));
            let services = convert(&loaded.model, "st").spec.services;
            assert_eq!(
                check(&loaded, &services, &Default::default()).is_err(),
                is_refused,
                "{body}"
            );
        }
    }
}
