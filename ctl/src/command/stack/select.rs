//! The `--only` and `--scale` flags, which restrict a deploy or diff to some services and override replica
//! counts.

use std::collections::BTreeSet;

use clap::Args;
use shoal_client::exit::usage_error;
use shoal_client::plan::PlannedChange;
use shoal_compose::ConvertedStack;
use shoal_proto::object::service::{NetworkTarget, SchedulingMode};
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::container::MountKind;
use shoal_proto::suggest::suggest_names;

use super::files::requires_file_error;
use crate::command::service::name::position;

/// Flags of `stack deploy`, `diff` and `pull` that override the Compose file.
#[derive(Debug, Clone, Default, Args)]
pub struct SelectArgs {
    /// Only this service and the networks, secrets and configs it uses; other services are left unchanged
    /// (repeatable)
    #[arg(long, value_name = "SERVICE")]
    only: Vec<String>,
    /// Override the replica count of a service in the file (repeatable)
    #[arg(long, value_name = "SERVICE=N")]
    scale: Vec<String>,
}

impl SelectArgs {
    /// Returns whether `--only` was given.
    pub(super) fn is_partial(&self) -> bool {
        !self.only.is_empty()
    }

    /// Applies the flags to a converted stack.
    ///
    /// Fails if a service is not in the file, or if a scaled service is not replicated.
    pub(super) fn apply(&self, converted: &mut ConvertedStack) -> anyhow::Result<()> {
        for scale in &self.scale {
            set_replicas(&mut converted.spec, scale)?;
        }
        if self.is_partial() {
            keep_only(converted, &self.only)?;
        }
        Ok(())
    }

    /// Applies `--only` to a diff between two revisions.
    ///
    /// Fails if neither revision has a selected service, or if `--scale` was given.
    pub(super) fn filter_diff(
        &self,
        stack: &str,
        mut changes: Vec<PlannedChange>,
    ) -> anyhow::Result<Vec<PlannedChange>> {
        if !self.scale.is_empty() {
            return Err(requires_file_error("--scale"));
        }
        let names: Vec<&str> = changes.iter().map(|change| change.name.as_str()).collect();
        let mut selected = Vec::new();
        for requested in &self.only {
            selected.push(names[find_name(&names, stack, requested, "either revision")?].to_owned());
        }
        changes.retain(|change| !self.is_partial() || selected.contains(&change.name));
        Ok(changes)
    }

    /// Rejects both flags, for a command that operates on the deployed stack without a file.
    ///
    /// Returns a usage error that names the first flag given.
    pub(super) fn reject_flags(&self) -> anyhow::Result<()> {
        match (self.only.is_empty(), self.scale.is_empty()) {
            (false, _) => Err(requires_file_error("--only")),
            (true, false) => Err(requires_file_error("--scale")),
            (true, true) => Ok(()),
        }
    }
}

/// Returns the index of a service, given its short or full name.
fn service_index(spec: &StackSpec, requested: &str) -> anyhow::Result<usize> {
    let names: Vec<&str> = spec
        .services
        .iter()
        .map(|service| service.name.as_str())
        .collect();
    find_name(&names, &spec.name, requested, "the file")
}

/// Returns the index of `requested` in `names`. `source` describes their origin in the error message.
fn find_name(names: &[&str], stack: &str, requested: &str, source: &str) -> anyhow::Result<usize> {
    position(stack, requested, names).ok_or_else(|| {
        let (suggestion, names) = (suggest_names(requested, names), names.join(", "));
        usage_error(format!(
            "service {requested:?} not found in {source}; available services: {names}{suggestion}"
        ))
    })
}

fn set_replicas(spec: &mut StackSpec, text: &str) -> anyhow::Result<()> {
    let parsed = text
        .split_once('=')
        .and_then(|(service, number)| Some((service, number.parse::<u64>().ok()?)));
    let Some((service, replicas)) = parsed else {
        let message = format!("invalid scale {text:?}; expected SERVICE=N, such as web=5");
        return Err(usage_error(message));
    };
    let index = service_index(spec, service)?;
    let settings = &mut spec.services[index].settings;
    if !matches!(settings.mode, SchedulingMode::Replicated { .. }) {
        let message = format!("service {service} is not replicated and cannot be scaled");
        return Err(usage_error(message));
    }
    settings.mode = SchedulingMode::Replicated { replicas };
    Ok(())
}

