//! Abstracts over the differences between secrets and configs, so that shared code can be generic over the id
//! type.

use std::fmt::Display;
use std::sync::Arc;

use shoal_proto::id::{ConfigId, SecretId, VersionId};
use shoal_proto::object::ObjectKind;
use shoal_proto::object::config::{CONFIG_BYTES_MAX, Config};
use shoal_proto::object::content::Content;
use shoal_proto::object::secret::{SECRET_BYTES_MAX, Secret};
use shoal_proto::spec::container::ContainerSpec;
use shoal_proto::time::Timestamp;

use crate::ids::IdSource;
use crate::state::{Object, ObjectKey, State};

/// The id type of a secret or a config.
pub trait ContentId: Copy + Display + PartialEq + Send + Sync + 'static {
    const KIND: ObjectKind;
    /// The kind's name in messages.
    const NAME: &'static str;
    /// Maximum size of one version, in bytes.
    const BYTES_MAX: usize;

    fn new(ids: &mut IdSource, now: Timestamp) -> Self;
    /// Returns the object's key in the state.
    fn key(self) -> ObjectKey;
    /// Wraps a secret or config in an `Object`.
    fn object(content: Arc<Content<Self>>) -> Object;
    /// Returns all objects of this kind.
    fn all(state: &State) -> impl Iterator<Item = &Arc<Content<Self>>>;
    /// Looks up an object of this kind by name.
    fn named<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Content<Self>>>;
    /// Returns the versions of this secret or config that `container` uses.
    fn versions_in(self, container: &ContainerSpec) -> Vec<VersionId>;
}

impl ContentId for SecretId {
    const KIND: ObjectKind = ObjectKind::Secret;
    const NAME: &'static str = "secret";
    const BYTES_MAX: usize = SECRET_BYTES_MAX;

    fn new(ids: &mut IdSource, now: Timestamp) -> Self {
        ids.secret(now)
    }

    fn key(self) -> ObjectKey {
        ObjectKey::Secret(self)
    }

    fn object(secret: Arc<Secret>) -> Object {
        Object::Secret(secret)
    }

    fn all(state: &State) -> impl Iterator<Item = &Arc<Secret>> {
        state.secrets()
    }

    fn named<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Secret>> {
        state.secret_named(name)
    }

    fn versions_in(self, container: &ContainerSpec) -> Vec<VersionId> {
        let used = container.secrets.iter().filter(|used| used.secret == Some(self));
        used.filter_map(|used| used.version).collect()
    }
}

impl ContentId for ConfigId {
    const KIND: ObjectKind = ObjectKind::Config;
    const NAME: &'static str = "config";
    const BYTES_MAX: usize = CONFIG_BYTES_MAX;

    fn new(ids: &mut IdSource, now: Timestamp) -> Self {
        ids.config(now)
    }

    fn key(self) -> ObjectKey {
        ObjectKey::Config(self)
    }

    fn object(config: Arc<Config>) -> Object {
        Object::Config(config)
    }

    fn all(state: &State) -> impl Iterator<Item = &Arc<Config>> {
        state.configs()
    }

    fn named<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Config>> {
        state.config_named(name)
    }

    fn versions_in(self, container: &ContainerSpec) -> Vec<VersionId> {
        let used = container.configs.iter().filter(|used| used.config == Some(self));
        used.filter_map(|used| used.version).collect()
    }
}
