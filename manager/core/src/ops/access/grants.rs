//! Lists the grants that a service or another object needs: one for each use of the host, of another stack,
//! or of something that the whole cluster shares.
//!
//! A *grant* is a permission that an admin gives to an operator who is otherwise confined to certain stacks.
//! An object's *owner* is the stack that contains it or that its name starts with (`shop` for `shop_db`), or
//! `None` if there is no such stack. *Host access* is any option that reaches outside the container, such as
//! a bind mount.
//!
//! A function that returns `Option<RequiredGrant>` returns `None` if no grant is needed.

use shoal_proto::id::{NetworkId, ServiceId};
use shoal_proto::net::overlay::{ENCRYPTED_PORT, OVERLAY_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::grant::{GrantKind, matches_pattern};
use shoal_proto::object::network::{ENCRYPTED_OPTION, NetworkSpec, OPTION_MTU, ingress_network};
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::{NetworkTarget, Service, TaskNetwork, TaskTemplate};
use shoal_proto::spec::placeholder::{Segment, parse_segments};

use super::owner::Owner;
use super::{Permissions, describe, name_of};
use crate::ops::required_grant::RequiredGrant;
use crate::ops::service::privilege::host_access;
use crate::state::{Object, ObjectKey, fold_name, used_by};

/// The ports of the Engine's API, the managers, the daemons' metrics, and the overlay network.
const CLUSTER_PORTS: [u16; 9] = [
    2_375,
    2_376,
    4_600,
    4_601,
    4_602,
    PROBE_PORT,
    ENCRYPTED_PORT,
    WIREGUARD_PORT,
    OVERLAY_PORT,
];

/// Returns the grants required for the service's ingress ports.
pub(super) fn for_ingress_ports(service: &Service) -> Vec<RequiredGrant> {
    let ports = service.settings.ingress_ports.iter();
    ports
        .filter_map(|port| grant_for_port(port.published_port))
        .collect()
}

/// Returns the grant required for publishing a system port other than 80 and 443, or one of the cluster's own ports. A
/// published port takes the traffic of any host process on that port, such as sshd.
fn grant_for_port(port: u16) -> Option<RequiredGrant> {
    let is_system_port = (1..1_024).contains(&port) && ![80, 443].contains(&port);
    let requirement = || {
        RequiredGrant::new(
            format!("the published port {port}"),
            GrantKind::Port,
            &port.to_string(),
        )
    };
    (is_system_port || CLUSTER_PORTS.contains(&port)).then(requirement)
}

impl Permissions<'_> {
    /// Returns the grants required for a task of `service` with this template. Registry credentials are not among them,
    /// because a running task has no access to those.
    pub(super) fn grants_for_template(
        &self,
        service: &Service,
        template: &TaskTemplate,
    ) -> Vec<RequiredGrant> {
        let owner = self.owner(service.stack, &service.name);
        let mut required = host_access(template);
        required.extend(
            template
                .host_ports
                .iter()
                .filter_map(|port| grant_for_port(port.published_port)),
        );
        // Networks, secrets and configs.
        let references = used_by(template).filter(|key| *key != ObjectKey::Network(ingress_network()));
        for object in references.filter_map(|key| self.object(&key)) {
            match self.owner_of(&object) {
                other if other != owner => required.extend(grant_for(&object, &belonging_to(&other))),
                _ => required.extend(self.grant_for_shared_object(&object, Some(service.id))),
            }
        }
        // Volumes, and then DNS names.
        let volumes = template
            .container
            .mounts
            .iter()
            .filter_map(|mount| mount.volume());
        required.extend(volumes.filter_map(|name| self.grant_for_volume(service, &owner, name)));
        for attachment in &template.networks {
            let names = attachment.aliases.iter().chain(&template.container.hostname);
            required.extend(names.filter_map(|name| self.grant_for_dns_name(service, attachment, name)));
        }
        required
    }

    /// Returns the grants required for a subnet outside the address pools, and for driver options other than encryption
    /// and MTU.
    pub(super) fn grants_for_network(&self, spec: &NetworkSpec) -> Vec<RequiredGrant> {
        // Every node routes the subnet to the network, so it could capture the traffic to an outside host.
        let is_pooled = |subnet: Subnet| {
            let mut pools = self.state.cluster_spec().address_pools.iter();
            pools.any(|pool| pool.contains(subnet.first()) && pool.contains(subnet.last()))
        };
        let mut required = Vec::new();
        if !spec.subnet.is_empty() && !spec.subnet.parse().is_ok_and(is_pooled) {
            let description = format!("the subnet {} outside the address pools", spec.subnet);
            required.push(RequiredGrant::new(description, GrantKind::Subnet, &spec.subnet));
        }
        if spec
            .driver_options
            .keys()
            .any(|key| ![ENCRYPTED_OPTION, OPTION_MTU].contains(&key.as_str()))
        {
            required.push(RequiredGrant::new(
                "driver_opts",
                GrantKind::Option,
                "driver_opts",
            ));
        }
        required
    }

    /// Returns the grant required for using the cluster's credentials, if it has any for the registry of `image`.
    pub(super) fn grant_for_registry(&self, image: &str) -> Option<RequiredGrant> {
        let host = registry_of(image);
        self.object(&ObjectKey::Registry(host.to_owned()))?;
        Some(RequiredGrant::new(
            format!("the cluster's credentials for {host}"),
            GrantKind::Registry,
            host,
        ))
    }

    /// Returns the grant required for giving a new object a name that another stack would use.
    pub(super) fn grant_for_name(&self, object: &Object) -> Option<RequiredGrant> {
        let name = name_of(object)?;
        let name_owner = self.owner_of_name(name);
        let is_free = match object {
            // A stack named `shop_db` would own the volume `shop_db_data` of the stack `shop`.
            Object::Stack(_) => name_owner.is_none() || self.operator.rights.manages(name_owner.as_deref()),
            _ => name_owner == self.owner_of(object),
        };
        let description = || format!("a name that {}", belonging_to(&name_owner));
        (!is_free).then(|| RequiredGrant::new(description(), GrantKind::Name, name))
    }

    /// Returns the grant required for a secret or config that a service with host access, other than `user`, also uses.
    pub(super) fn grant_for_shared_object(
        &self,
        object: &Object,
        user: Option<ServiceId>,
    ) -> Option<RequiredGrant> {
        if !matches!(object, Object::Secret(_) | Object::Config(_)) {
            return None;
        }
        let (key, owner) = (object.key(), self.owner_of(object));
        let users = self.state.revisions_using(&key).filter_map(|revision| {
            let service = self.state.service(revision.service)?;
            (service.revision == revision.id && Some(service.id) != user)
                .then_some((service, &revision.template))
        });
        let mut protected = users.filter(|(service, template)| self.protects(service, template, &owner));
        let (service, _) = protected.next()?;
        grant_for(object, &shared_with(service))
    }

    /// Returns whether the template has host access that the operator lacks.
    pub(super) fn has_ungranted_host_access(&self, template: &TaskTemplate) -> bool {
        let mut required = host_access(template).into_iter();
        required.any(|requirement| !self.operator.rights.is_granted(&requirement.grant))
    }

    /// Returns whether the data of `owner` that this service uses needs a grant. An operator who can change
    /// the files of a service with host access, or read its secrets, may gain that access. A service of
    /// another stack, such as a backup agent, does not lock a stack out of its own data.
    fn protects(&self, service: &Service, template: &TaskTemplate, owner: &Owner) -> bool {
        (owner.is_none() || self.owner(service.stack, &service.name) == *owner)
            && self.has_ungranted_host_access(template)
    }

    /// Returns the grant required for mounting a volume that belongs to another owner or is shared with a service with
    /// host access. `written` is the volume's name in the template, with its placeholders.
    fn grant_for_volume(&self, service: &Service, owner: &Owner, written: &str) -> Option<RequiredGrant> {
        let requirement = |name: &str, why: &str| {
            Some(RequiredGrant::new(
                format!("volume {name} (it {why})"),
                GrantKind::Volume,
                name,
            ))
        };
        let Some(name) = name_pattern(written, &service.name) else {
            return requirement(written, "is named by a label");
        };
        let name_owner = self.owner_of_name(&name);
        if name_owner != *owner {
            return requirement(&name, &belonging_to(&name_owner));
        }
        // The name itself is allowed. Check the other services that may mount the same volume.
        let may_be_equal = |other: &str| matches_pattern(other, &name) || matches_pattern(&name, other);
        let others = self.state.services().filter(|other| other.id != service.id);
        others
            .filter(|other| other.removed_at.is_none())
            .find_map(|other| {
                let template = &self.state.revision(other.revision)?.template;
                let mut volumes = template
                    .container
                    .mounts
                    .iter()
                    .filter_map(|mount| mount.volume());
                if !volumes.any(|volume| {
                    name_pattern(volume, &other.name).is_some_and(|pattern| may_be_equal(&pattern))
                }) {
                    return None;
                }
                let other_owner = self.owner(other.stack, &other.name);
                // A stack may give a volume a name without a prefix, or one that also starts with a longer stack name.
                let has_claim =
                    |stack: &String| owner.is_none() || fold_name(&name).starts_with(&format!("{stack}_"));
                if other_owner != *owner && other_owner.as_ref().is_some_and(has_claim) {
                    return requirement(&name, &belonging_to(&other_owner));
                }
                if self.protects(other, template, owner) {
                    return requirement(&name, &shared_with(other));
                }
                None
            })
    }

    /// Returns the grant required for an alias or host name that could capture the lookups of another stack on a
    /// network that both use. `written` is the name in the template, with its placeholders.
    fn grant_for_dns_name(
        &self,
        service: &Service,
        attachment: &TaskNetwork,
        written: &str,
    ) -> Option<RequiredGrant> {
        let NetworkTarget::Cluster(network) = attachment.network else {
            return None;
        };
        let owner = self.owner(service.stack, &service.name);
        let network_owner = self.owner_of(&self.object(&ObjectKey::Network(network))?);
        let foreign_aliases = self.foreign_aliases(network, &owner);
        // No lookup can be captured on the ingress network, which has no DNS, or on one that only the owner
        // uses.
        if network == ingress_network() || (network_owner == owner && foreign_aliases.is_none()) {
            return None;
        }
        // Names that depend on a label are not published in DNS.
        let name = fold_name(&name_pattern(written, &service.name)?);
        // Compose gives every service its short name as an alias, so those may collide.
        let is_short_name = owner
            .as_ref()
            .is_some_and(|stack| format!("{stack}_{name}") == fold_name(&service.name));
        // The name is taken if it is another owner's service name, has another stack's prefix, or is another
        // owner's alias. A name with a dot could shadow an external domain.
        let namesake = self.state.service_named(&name);
        let is_taken = namesake.is_some_and(|other| self.owner(other.stack, &other.name) != owner)
            || self
                .owner_of_name(&name)
                .is_some_and(|other| Some(other) != owner)
            || (!is_short_name && foreign_aliases.is_some_and(|aliases| aliases.contains(&name)));
        let description = || format!("the DNS name {name} on a network that other stacks use");
        (is_taken || name.contains('.')).then(|| RequiredGrant::new(description(), GrantKind::Name, &name))
    }

    /// Returns the case-folded aliases of other owners' services on a network, or `None` if it has no such service.
    fn foreign_aliases(&self, network: NetworkId, owner: &Owner) -> Option<Vec<String>> {
        let key = ObjectKey::Network(network);
        let mut foreign = self
            .state
            .revisions_using(&key)
            .filter(|revision| {
                let service = self.state.service(revision.service);
                service.is_some_and(|service| {
                    service.revision == revision.id && self.owner(service.stack, &service.name) != *owner
                })
            })
            .peekable();
        foreign.peek()?;
        let attachments = foreign.flat_map(|revision| &revision.template.networks);
        let attachments =
            attachments.filter(|attachment| attachment.network == NetworkTarget::Cluster(network));
        Some(
            attachments
                .flat_map(|attachment| &attachment.aliases)
                .map(|alias| fold_name(alias))
                .collect(),
        )
    }
}

