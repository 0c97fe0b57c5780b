//! Confines a deployer to its stacks.
//!
//! An operator is a user of the API, with the role viewer, deployer or admin. A deployer is limited to the stacks
//! that match its patterns. The API layer decides which methods a role may call. This module decides which objects a
//! deployer may name in them, by two rules:
//!
//! 1. Every object has an owner: the stack that contains it, or else the stack that its name starts with (`shop` for
//!    `shop_db`; see `owner`). A deployer may manage an object only if the owner matches its stack patterns.
//! 2. A service may use only its owner's networks, secrets, configs, volumes and names. It has no host access, such as
//!    bind mounts or privileged mode. Anything else requires a grant, which is a permission that an admin gives to one
//!    operator (see `grants`). A deployer may change a service, or run a command in it, only if it has the grants to
//!    create that service.
//!
//! [`Permissions::check_transaction`] applies both rules to the planned changes, not to the request. It therefore
//! covers every method that writes, and denies the kinds of change that it does not know. A stack's automatic rollback
//! goes through the same function (see `rollback`). It and exec both judge a spec with [`Permissions::check_service`].
//!
//! | indirect route | defence |
//! | --- | --- |
//! | guess a password from a digest of content or of a template | digests outside the operator's stacks are hashed again with the CA's key |
//! | create a config from the digest of another stack's secret | the deployer must have uploaded that content to the current leader |
//! | confirm a guessed spec by an update that changes nothing | the handler checks the object before it plans |
//! | fail a deploy, so that the leader's rollback restores a withdrawn secret | the rollback is planned and checked at the deploy, and checked again, without a query to the nodes, before it is committed |
//! | claim another stack's DNS name, to lock that stack out of its service | only new claims are compared, and the later one is denied |
//! | exhaust the agent with a config template | `proto/src/template.rs` limits its steps and the size of its values |
//! | hide further tags in a shipped image archive | the manager rebuilds the archive from its layers, with one tag |
//! | follow a symbolic link out of an allowed directory | a path grant covers no path below it |

mod backup;
mod dns;
mod docker_socket;
pub mod facts;
mod grants;
mod owner;
mod rollback;

use shoal_proto::object::ObjectKind;
use shoal_proto::object::grant::GrantKind;
use shoal_proto::object::operator::{Operator, OperatorRole};
use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::volume::{describe_data, host_path_in};
use shoal_proto::spec::container::MountKind;
use shoal_proto::spec::image::{comparison_key, has_upload_tag};

pub use self::docker_socket::docker_socket_role;
use self::facts::NodeFacts;
pub use self::grants::name_pattern;
pub(crate) use self::rollback::check_leaders_rollback;
use super::required_grant::RequiredGrant;
use super::service::privilege::path_access;
use crate::state::{Change, Object, ObjectKey, State, Transaction, used_by};

/// Checks requests against the rights of an operator that is not an admin.
#[derive(Debug, Clone, Copy)]
pub struct Permissions<'a> {
    state: &'a State,
    operator: &'a Operator,
    /// The changes under review. They may refer to objects that they also create.
    planned: &'a [Change],
    facts: Option<&'a NodeFacts>,
}

/// A request that exceeds the operator's rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// The object that the operator may not use, such as `service shop_web`.
    pub object: String,
    /// The missing right, and how an admin can give it.
    pub reason: String,
}

/// The result of a permission check.
pub type Permitted = Result<(), Denial>;

impl<'a> Permissions<'a> {
    /// Creates a checker for the operator's rights in `state`.
    pub const fn new(state: &'a State, operator: &'a Operator) -> Self {
        Self {
            state,
            operator,
            planned: &[],
            facts: None,
        }
    }

    /// Makes the checks also consider what exists on the nodes.
    #[must_use]
    pub const fn with_facts(self, facts: &'a NodeFacts) -> Self {
        Self {
            facts: Some(facts),
            ..self
        }
    }

    /// Checks every change of a planned write.
    ///
    /// Returns the first change that the operator may not make.
    pub fn check_transaction(self, transaction: &'a Transaction) -> Permitted {
        let planned = &transaction.changes;
        let permissions = Self { planned, ..self };
        planned
            .iter()
            .try_for_each(|change| permissions.check_change(change))?;
        planned.iter().try_for_each(|change| match change {
            Change::Put(Object::Stack(stack)) => permissions.check_automatic_rollback(stack),
            _ => Ok(()),
        })
    }

