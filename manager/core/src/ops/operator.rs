//! Plans changes to operators: add, update and revoke.
//!
//! An operator is a person or program with a client certificate. It is added by an admin, and gets a
//! one-use token.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::grant::{GRANTS_MAX, Grant};
use shoal_proto::object::operator::{
    OPERATORS_MAX, Operator, OperatorRole, OperatorStatus, OperatorToken, PATTERNS_MAX, Rights,
};
use shoal_proto::time::Timestamp;

use super::{ErrorKind, PlanContext, PlanError};
use crate::old_data::is_permanent;
use crate::state::limit::check_limit;
use crate::state::{Change, Guard, Object, ObjectKey, State, Transaction, fold_name};

/// The number of operators that a warning names.
const NAMED_MAX: usize = 10;

/// The changes of `operator update`. `None` and empty sets change nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperatorUpdate {
    /// The new name.
    pub name: Option<String>,
    pub role: Option<OperatorRole>,
    /// The new stack patterns.
    pub stacks: Option<BTreeSet<String>>,
    pub grants_add: BTreeSet<Grant>,
    pub grants_rm: BTreeSet<Grant>,
    /// The time until access ends, or zero for never.
    pub expires_in_ms: Option<u64>,
    /// Whether to let the operator in again after a restore.
    pub confirms: bool,
}

/// Plans a new operator, whose one-use token has the digest `secret`.
///
/// Fails if the name is in use, the rights are inconsistent, or the cluster has too many operators.
pub fn add(
    plan: &mut PlanContext<'_>,
    settings: &OperatorUpdate,
    secret: Digest,
) -> Result<Transaction, PlanError> {
    let blank = Operator::new(
        plan.ids.operator(plan.now),
        Rights::for_role(OperatorRole::Viewer),
    );
    let mut transaction = insertion_transaction(plan.state).ok_or_else(|| {
        ErrorKind::LimitExceeded.error(format!(
            "the cluster has reached its limit of {OPERATORS_MAX} operators: revoke the unused ones"
        ))
    })?;
    let operator = updated_operator(plan, &blank, settings, &mut transaction)?;
    transaction.put(with_token(operator, secret, plan));
    Ok(transaction)
}

/// Plans an update. The transaction is empty if the operator already has these settings.
///
/// Fails if the operator is revoked, the name is in use, or the rights are inconsistent.
pub fn update(
    plan: &PlanContext<'_>,
    stored: &Operator,
    changes: &OperatorUpdate,
) -> Result<Transaction, PlanError> {
    require_unrevoked(stored)?;
    let mut transaction = Transaction::new();
    if changes.confirms {
        confirm(plan.state, stored, &mut transaction);
    }
    let operator = updated_operator(plan, stored, changes, &mut transaction)?;
    if operator != *stored {
        transaction.put(operator);
    }
    Ok(transaction)
}

/// Plans a new one-use token, which ends the operator's current certificate. After a restore, that confirms the operator.
///
/// Fails if the operator is revoked or has expired.
pub fn replace_token(
    plan: &PlanContext<'_>,
    stored: &Operator,
    secret: Digest,
) -> Result<Transaction, PlanError> {
    require_unrevoked(stored)?;
    let name = stored.display_name();
    if stored.expires_at.is_some_and(|at| at <= plan.now) {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "operator {name} has expired: extend its access first, with `shoal operator update {name} --expires 90d`"
        )));
    }
    let mut transaction = Transaction::new();
    confirm(plan.state, stored, &mut transaction);
    transaction.put(with_token(stored.clone(), secret, plan));
    Ok(transaction)
}

fn confirm(state: &State, operator: &Operator, transaction: &mut Transaction) {
    if let Some(cluster) = state
        .cluster()
        .filter(|cluster| cluster.awaits_confirmation(operator.id))
    {
        let mut cluster = Cluster::clone(cluster);
        if let Some(review) = &mut cluster.operator_review {
            review.confirmed.insert(operator.id);
        }
        transaction.put(cluster);
    }
}

/// Returns a warning that names the operators who cannot connect until they are confirmed.
pub fn review_reminder(state: &State, now: Timestamp) -> Option<String> {
    let cluster = state.cluster()?;
    let waiting = state
        .operators()
        .filter(|operator| operator.status(cluster, now) == OperatorStatus::Unconfirmed);
    let names = Vec::from_iter(waiting.map(|operator| operator.display_name()));
    (!names.is_empty()).then(|| {
        format!(
            "the restore has locked out {}: run `shoal operator update NAME --confirm` for each operator who should still \
             have access, and `shoal operator revoke NAME` for the others",
            crate::text::short_list(names, NAMED_MAX)
        )
    })
}

/// Plans a revocation. The transaction is empty if the operator is already revoked.
pub fn revoke(plan: &PlanContext<'_>, stored: &Operator) -> Transaction {
    let mut transaction = Transaction::new();
    if stored.revoked_at.is_none() {
        transaction.put(Operator {
            revoked_at: Some(plan.now),
            ..stored.clone()
        });
    }
    transaction
}

