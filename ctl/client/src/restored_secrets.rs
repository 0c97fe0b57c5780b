//! Decides whether a rollback needs the operator's consent for the secrets that it restores.
//!
//! A task with a revoked password can pass its health check while every request fails. An operator revokes a value only
//! after a deploy has converged without it, so each restored value is compared with the service's last converged revision:
//!
//! ```text
//! revision 1   revision 2       revision 3     rollback
//! old value    new, converged                  to 1: a question
//! old value    new, converged   new, failed    to 1: a question; to 2: nothing
//! old value    new, failed                     to 1: a warning, as for a deploy that is paused or still runs
//! ```

use futures::future::join_all;
use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::stack::{DeployState, Stack, StackRevision};
use shoal_proto::spec::container::SecretUse;

use crate::api::{ClusterClient, DeployResult, Freshness, ServiceDetail};

/// The messages about the earlier values of secrets that a rollback would give to services.
#[derive(Debug, Default)]
pub struct RestoredSecrets {
    /// One warning for each value that no converged deploy has replaced.
    pub warnings: Vec<String>,
    /// The statement about all other values, which the operator must confirm.
    pub question: Option<String>,
}

/// An earlier value that a rollback gives to one service.
#[derive(PartialEq)]
struct RestoredValue {
    /// The service and the secret, such as `shop_web the secret shop_key again`.
    description: String,
    may_be_revoked: bool,
}

impl RestoredSecrets {
    /// Examines the dry run of a stack's rollback. Sends no request unless it restores a secret.
    pub async fn in_stack(
        cluster: &mut ClusterClient,
        name: &str,
        planned: &DeployResult,
    ) -> anyhow::Result<Self> {
        let mut changes = Vec::new();
        for change in &planned.changes {
            if let (Some(before), Some(after)) = (&change.before, &change.after)
                && restores_a_secret(&before.template, &after.template)
            {
                changes.push((&change.id, &before.template, &after.template));
            }
        }
        if changes.is_empty() {
            return Ok(Self::default());
        }
        let (stack, rows) = cluster.stack_with_services(name).await?;
        let mut reads = Vec::new();
        for (id, before, after) in changes {
            if let Some(row) = rows.iter().find(|row| row.service.id.text() == **id) {
                // Only one call at a time may reconnect.
                let client = cluster.single_attempt(Freshness::Linearizable);
                reads.push(restored_values(client, &row.service, Some(&stack), before, after));
            }
        }
        let values = join_all(reads).await;
        Ok(Self::from_values(values.into_iter().flatten().collect()))
    }

    /// Examines a service's rollback to `target`. Sends no request unless it restores a secret.
    pub async fn in_service(
        cluster: &mut ClusterClient,
        detail: &ServiceDetail,
        target: &TaskTemplate,
    ) -> anyhow::Result<Self> {
        let (service, current) = (&detail.row.service, &*detail.revision.template);
        if !restores_a_secret(current, target) {
            return Ok(Self::default());
        }
        let stack = match service.stack {
            Some(_) => Some(cluster.stack(&detail.row.stack).await?),
            None => None,
        };
        let values = restored_values(cluster.clone(), service, stack.as_ref(), current, target).await;
        Ok(Self::from_values(values))
    }

    /// Returns the question and the warnings, for a plan that shows them all.
    pub fn into_messages(self) -> Vec<String> {
        self.question.into_iter().chain(self.warnings).collect()
    }

    fn from_values(mut values: Vec<RestoredValue>) -> Self {
        values.dedup();
        let (mut warnings, mut replaced) = (Vec::new(), Vec::new());
        for value in values {
            if value.may_be_revoked {
                replaced.push(value.description);
            } else {
                let description = value.description;
                warnings.push(format!(
                    "the rollback gives {description}: check that its value is still valid"
                ));
            }
        }
        let question = (!replaced.is_empty()).then(|| {
            format!(
                "the rollback gives {}, and the earlier value may have been revoked (to keep the current one, deploy the \
                 earlier code instead)",
                replaced.join(", ")
            )
        });
        Self { warnings, question }
    }
}

