//! Applies the core's per-object permission checks to a request, and records denials in the audit log.
//!
//! The checks concern *restricted* callers: operators with the role viewer or deployer, as opposed to admins.
//! A deployer may manage only its own stacks, and needs a *grant* from an admin for *host access* such as
//! bind mounts or privileged mode. `context` holds a write's caller and action. It has no caller if the leader
//! itself writes, and such a write skips the caller's checks.
//!
//! [`Api::write`] checks every planned change. A handler calls [`Api::authorize`] as well if the request may
//! write nothing: a read, an exec, or an update that changes nothing and would thereby confirm a guessed
//! spec.

mod facts;

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use shoal_core::ops::access::facts::NodeFacts;
use shoal_core::ops::access::{Denial, Permissions, Permitted};
use shoal_core::ops::content::not_uploaded;
use shoal_core::ops::required_grant::RequiredGrant;
use shoal_core::ops::service::privilege::check_policy;
use shoal_core::state::{Guard, State, Transaction};
use shoal_identity::{Caller, denial_message};
use shoal_proto::digest::Digest;
use shoal_proto::id::OperatorId;
use shoal_proto::object::audit::AuditResult;
use shoal_proto::object::cluster::PrivilegedPolicy;
use shoal_proto::wire;
use tonic::Status;

pub(super) use self::facts::ReportedVolumes;
use super::{Api, refs};
use crate::commit::audit::object_of_action;
use crate::commit::{WriteAuthorizer, WriteContext};
use crate::rpc::error::from_rejection;

/// Number of deployers' uploads that the leader remembers.
const UPLOADS_MAX: usize = 10_000;

/// The blobs (contents of secrets and configs) that deployers have recently uploaded to this manager. An
/// upload proves that the deployer knows the content, and not only its digest.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<VecDeque<(OperatorId, Digest)>>);

impl Uploads {
    pub(crate) fn insert(&self, caller: &Caller, digest: Digest) {
        if let Some(operator) = caller.restricted() {
            let mut uploads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            uploads.truncate(UPLOADS_MAX - 1);
            uploads.push_front((operator.id, digest));
        }
    }

    fn contains(&self, operator: OperatorId, digest: Digest) -> bool {
        let uploads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        uploads.contains(&(operator, digest))
    }
}

/// Returns whether the cluster's policy or the caller's role may refuse host access.
pub(crate) fn limits_host_access(state: &State, context: &WriteContext) -> bool {
    state.cluster_spec().privileged != PrivilegedPolicy::Allow
        || context.caller.as_deref().and_then(Caller::restricted).is_some()
}

impl Api {
    /// Runs `check` against `state`, unless the caller is an admin.
    pub(crate) fn authorize<'a>(
        &self,
        state: &'a State,
        caller: &'a Caller,
        action: &str,
        check: impl FnOnce(Permissions<'a>) -> Permitted,
    ) -> Result<(), Status> {
        let checked = caller
            .restricted()
            .map(|operator| check(Permissions::new(state, operator)));
        let Some(Err(denial)) = checked else {
            return Ok(());
        };
        // Like the record of a stack's change, the record of its denial names the stack first.
        let object = if action.starts_with("stack ") && !denial.object.starts_with("stack ") {
            format!("{}, {}", object_of_action(action), denial.object)
        } else {
            denial.object
        };
        let record = self.auditor.record(caller, action, &object);
        self.auditor
            .record_rejection(record, AuditResult::Denied, &denial.reason);
        Err(Status::permission_denied(denial_message(
            caller,
            action,
            &denial.reason,
        )))
    }

    /// Checks that the caller of a write may change the referenced service, if it exists.
    pub(crate) fn authorize_service(&self, context: &WriteContext, reference: &str) -> Result<(), Status> {
        let Some(caller) = &context.caller else {
            return Ok(());
        };
        let state = self.state();
        self.authorize(&state, caller, &context.cause.action, |permissions| {
            refs::service(&state, reference).map_or(Ok(()), |service| permissions.check_service(&service))
        })
    }

    /// Checks that the caller of a write may manage the referenced stack, if it exists.
    pub(crate) fn authorize_stack(&self, context: &WriteContext, reference: &str) -> Result<(), Status> {
        let Some(caller) = &context.caller else {
            return Ok(());
        };
        let state = self.state();
        self.authorize(&state, caller, &context.cause.action, |permissions| {
            refs::stack(&state, reference).map_or(Ok(()), |stack| permissions.check_stack(&stack.name))
        })
    }

