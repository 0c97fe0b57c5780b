//! Keeps values that may be passwords off the screen, which others may see, until the operator asks for them.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use shoal_proto::confidential::Confidential as _;
use shoal_proto::object::service::ServiceSpec;

/// The key of the fingerprints. It stays in this process, so a screenshot confirms no guess of a value.
static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Whether a page has the confidential values of specifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    Hidden,
    Shown,
}

impl Values {
    /// Prepares specifications for display.
    pub(crate) fn apply<'a>(self, specs: impl IntoIterator<Item = &'a mut ServiceSpec>) {
        for spec in specs.into_iter().filter(|_| self == Self::Hidden) {
            spec.hide_values(&|name, value| format!("{:016x}", KEY.hash_one((name, value))));
        }
    }
}