/// Reduces the stack to the services in `only` and the objects that they use.
fn keep_only(converted: &mut ConvertedStack, only: &[String]) -> anyhow::Result<()> {
    let spec = &mut converted.spec;
    let kept = only
        .iter()
        .map(|requested| service_index(spec, requested))
        .collect::<anyhow::Result<BTreeSet<usize>>>()?;
    let services = std::mem::take(&mut spec.services).into_iter().enumerate();
    let selected = services.filter(|(index, _)| kept.contains(index));
    spec.services = selected.map(|(_, service)| service).collect();
    // Collect the names of the objects that the remaining services use, and drop all others.
    let [mut networks, mut secrets, mut configs, mut volumes]: [BTreeSet<&String>; 4] = Default::default();
    for template in spec.services.iter().map(|service| &service.template) {
        for attachment in &template.networks {
            if let NetworkTarget::Named(name) = &attachment.network {
                networks.insert(name);
            }
        }
        secrets.extend(template.container.secrets.iter().map(|used| &used.name));
        configs.extend(template.container.configs.iter().map(|used| &used.name));
        for mount in &template.container.mounts {
            if let MountKind::Volume { name, .. } = &mount.kind {
                volumes.insert(name);
            }
        }
    }
    let routes = spec.services.iter().flat_map(|service| &service.settings.routes);
    secrets.extend(routes.filter_map(|route| route.basic_auth.as_ref()));
    spec.networks.retain(|item| networks.contains(&item.name));
    spec.secrets.retain(|item| secrets.contains(&item.name));
    spec.configs.retain(|item| configs.contains(&item.name));
    let contents = spec.secrets.iter().chain(&spec.configs);
    let digests: Vec<_> = contents.map(|content| content.digest).collect();
    converted.blobs.retain(|blob| digests.contains(&blob.digest));
    converted.external_volumes.retain(|name| volumes.contains(name));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_client::plan::{ChangeKind, PlannedChange};
    use shoal_compose::{ComposeInput, ConvertedStack, LoadOptions};
    use shoal_proto::object::service::SchedulingMode;

    use super::SelectArgs;

    const FILE: &str = "
services:
  web:
    image: nginx
    networks: [front]
    secrets: [key]
    volumes: [site:/srv]
  db:
    image: postgres
    networks: [back]
    configs: [conf]
    x-shoal: { routes: [{ host: db.test, port: 80, basic_auth: users }] }
    volumes: [data:/data]
    deploy: { mode: global }
networks: { front: {}, back: {} }
volumes: { site: { external: true }, data: { external: true, name: old_data } }
secrets: { key: { environment: KEY }, users: { environment: USERS } }
configs: { conf: { content: x } }
";

    fn converted() -> ConvertedStack {
        let options = LoadOptions {
            files: vec![ComposeInput::Text("compose.yaml".to_owned(), FILE.to_owned())],
            stack_name: Some("shop".to_owned()),
            env: BTreeMap::from([
                ("KEY".to_owned(), "k".to_owned()),
                ("USERS".to_owned(), format!("ann:$2y$05${}", "a".repeat(53))),
            ]),
            ..LoadOptions::default()
        };
        let loaded = shoal_compose::load(&options).expect("the file can be deployed");
        shoal_compose::convert(&loaded.model, &loaded.stack)
    }

    fn select(only: &[&str], scale: &[&str]) -> Result<ConvertedStack, String> {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let args = SelectArgs {
            only: texts(only),
            scale: texts(scale),
        };
        let mut converted = converted();
        match args.apply(&mut converted) {
            Ok(()) => Ok(converted),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn only_keeps_a_service_and_the_objects_it_uses() {
        let selected = select(&["web"], &[]).unwrap();
        let spec = &selected.spec;
        let names = (
            spec.services
                .iter()
                .map(|item| item.name.as_str())
                .collect::<Vec<_>>(),
            spec.networks
                .iter()
                .map(|item| item.name.as_str())
                .collect::<Vec<_>>(),
            spec.secrets
                .iter()
                .map(|item| item.name.as_str())
                .collect::<Vec<_>>(),
        );
        assert_eq!(names, (vec!["shop_web"], vec!["shop_front"], vec!["shop_key"]));
        assert!(spec.configs.is_empty());
        assert_eq!(selected.blobs.len(), 1);
        assert_eq!(selected.external_volumes, ["site"]);
        assert_eq!(select(&["shop_web", "db"], &[]).unwrap(), converted());
    }

    #[test]
    fn only_keeps_the_password_file_of_a_route() {
        let spec = select(&["db"], &[]).unwrap().spec;
        assert_eq!(spec.secrets[0].name, "shop_users");
        assert_eq!(
            spec.services[0].settings.routes[0].basic_auth.as_deref(),
            Some("shop_users")
        );
    }

    #[test]
    fn only_filters_a_revision_diff() {
        let change = |name: &str| PlannedChange {
            kind: "service".to_owned(),
            name: name.to_owned(),
            change_kind: ChangeKind::Rolled,
            fields: Vec::new(),
            notes: Vec::new(),
        };
        let compare = |only: &[&str], scale: &[&str]| {
            let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
            let args = SelectArgs {
                only: texts(only),
                scale: texts(scale),
            };
            let changes = vec![change("shop_db"), change("shop_web")];
            let selected = args.filter_diff("shop", changes);
            let names =
                selected.map(|selected| selected.into_iter().map(|change| change.name).collect::<Vec<_>>());
            names.map_err(|error| error.to_string())
        };
        assert_eq!(compare(&["web"], &[]).unwrap(), ["shop_web"]);
        assert_eq!(compare(&[], &[]).unwrap().len(), 2);
        assert_eq!(
            compare(&["api"], &[]).unwrap_err(),
            "service \"api\" not found in either revision; available services: shop_db, shop_web"
        );
        assert_eq!(
            compare(&[], &["web=2"]).unwrap_err(),
            "--scale requires a Compose file: specify one with -c"
        );
    }

    #[test]
    fn scale_overrides_the_file() {
        let selected = select(&[], &["web=5"]).unwrap();
        let web = selected
            .spec
            .services
            .iter()
            .find(|item| item.name == "shop_web")
            .unwrap();
        assert_eq!(web.settings.mode, SchedulingMode::Replicated { replicas: 5 });
    }

    #[test]
    fn rejects_invalid_selections_with_a_hint() {
        for (only, scale, expected) in [
            (
                &["wbe"][..],
                &[][..],
                "service \"wbe\" not found in the file; available services: shop_db, shop_web; did you mean shop_web?",
            ),
            (
                &[],
                &["web"],
                "invalid scale \"web\"; expected SERVICE=N, such as web=5",
            ),
            (
                &[],
                &["db=2"],
                "service db is not replicated and cannot be scaled",
            ),
        ] {
            assert_eq!(select(only, scale).unwrap_err(), expected);
        }
    }
}