    /// Checks that the operator may manage the stack with this name, which need not exist.
    ///
    /// Fails if the name matches none of its patterns.
    pub fn check_stack(&self, name: &str) -> Permitted {
        self.check_owner(&format!("stack {name}"), Some(name))
    }

    /// Checks that an object belongs to the operator's stacks, so that it may see the object's logs and
    /// confidential values.
    ///
    /// Fails if the object has another owner, does not exist, or is a secret or config of a service with host
    /// access that the operator lacks.
    pub fn check_managed(&self, key: &ObjectKey) -> Permitted {
        let object = self.object(key).ok_or_else(|| admin_only(key.to_string()))?;
        self.check_not_credentials(key)?;
        let description = describe(&object);
        self.check_owner(&description, self.owner_of(&object).as_deref())?;
        self.check_grants(
            &description,
            self.grant_for_shared_object(&object, None).into_iter().collect(),
        )
    }

    /// Checks that the operator may change a service, with any of the templates that its tasks may run.
    ///
    /// Fails if the service has another owner, or uses something for which the operator has no grant.
    pub fn check_service(&self, service: &Service) -> Permitted {
        let unfinished = service
            .rollout
            .as_ref()
            .filter(|rollout| rollout.state != RolloutState::Completed);
        // A failed update rolls back to the good revision, or to the one that the rollout started from.
        let revisions = [
            Some(service.revision),
            service.good_revision,
            unfinished.map(|rollout| rollout.from),
        ];
        let revisions = revisions
            .into_iter()
            .flatten()
            .filter_map(|id| self.object(&ObjectKey::Revision(id)));
        let mut required = self.grants_for_settings(service, &service.settings);
        if let (Some(_), Some(restored)) = (unfinished, &service.rollback_settings) {
            required.extend(self.grants_for_settings(service, restored));
        }
        for revision in revisions {
            if let Object::Revision(revision) = revision {
                used_by(&revision.template).try_for_each(|key| self.check_not_credentials(&key))?;
                required.extend(self.grants_for_template(service, &revision.template));
            }
        }
        self.check_service_grants(service, required)
    }

    /// Checks that the operator may run a command in a task of `service` that was created from `template`.
    ///
    /// Fails like [`Self::check_service`], and for a privileged command without a grant.
    pub fn check_exec(&self, service: &Service, template: &TaskTemplate, is_privileged: bool) -> Permitted {
        self.check_service(service)?;
        used_by(template).try_for_each(|key| self.check_not_credentials(&key))?;
        let mut required = self.grants_for_template(service, template);
        required.extend(
            is_privileged.then(|| RequiredGrant::new("--privileged", GrantKind::Option, "privileged")),
        );
        self.check_service_grants(service, required)
    }

    /// Checks that the operator may delete a volume or forget a host path: it is its own, and it could mount it.
    ///
    /// Fails if the volume has another owner, binds a host directory, or is used by a service with host access.
    pub fn check_volume(&self, name: &str) -> Permitted {
        let (object, owner) = (describe_data(name), self.owner_of_volume(name));
        self.check_owner(&object, owner.as_deref())?;
        if let Some(path) = host_path_in(name) {
            return self.check_grants(&object, vec![path_access(path, GrantKind::Path)]);
        }
        let mut required = self.existing_host_access(name);
        required.extend(self.grant_for_volume(None, &owner, name));
        self.check_grants(&object, required)
    }

    /// Checks that the operator may use the cluster's credentials for the registry of `image`, if it has any.
    ///
    /// Fails if the operator has no grant for that registry.
    pub fn check_image(&self, image: &str) -> Permitted {
        self.check_grants(
            &format!("image {image}"),
            self.grant_for_registry(image).into_iter().collect(),
        )
    }

    /// Returns whether the operator may use and replace the cluster's credentials for the registry `host`.
    pub fn has_registry(&self, host: &str) -> bool {
        let requirement = RequiredGrant::new("the cluster's credentials", GrantKind::Registry, host);
        self.check_grants(host, vec![requirement]).is_ok()
    }

