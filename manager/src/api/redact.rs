//! Hides confidential values from operators with the viewer role, and from those with the deployer role
//! outside their own stacks.
//!
//! The hidden values are those of environment variables and of the options of log and volume drivers, the commands of
//! backups, the output of health checks, and the content of configs.
//!
//! Digests of content and of templates are masked too, because they would let a reader test guesses of a
//! password offline. Equal digests stay equal.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::ops::access::Permissions;
use shoal_core::ops::content::ContentId;
use shoal_core::state::{ObjectKey, State};
use shoal_identity::Caller;
use shoal_proto::digest::Digest;
use shoal_proto::id::ServiceId;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::content::Content;
use shoal_proto::object::operator::Operator;
use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::stack::{FILLED_FROM_LABEL, Stack};
use shoal_proto::spec::container::MountKind;
use shoal_proto::wire;
use tonic::{Request, Status};

/// The text that replaces a hidden value.
const HIDDEN: &str = "<hidden>";

/// Converts objects to their wire types, as one caller may see them.
#[derive(Debug, Clone)]
pub(crate) struct Redactor {
    /// The caller, or `None` if it is an admin.
    restricted: Option<Arc<Operator>>,
}

impl Redactor {
    pub(crate) fn for_request<T>(request: &Request<T>) -> Result<Self, Status> {
        let restricted = Caller::from_request(request)?.restricted().cloned();
        Ok(Self { restricted })
    }

    /// Returns whether the object's confidential values must be hidden.
    pub(crate) fn hides(&self, state: &State, key: &ObjectKey) -> bool {
        let is_foreign =
            |operator: &Arc<Operator>| Permissions::new(state, operator).check_managed(key).is_err();
        self.restricted.as_ref().is_some_and(is_foreign)
    }

    /// Converts a template of the service or stack `owner`.
    pub(crate) fn template(
        &self,
        state: &State,
        owner: &ObjectKey,
        template: &TaskTemplate,
    ) -> wire::TaskTemplate {
        match self.hides(state, owner) {
            true => (&without_values(state, owner, template)).into(),
            false => template.into(),
        }
    }

    pub(crate) fn revision(&self, state: &State, revision: &Arc<Revision>) -> wire::Revision {
        self.visible_revision(state, revision).as_ref().into()
    }

    /// Returns the revision as the caller may see it, without converting it.
    pub(crate) fn visible_revision(&self, state: &State, revision: &Arc<Revision>) -> Arc<Revision> {
        let owner = ObjectKey::Service(revision.service);
        if !self.hides(state, &owner) {
            return Arc::clone(revision);
        }
        Arc::new(Revision {
            digest: mask(state, revision.digest),
            template: Arc::new(without_values(state, &owner, &revision.template)),
            ..Revision::clone(revision)
        })
    }

    pub(crate) fn service(&self, state: &State, service: &Service) -> wire::Service {
        let mut message = wire::Service::from(service);
        let settings = message.settings.iter_mut().chain(&mut message.previous_settings);
        self.settings(state, &ObjectKey::Service(service.id), settings);
        message
    }

    pub(crate) fn stack(&self, state: &State, stack: &Stack) -> wire::Stack {
        let mut message = wire::Stack::from(stack);
        let settings = message
            .revisions
            .iter_mut()
            .flat_map(|revision| revision.settings.values_mut());
        self.settings(state, &ObjectKey::Stack(stack.id), settings);
        message
    }