/// Returns the values that a rollback of `service` from `before` to `after` restores.
async fn restored_values(
    mut cluster: ClusterClient,
    service: &Service,
    stack: Option<&Stack>,
    before: &TaskTemplate,
    after: &TaskTemplate,
) -> Vec<RestoredValue> {
    let current = &before.container.secrets;
    let converged = match converged_revision(service, stack) {
        Some(id) if id == service.revision => Some(current.clone()),
        Some(id) => {
            // The service's update has not converged, so a failed read must not prevent the rollback.
            let revisions = cluster.revisions(&service.name).await.unwrap_or_default();
            let found = revisions.into_iter().find(|revision| revision.id == id);
            found.map(|revision| revision.template.container.secrets.clone())
        }
        None => None,
    };
    let value = |used: &SecretUse| {
        Some(RestoredValue {
            description: format!("{} {}", service.name, describe(current, used)?),
            may_be_revoked: converged
                .as_ref()
                .is_some_and(|secrets| describe(secrets, used).is_some()),
        })
    };
    after.container.secrets.iter().filter_map(value).collect()
}

/// Returns the service's last revision that converged. One from a stack's deploy counts only if the whole deploy did.
fn converged_revision(service: &Service, stack: Option<&Stack>) -> Option<RevisionId> {
    let deploys = stack.map(|stack| stack.revisions.as_slice()).unwrap_or_default();
    let deployed = |deploy: &StackRevision| deploy.services.get(&service.id).copied();
    let is_manual = |id: &RevisionId| deploys.iter().all(|deploy| deployed(deploy) != Some(*id));
    let converged = deploys.iter().rfind(|deploy| has_converged(deploy));
    service
        .good_revision
        .filter(is_manual)
        .or(converged.and_then(deployed))
}

/// Returns whether a deploy has converged and not failed later. Only old releases stored no outcome.
fn has_converged(deploy: &StackRevision) -> bool {
    let outcome = deploy.outcome.as_ref();
    outcome.is_none_or(|outcome| outcome.state == DeployState::Converged && outcome.failure.is_none())
}

fn restores_a_secret(before: &TaskTemplate, after: &TaskTemplate) -> bool {
    let mut secrets = after.container.secrets.iter();
    secrets.any(|used| describe(&before.container.secrets, used).is_some())
}

/// Describes `used` if it is a secret that `current` lacks, or an earlier version of one.
fn describe(current: &[SecretUse], used: &SecretUse) -> Option<String> {
    let name = &used.name;
    let same_secret = current.iter().find(|other| other.secret == used.secret);
    let same_place = current
        .iter()
        .find(|other| other.file.path == used.file.path && other.variable == used.variable);
    match (same_secret, same_place) {
        // Version IDs are ordered by time.
        (Some(other), _) if other.version <= used.version => None,
        (Some(_), _) => Some(format!("an earlier version of the secret {name}")),
        (None, Some(other)) => Some(format!("the secret {name} in place of {}", other.name)),
        (None, None) => Some(format!("the secret {name} again")),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{SecretId, VersionId};
    use shoal_proto::spec::container::SecretUse;
    use shoal_proto::time::Timestamp;

    use super::describe;

    #[test]
    fn describes_only_an_earlier_value() {
        let secret = |id: u128, version: u128| SecretUse {
            secret: Some(SecretId::new(Timestamp::ZERO, id)),
            version: Some(VersionId::new(Timestamp::ZERO, version)),
            ..SecretUse::as_variable(format!("key{id}"), "KEY".to_owned())
        };
        for (current, expected) in [
            (vec![secret(1, 1)], None),
            (vec![secret(1, 2)], None),
            (vec![secret(1, 3)], Some("an earlier version of the secret key1")),
            (vec![secret(2, 3)], Some("the secret key1 in place of key2")),
            (vec![], Some("the secret key1 again")),
        ] {
            assert_eq!(describe(&current, &secret(1, 2)).as_deref(), expected);
        }
    }
}