    /// Checks the credentials with which a revision's images would be pulled. Only a credential that a deployer
    /// without the registry's grant has supplied needs no grant.
    fn check_images(&self, revision: &Revision) -> Permitted {
        let service = self.object(&ObjectKey::Service(revision.service));
        let needs_grant = |image: &&str| match &service {
            Some(Object::Service(service)) => service
                .credential_for(image)
                .is_none_or(|own| own.may_use_cluster_credential),
            _ => true,
        };
        images_of(&revision.template)
            .filter(needs_grant)
            .try_for_each(|image| self.check_image(image))
    }

    /// Checks that the operator may upload an image to nodes under this reference (`stack deploy --ship`).
    ///
    /// Fails unless the tag ends with an image id and only the operator's own services use it. Any other tag
    /// could be one that another stack runs now or later.
    pub fn check_shipped_image(&self, image: &str) -> Permitted {
        let object = format!("image {image}");
        let denied = |problem: &str| Denial {
            reason: format!("{object} {problem}, so sending it needs the admin role"),
            object: object.clone(),
        };
        if !has_upload_tag(image) {
            return Err(denied(
                "lacks the image id that `stack deploy --ship` appends to the tag",
            ));
        }
        let uses_tag = |revision: &Revision| {
            images_of(&revision.template).any(|used| comparison_key(used) == comparison_key(image))
        };
        let is_managed = |revision: &Revision| {
            let service = self.state.service(revision.service);
            match (service, self.state.stack_retaining(revision.id)) {
                (Some(service), _) => self.check_exec(service, &revision.template, false).is_ok(),
                // The service is deleted, but a stack's history retains the revision for a rollback.
                (None, Some(stack)) => {
                    self.check_managed(&ObjectKey::Stack(stack)).is_ok()
                        && !self.has_ungranted_host_access("*", &revision.template)
                }
                (None, None) => true,
            }
        };
        let mut revisions = self.state.revisions();
        let Some(revision) = revisions.find(|revision| uses_tag(revision) && !is_managed(revision)) else {
            return Ok(());
        };
        // For the operator's own service, the missing grant is the better remedy.
        if let Some(service) = self.state.service(revision.service)
            && self.check_managed(&ObjectKey::Service(service.id)).is_ok()
        {
            self.check_exec(service, &revision.template, false)?;
        }
        Err(denied(
            "has the tag of a service that this operator may not change",
        ))
    }

    fn check_change(&self, change: &Change) -> Permitted {
        match change {
            Change::Put(object) => self.check_put(object),
            // Only the pruning of history deletes a revision.
            Change::Delete(ObjectKey::Revision(_)) => Ok(()),
            Change::Delete(key @ (ObjectKey::Network(_) | ObjectKey::Secret(_) | ObjectKey::Config(_))) => {
                self.check_managed(key)
            }
            Change::Delete(ObjectKey::Volume(id)) => {
                let volume = self.state.volume(*id);
                volume.map_or(Ok(()), |volume| self.check_volume(&volume.name))
            }
            other => Err(admin_only(other.describe_target())),
        }
    }

    /// Checks the write of one object: first the rules for its kind, then its owner and, if it is new, its
    /// name.
    fn check_put(&self, object: &Object) -> Permitted {
        let key = object.key();
        let mut required = Vec::new();
        match object {
            // A volume record only stores the volume's node. Access is checked on the template that mounts it.
            Object::Volume(_) => return Ok(()),
            Object::Registry(registry) => {
                let requirement =
                    RequiredGrant::new("the cluster's credentials", GrantKind::Registry, &registry.host);
                return self.check_grants(&format!("registry {}", registry.host), vec![requirement]);
            }
            Object::Revision(revision) => {
                self.check_managed(&ObjectKey::Service(revision.service))?;
                return self.check_images(revision);
            }
            Object::Service(service) => {
                if let Some(stored) = self.state.service(service.id) {
                    self.check_service(stored)?;
                }
                self.check_service(service)?;
            }
            Object::Network(network) => required.extend(self.grants_for_network(&network.spec)),
            Object::Secret(secret) => required.extend(self.grant_for_stack_label(&secret.labels)),
            Object::Config(config) => required.extend(self.grant_for_stack_label(&config.labels)),
            Object::Stack(_) => {}
            // `service update --interrupt` stops the tasks that wait at the stop gate, and `volume rm` marks ended ones.
            Object::Task(task)
                if (!task.plan.desired.wants_to_run() || task.status.state.is_terminal())
                    && self.state.task(task.id).is_some() =>
            {
                return self.check_managed(&ObjectKey::Service(task.plan.service));
            }
            Object::BackupSeries(series) => return self.check_series(series),
            // A change of routes rewrites this object as it is.
            Object::Ingress(ingress) if *ingress == self.state.ingress().cloned().unwrap_or_default() => {
                return Ok(());
            }
            Object::Cluster(_)
            | Object::Ingress(_)
            | Object::Certificate(_)
            | Object::BackupTarget(_)
            | Object::Notifier(_)
            | Object::Outbox(_)
            | Object::Node(_)
            | Object::Slot(_)
            | Object::Task(_)
            | Object::Operator(_) => {
                return Err(admin_only(key.to_string()));
            }
        }
        self.check_managed(&key)?;
        if self.state.object(&key).is_none() {
            required.extend(self.grant_for_name(object));
        }
        self.check_grants(&describe(object), required)
    }

