//! Hides confidential values from operators with the viewer role, and from those with the deployer role
//! outside their own stacks.
//!
//! The hidden values are the [`Confidential`] ones of specifications, the output of health checks, and the content of
//! configs.
//!
//! Digests of content and of templates are masked too, because they would let a reader test guesses of a
//! password offline. Equal digests stay equal.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::ops::access::Permissions;
use shoal_core::ops::content::ContentId;
use shoal_core::state::{ObjectKey, State};
use shoal_identity::Caller;
use shoal_proto::confidential::Confidential;
use shoal_proto::digest::Digest;
use shoal_proto::id::ServiceId;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::content::Content;
use shoal_proto::object::operator::Operator;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::stack::{FILLED_FROM_LABEL, Stack};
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

    /// Returns a part of the service or stack `owner` as the caller may see it. A fingerprint depends on the stack and
    /// the name, so it cannot be matched with a known value elsewhere.
    pub(crate) fn visible<'a, T: Confidential + Clone>(
        &self,
        state: &State,
        owner: &ObjectKey,
        part: &'a T,
    ) -> Cow<'a, T> {
        let mut part = Cow::Borrowed(part);
        if self.hides(state, owner) {
            let stack = state.object(owner).and_then(|object| object.stack());
            let scope = stack.map_or_else(|| owner.clone(), ObjectKey::Stack);
            part.to_mut().hide_values(&|name, value| {
                let digest = mask(state, Digest::of(format!("{scope} {name}={value}").as_bytes()));
                digest.to_string().replace("sha256:", "")
            });
        }
        part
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
            template: Arc::new(self.visible(state, &owner, &*revision.template).into_owned()),
            ..Revision::clone(revision)
        })
    }

    pub(crate) fn service(&self, state: &State, service: &Service) -> wire::Service {
        self.visible(state, &ObjectKey::Service(service.id), service)
            .as_ref()
            .into()
    }

    pub(crate) fn stack(&self, state: &State, stack: &Stack) -> wire::Stack {
        self.visible(state, &ObjectKey::Stack(stack.id), stack)
            .as_ref()
            .into()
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
    use shoal_proto::object::service::ServiceSettings;
    use shoal_proto::spec::backup::{BackupMethod, VolumeBackup};
    use shoal_proto::spec::route::{HeaderEdit, Route};
    use shoal_proto::time::Timestamp;

    use super::*;

    #[test]
    fn viewer_sees_neither_the_command_of_a_backup_nor_the_header_of_a_route() {
        let mut ids = IdSource::from_seed(1);
        let viewer = Operator::new(
            ids.operator(Timestamp::ZERO),
            Rights::for_role(OperatorRole::Viewer),
        );
        let owner = ObjectKey::Service(ids.service(Timestamp::ZERO));
        let mut settings = ServiceSettings::default();
        settings.backups.push(VolumeBackup {
            method: BackupMethod::Command(vec!["dump".to_owned(), "hunter2".to_owned()]),
            volume: "db".to_owned(),
            target: "offsite".to_owned(),
            schedule: None,
            keep: 1,
            timeout_ms: 1,
        });
        settings.routes.push(Route {
            request_headers: vec![HeaderEdit {
                name: "authorization".to_owned(),
                value: Some("hunter2".to_owned()),
            }],
            ..Route::new("shop.example", 80)
        });
        for (restricted, count) in [(None, 2), (Some(Arc::new(viewer)), 0)] {
            let visible = Redactor { restricted }.visible(&State::default(), &owner, &settings);
            assert_eq!(format!("{visible:?}").matches("hunter2").count(), count);
        }
    }
}