/// Makes `transaction` depend on an admin who can still connect afterwards, so that two admins cannot remove each other
/// at the same time.
///
/// Fails if the transaction changes an operator, and no such admin would remain.
pub fn keep_an_admin(plan: &PlanContext<'_>, transaction: &mut Transaction) -> Result<(), PlanError> {
    // Looks up the version of an object that the transaction writes.
    let written = |key: ObjectKey| {
        transaction.changes.iter().find_map(|change| match change {
            Change::Put(object) if object.key() == key => Some(object.clone()),
            _ => None,
        })
    };
    let Some(stored) = plan.state.cluster() else {
        return Ok(());
    };
    let cluster = match written(ObjectKey::Cluster) {
        Some(Object::Cluster(cluster)) => cluster,
        _ => Arc::clone(stored),
    };
    // `stored` is the cluster before the transaction and `cluster` the one after. An admin whose expiry moves
    // earlier counts as lost.
    let is_admin = |operator: &Operator, cluster: &Cluster| {
        operator.rights.role == OperatorRole::Admin
            && operator.status(cluster, plan.now) == OperatorStatus::Active
    };
    let remains_admin = |before: &&Arc<Operator>| match written(ObjectKey::Operator(before.id)) {
        Some(Object::Operator(after)) => {
            let expires_sooner = after
                .expires_at
                .is_some_and(|at| before.expires_at.is_none_or(|old| at < old));
            is_admin(&after, &cluster) && !expires_sooner
        }
        _ => is_admin(before, &cluster),
    };
    let loses_an_admin = plan
        .state
        .operators()
        .any(|before| is_admin(before, stored) && !remains_admin(&before));
    if !loses_an_admin {
        return Ok(());
    }
    // Guard the transaction by the versions of one remaining admin and of the cluster.
    let admin = plan.state.operators().find(remains_admin).cloned().ok_or_else(|| {
        ErrorKind::FailedPrecondition.error(
            "this would leave no admin who can connect: add another admin and use its token first, or run this command \
             as root on a manager's host, without a context"
                .to_owned(),
        )
    })?;
    transaction.rely_on(admin).rely_on(Arc::clone(stored));
    Ok(())
}

/// Starts the transaction for a new operator. At the limit, the transaction deletes the revoked operator that has been
/// unchanged for longest. Returns `None` if there is none. Permanent records do not count.
pub(crate) fn insertion_transaction(state: &State) -> Option<Transaction> {
    state.cluster()?;
    let counted = || {
        state
            .operators()
            .filter(|operator| !is_permanent(state, operator))
    };
    let mut transaction = Transaction::new();
    if counted().count() >= OPERATORS_MAX {
        let revoked = counted().filter(|operator| operator.revoked_at.is_some());
        transaction.delete(Arc::clone(
            revoked.min_by_key(|operator| operator.meta.updated_at)?,
        ));
    }
    Some(transaction)
}

fn with_token(operator: Operator, secret: Digest, plan: &PlanContext<'_>) -> Operator {
    // The last CA rotation revokes older tokens, and its time may be ahead of the clock.
    let revocation = plan.state.cluster().and_then(|cluster| cluster.revoked_operators);
    let created_at = revocation.map_or(plan.now, |revocation| revocation.before.max(plan.now));
    Operator {
        key: None,
        token: Some(OperatorToken { secret, created_at }),
        ..operator
    }
}

/// Returns `stored` with the changes, and adds the guard for a new name to `transaction`.
fn updated_operator(
    plan: &PlanContext<'_>,
    stored: &Operator,
    changes: &OperatorUpdate,
    transaction: &mut Transaction,
) -> Result<Operator, PlanError> {
    let mut operator = stored.clone();
    if let Some(name) = &changes.name {
        if stored.name.as_deref().map(fold_name) != Some(fold_name(name)) {
            if plan.state.named(ObjectKind::Operator, name).is_some() {
                return Err(ErrorKind::AlreadyInUse.error(format!(
                    "operator {name} already exists: choose another name, or give it a new token with `shoal operator token {name}`"
                )));
            }
            transaction.guard(Guard::NameFree {
                kind: ObjectKind::Operator,
                name: name.clone(),
            });
        }
        operator.name = Some(name.clone());
    }
    if let Some(ms) = changes.expires_in_ms {
        operator.expires_at = (ms > 0).then(|| plan.now + ms);
    }
    operator.rights = updated_rights(&stored.rights, changes)?;
    Ok(operator)
}

/// Returns `stored` with the changes. A new role starts without stack patterns or grants.
fn updated_rights(stored: &Rights, changes: &OperatorUpdate) -> Result<Rights, PlanError> {
    let invalid = |message: String| ErrorKind::Invalid.error(message);
    let mut rights = match changes.role {
        Some(role) if role != stored.role => Rights::for_role(role),
        _ => stored.clone(),
    };
    if let Some(stacks) = &changes.stacks {
        rights.stacks.clone_from(stacks);
    }
    if let Some(absent) = changes.grants_rm.difference(&stored.grants).next() {
        return Err(invalid(format!(
            "the operator does not have the grant {absent}: list its grants with `shoal operator ls`"
        )));
    }
    rights.grants.retain(|grant| !changes.grants_rm.contains(grant));
    rights.grants.extend(changes.grants_add.iter().cloned());
    if rights.role != OperatorRole::Deployer && rights != Rights::for_role(rights.role) {
        return Err(invalid(format!(
            "--stack and --allow apply only to the deployer role, and the operator's role is {}",
            rights.role
        )));
    }
    check_limit("number of stack patterns", rights.stacks.len(), PATTERNS_MAX)
        .and(check_limit("number of grants", rights.grants.len(), GRANTS_MAX))
        .map_err(|error| ErrorKind::LimitExceeded.error(error.to_string()))?;
    Ok(rights)
}

fn require_unrevoked(operator: &Operator) -> Result<(), PlanError> {
    if operator.revoked_at.is_some() {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "operator {} is revoked: add it again with `shoal operator add`",
            operator.display_name()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