    fn check_service_grants(&self, service: &Service, required: Vec<RequiredGrant>) -> Permitted {
        let object = format!("service {}", service.name);
        self.check_owner(&object, self.owner(service.stack, &service.name).as_deref())?;
        self.check_grants(&object, required)
    }

    fn check_owner(&self, object: &str, owner: Option<&str>) -> Permitted {
        let rights = &self.operator.rights;
        if rights.manages(owner) {
            return Ok(());
        }
        let stacks: Vec<&str> = rights.stacks.iter().map(String::as_str).collect();
        let reason = match (rights.role, owner) {
            (OperatorRole::Viewer, _) => format!("{object} needs the deployer role"),
            (_, Some(stack)) => format!(
                "it needs the deployer role for stack {stack}, and this operator has that role only for {}",
                stacks.join(", ")
            ),
            (_, None) => format!(
                "{object} is in no stack, so it needs the admin role, or a name that starts with one of this operator's \
                 stacks ({}) and an underscore",
                stacks.join(", ")
            ),
        };
        let object = object.to_owned();
        Err(Denial { object, reason })
    }

    /// Checks that the operator has every grant that `object` needs.
    ///
    /// Fails with the command that gives the missing grants.
    pub fn check_grants(&self, object: &str, mut required: Vec<RequiredGrant>) -> Permitted {
        required.retain(|requirement| !self.operator.rights.is_granted(&requirement.grant));
        required.sort_by(|a, b| a.description.cmp(&b.description));
        required.dedup();
        if required.is_empty() {
            return Ok(());
        }
        let (descriptions, flags) = RequiredGrant::describe_all(&required);
        let name = self.operator.display_name();
        Err(Denial {
            object: object.to_owned(),
            reason: format!(
                "{object} uses {descriptions}, which needs the admin role or a grant; an admin can allow it with `shoal \
                 operator update {name} {flags}`"
            ),
        })
    }
}

fn admin_only(object: String) -> Denial {
    Denial {
        reason: format!("{object} needs the admin role"),
        object,
    }
}

/// Returns an object's kind and name, such as `secret shop_key`.
pub fn describe(object: &Object) -> String {
    let kind = object.key().kind();
    match object {
        Object::Node(node) => format!("{kind} {}", node.name()),
        Object::Volume(volume) => format!("{kind} {}", volume.name),
        Object::Operator(operator) => format!("{kind} {}", operator.display_name()),
        _ if kind == ObjectKind::Cluster => kind.to_string(),
        _ => name_of(object).map_or_else(|| object.key().to_string(), |name| format!("{kind} {name}")),
    }
}

/// Returns the name of a stack or of an object that a stack can contain, even if it is being removed.
fn name_of(object: &Object) -> Option<&str> {
    match object {
        Object::Service(service) => Some(&service.name),
        Object::Stack(stack) => Some(&stack.name),
        _ => object.unique_name(),
    }
}

/// Returns the container's image and the images that it mounts.
fn images_of(template: &TaskTemplate) -> impl Iterator<Item = &str> {
    let mounted = template
        .container
        .mounts
        .iter()
        .filter_map(|mount| match &mount.kind {
            MountKind::Image { image, .. } => Some(image.as_str()),
            _ => None,
        });
    mounted.chain([template.container.image.as_str()])
}

#[cfg(test)]
mod tests;