/// Returns the grant required for using a network, secret or config. `why` completes the phrase "it ..." in the
/// description.
fn grant_for(object: &Object, why: &str) -> Option<RequiredGrant> {
    let kind = match object {
        Object::Network(_) => GrantKind::Network,
        Object::Secret(_) => GrantKind::Secret,
        _ => GrantKind::Config,
    };
    Some(RequiredGrant::new(
        format!("{} (it {why})", describe(object)),
        kind,
        name_of(object)?,
    ))
}

fn belonging_to(owner: &Owner) -> String {
    match owner {
        Some(stack) => format!("belongs to stack {stack}"),
        None => "is outside the stack".to_owned(),
    }
}

fn shared_with(service: &Service) -> String {
    format!("is shared with {}, which has host access", service.name)
}

/// Expands the placeholders of a name, with `*` for the values that differ between tasks. Returns `None` if the
/// name depends on a label, which can have any value.
#[must_use]
pub fn name_pattern(name: &str, service: &str) -> Option<String> {
    let expand = |segment| match segment {
        Segment::Text(text) => Some(text.to_owned()),
        Segment::Value(".Service.Name") => Some(service.to_owned()),
        Segment::Value(".Task.Name") => Some(format!("{service}*")),
        Segment::Value(_) => Some("*".to_owned()),
        Segment::Label(_) => None,
    };
    parse_segments(name).ok()?.into_iter().map(expand).collect()
}