    /// Checks that the caller of a write may delete this volume.
    pub(crate) fn authorize_volume(
        &self,
        context: &WriteContext,
        row: &wire::VolumeRow,
    ) -> Result<(), Status> {
        let Some(caller) = &context.caller else {
            return Ok(());
        };
        let facts = NodeFacts {
            volumes: row.seen.iter().filter_map(facts::existing_volume).collect(),
            ..NodeFacts::default()
        };
        self.authorize(&self.state(), caller, &context.cause.action, |permissions| {
            permissions.with_facts(&facts).check_volume(&row.name)
        })
    }

    /// Checks that the caller may restore a volume. A deployer may only create one of its own, as the deploy of a local
    /// directory does, because a second copy could take the place of the one in use.
    pub(crate) async fn authorize_restore(
        &self,
        caller: &Caller,
        context: &WriteContext,
        start: &wire::RestoreVolumeStart,
    ) -> Result<(), Status> {
        if caller.restricted().is_none() {
            return Ok(());
        }
        let (state, name) = (self.linearizable_view().await?.state, &start.name);
        let reports = self.dispatcher.list_all_volumes(&state, false).await;
        let mut reported = reports.values().flatten().flat_map(|report| &report.volumes);
        let exists =
            state.volumes_named(name).next().is_some() || reported.any(|volume| volume.name == *name);
        self.authorize(&state, caller, &context.cause.action, |permissions| {
            permissions.with_facts(&NodeFacts::default()).check_volume(name)?;
            if !exists && !start.replace && !start.use_copy {
                return Ok(());
            }
            Err(Denial {
                object: format!("volume {name}"),
                reason:
                    "a deployer can fill only a new volume; restoring an existing one needs the admin role"
                        .to_owned(),
            })
        })
    }

    /// Checks host access that a service gets from outside its template.
    pub(crate) fn authorize_host_access(
        &self,
        context: &WriteContext,
        service: &str,
        grants: Vec<RequiredGrant>,
    ) -> Result<(), Status> {
        let state = self.state();
        if let Some(caller) = &context.caller {
            self.authorize(&state, caller, &context.cause.action, |permissions| {
                permissions.check_grants(&format!("service {service}"), grants.clone())
            })?;
        }
        check_policy(&state, service, grants).map_err(from_rejection)
    }
}

/// Checks every change of a write against the rights of its caller.
pub(super) struct CallerAuthorizer<'a> {
    api: &'a Api,
    context: &'a WriteContext,
    /// The nodes' responses, kept for the write's further attempts.
    facts: Option<NodeFacts>,
}

impl<'a> CallerAuthorizer<'a> {
    pub(super) fn new(api: &'a Api, context: &'a WriteContext) -> Self {
        Self {
            api,
            context,
            facts: None,
        }
    }
}

#[async_trait::async_trait]
impl WriteAuthorizer for CallerAuthorizer<'_> {
    async fn authorize(&mut self, state: &State, transaction: &Transaction) -> Result<(), Status> {
        let Self { api, context, facts } = self;
        let Some(caller) = &context.caller else {
            return Ok(());
        };
        let Some(operator) = caller.restricted() else {
            return Ok(());
        };
        let facts = match facts.take() {
            Some(known) => facts.insert(known),
            None => facts.insert(api.facts_for_write(state, transaction).await),
        };
        api.authorize(state, caller, &context.cause.action, |permissions| {
            permissions.with_facts(facts).check_transaction(transaction)
        })?;
        // Blobs are shared by digest. Without this check, knowing a digest would be enough to copy another
        // stack's secret. The error is that of an unknown digest, so it does not confirm a guess.
        let is_copy = |digest: &Digest| {
            state.blob_holder(digest).is_some() && !api.uploads.contains(operator.id, *digest)
        };
        let copied = transaction.guards.iter().find_map(|guard| match guard {
            Guard::HasBlob(digest) if is_copy(digest) => Some(*digest),
            _ => None,
        });
        copied.map_or(Ok(()), |digest| Err(from_rejection(not_uploaded(digest))))
    }
}
