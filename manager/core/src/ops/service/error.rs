//! The error type for changes to a service. Its messages are shown to the operator.

use shoal_proto::id::ServiceId;

use super::depends::DependencyError;
use super::release::ReleaseActionError;
use super::resolve::ResolveError;
use super::rollout_action::RolloutActionError;
use super::scheduled::JobActionError;
use crate::allocator::NetworkFull;
use crate::allocator::port::PortError;
use shoal_proto::spec::validate::SpecError;

/// The reason why a change to a service was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReviseError {
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The template refers to a network, secret or config that it cannot use.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// A published port cannot be allocated.
    #[error(transparent)]
    Port(#[from] PortError),
    /// A network has no free address for the service's virtual IP.
    #[error(transparent)]
    Network(#[from] NetworkFull),
    #[error("a service named {0:?} already exists: update it, or choose another name")]
    NameInUse(String),
    /// The service does not exist or is being removed.
    #[error("service {0} does not exist or was removed")]
    NotFound(ServiceId),
    /// The cluster's policy forbids a privileged option in the template.
    #[error(
        "service {service:?} uses {keys}, and this cluster refuses access to the host: remove that, or allow it \
         with `shoal cluster update {flags}`"
    )]
    Privileged {
        /// The service's name.
        service: String,
        /// The refused options, in Compose file syntax.
        keys: String,
        /// The flags of `cluster update` that allow them.
        flags: String,
    },
    /// There is no earlier revision to roll back to.
    #[error("service {0:?} has no previous revision to roll back to")]
    NoPreviousRevision(String),
    /// The requested revision does not exist.
    #[error("service {name:?} has no revision {number}: see its history")]
    RevisionNotFound {
        /// The service's name.
        name: String,
        /// The requested revision number.
        number: u64,
    },
    /// The requested revision has the same template as the current one.
    #[error("service {name:?} already has the same template as revision {number}")]
    SameTemplate {
        /// The service's name.
        name: String,
        /// The requested revision number.
        number: u64,
    },
    /// The default target of a rollback is the version that runs.
    #[error(
        "the last change of service {0} was a restart, so a rollback would keep its version: choose a revision from \
         `shoal service history {0}` with --to"
    )]
    OnlyRestarted(String),
    #[error(
        "the previous revision of service {name}, {number}, failed or was replaced before it had proved itself: choose a \
         revision from `shoal service history {name}` with --to"
    )]
    NeverWorked { name: String, number: u64 },
    /// The `depends_on` list is invalid.
    #[error(transparent)]
    Dependency(#[from] DependencyError),
    #[error("apart_from names {name}, which is not a service of the same stack: deploy it first{suggestion}")]
    UnknownPartner { name: String, suggestion: String },
    #[error(
        "{service} cannot move apart from {partner}, because both are pinned by their volumes: first move the volume of \
         {service} off node {node} with `shoal volume move`"
    )]
    PinnedTogether {
        service: String,
        partner: String,
        node: String,
    },
    #[error(
        "{service} and {partner} have their volumes on nodes without the label {label}, which count as one zone: correct \
         its name, or label the nodes"
    )]
    PinnedWithoutLabel {
        service: String,
        partner: String,
        label: String,
    },
    /// The rollout's state does not allow the requested action.
    #[error(transparent)]
    RolloutAction(#[from] RolloutActionError),
    /// A release cannot start, or its state does not allow the requested action.
    #[error(transparent)]
    Release(#[from] ReleaseActionError),
    #[error(transparent)]
    Job(#[from] JobActionError),
    /// The service's mode has no replica count.
    #[error("service {0:?} is not replicated and cannot be scaled")]
    NotReplicated(String),
}