    /// Hides the commands of backups, which often contain a database's password.
    pub(crate) fn settings<'a>(
        &self,
        state: &State,
        owner: &ObjectKey,
        settings: impl Iterator<Item = &'a mut wire::ServiceSettings>,
    ) {
        for backup in settings.flat_map(|settings| &mut settings.backups) {
            if let Some(wire::volume_backup::Method::Command(command)) = &mut backup.method
                && self.hides(state, owner)
            {
                command.values = vec![HIDDEN.to_owned()];
            }
        }
    }

    pub(crate) fn health_log(
        &self,
        state: &State,
        service: ServiceId,
        mut log: wire::HealthLog,
    ) -> wire::HealthLog {
        if self.hides(state, &ObjectKey::Service(service)) {
            log.results
                .iter_mut()
                .for_each(|result| HIDDEN.clone_into(&mut result.output));
        }
        log
    }

    /// Converts a secret or a config.
    pub(crate) fn content<I: ContentId, T: for<'a> From<&'a Content<I>>>(
        &self,
        state: &State,
        content: &Content<I>,
    ) -> T {
        if !self.hides(state, &content.id.key()) {
            return content.into();
        }
        let mut redacted = content.clone();
        for version in &mut redacted.versions {
            version.digest = mask(state, version.digest);
        }
        (&redacted).into()
    }

    pub(crate) fn cluster_spec(&self, spec: &ClusterSpec) -> wire::ClusterSpec {
        let mut spec = wire::ClusterSpec::from(spec);
        if self.restricted.is_some()
            && let Some(driver) = &mut spec.log_driver
        {
            hide_values(&mut driver.options);
        }
        spec
    }

    /// Hides the driver options of a volume, which may include the password of a file server.
    pub(crate) fn volume(&self, row: &mut wire::VolumeRow) {
        let stack = Some(row.stack_name.as_str()).filter(|name| !name.is_empty());
        if !self.manages(stack)
            && let Some(volume) = &mut row.seen
        {
            hide_values(&mut volume.options);
            // It could confirm a guess of the files' content.
            volume.labels.remove(FILLED_FROM_LABEL);
        }
    }

    /// Returns whether the caller may deploy the stack of this name.
    pub(crate) fn manages(&self, stack: Option<&str>) -> bool {
        self.restricted
            .as_ref()
            .is_none_or(|operator| operator.rights.manages(stack))
    }
}

/// Returns the template with a fingerprint in place of each confidential value, so that a comparison of two
/// revisions still shows what changed. The fingerprint depends on the stack and the name, so it cannot be
/// matched with a known value elsewhere.
fn without_values(state: &State, owner: &ObjectKey, template: &TaskTemplate) -> TaskTemplate {
    let stack = state.object(owner).and_then(|object| object.stack());
    let scope = stack.map_or_else(|| owner.clone(), ObjectKey::Stack);
    let hide = |name: &str, value: &str| {
        let digest = mask(state, Digest::of(format!("{scope} {name}={value}").as_bytes()));
        format!("<hidden {:.8}>", digest.to_string().trim_start_matches("sha256:"))
    };
    let hide_options = |options: &mut BTreeMap<String, String>| {
        options
            .iter_mut()
            .for_each(|(name, value)| *value = hide(name, value));
    };
    let mut template = template.clone();
    let container = &mut template.container;
    let hooks = container
        .hooks
        .post_start
        .iter_mut()
        .chain(&mut container.hooks.pre_stop);
    for variable in container
        .env
        .iter_mut()
        .chain(hooks.flat_map(|hook| &mut hook.env))
    {
        if let Some((name, value)) = variable.split_once('=') {
            *variable = format!("{name}={}", hide(name, value));
        }
    }
    for mount in &mut container.mounts {
        if let MountKind::Volume { driver_options, .. } = &mut mount.kind {
            hide_options(driver_options);
        }
    }
    if let Some(driver) = &mut template.log_driver {
        hide_options(&mut driver.options);
    }
    template
}

fn hide_values(options: &mut BTreeMap<String, String>) {
    options.values_mut().for_each(|value| HIDDEN.clone_into(value));
}

/// Hashes a digest again, together with the CA's key, which only managers know.
fn mask(state: &State, digest: Digest) -> Digest {
    let key = state.cluster().map_or("", |cluster| &cluster.ca.key_pem);
    Digest::of(&[key.as_bytes(), digest.as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use shoal_core::ids::IdSource;
    use shoal_proto::object::operator::{OperatorRole, Rights};
    use shoal_proto::time::Timestamp;

    use super::*;

    #[test]
    fn viewer_does_not_see_the_command_of_a_backup() {
        let mut ids = IdSource::from_seed(1);
        let viewer = Operator::new(
            ids.operator(Timestamp::ZERO),
            Rights::for_role(OperatorRole::Viewer),
        );
        let owner = ObjectKey::Service(ids.service(Timestamp::ZERO));
        for (restricted, is_visible) in [(None, true), (Some(Arc::new(viewer)), false)] {
            let command = wire::StringList {
                values: vec!["hunter2".to_owned()],
            };
            let mut settings = [wire::ServiceSettings::default()];
            settings[0].backups.push(wire::VolumeBackup {
                method: Some(wire::volume_backup::Method::Command(command)),
                ..Default::default()
            });
            Redactor { restricted }.settings(&State::default(), &owner, settings.iter_mut());
            assert_eq!(format!("{settings:?}").contains("hunter2"), is_visible);
        }
    }
}
