//! Lists the grants that a service or another object needs: one for each use of the host, of another stack,
//! or of something that the whole cluster shares.
//!
//! A *grant* is a permission that an admin gives to an operator who is otherwise confined to certain stacks.
//! An object's *owner* is the stack that contains it or that its name starts with (`shop` for `shop_db`), or
//! `None` if there is no such stack. *Host access* is any option that reaches outside the container, such as
//! a bind mount.
//!
//! A function that returns `Option<RequiredGrant>` returns `None` if no grant is needed.

use std::collections::BTreeMap;

use shoal_proto::id::ServiceId;
use shoal_proto::net::overlay::{ENCRYPTED_PORT, OVERLAY_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::grant::{GrantKind, matches_pattern};
use shoal_proto::object::network::{ENCRYPTED_OPTION, NetworkSpec, OPTION_MTU, ingress_network};
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::container::MountKind;
use shoal_proto::spec::placeholder::{Segment, parse_segments};
use shoal_proto::spec::route::Route;

use super::backup::target_grant;
use super::facts::{ExistingVolume, volumes_of};
use super::owner::Owner;
use super::{Permissions, describe, name_of};
use crate::ops::required_grant::RequiredGrant;
use crate::ops::service::privilege::host_access;
use crate::scheduler::data::TaskData;
use crate::state::{Object, ObjectKey, fold_name, used_by};

/// The default ports of the Engine's API, the managers, the daemons' metrics, the agents' DNS and the overlay network.
const CLUSTER_PORTS: [u16; 10] = [
    2_375,
    2_376,
    4_600,
    4_601,
    4_602,
    4_753,
    PROBE_PORT,
    ENCRYPTED_PORT,
    WIREGUARD_PORT,
    OVERLAY_PORT,
];

impl Permissions<'_> {
    /// Returns the grants required for a service's ingress ports, labels, backups, routes and placement.
    pub(super) fn grants_for_settings(
        &self,
        service: &Service,
        settings: &ServiceSettings,
    ) -> Vec<RequiredGrant> {
        let ports = settings.ingress_ports.iter();
        ports
            .filter_map(|port| self.grant_for_port(port.published_port))
            .chain(self.grant_for_stack_label(&settings.labels))
            .chain(self.grants_for_placement(service, settings))
            .chain(settings.backups.iter().map(|backup| target_grant(&backup.target)))
            .chain(
                settings
                    .routes
                    .iter()
                    .flat_map(|route| self.grants_for_route(service, route)),
            )
            .collect()
    }

    /// Returns the grants required for the settings that can stop or move the tasks of another owner.
    fn grants_for_placement(&self, service: &Service, settings: &ServiceSettings) -> Vec<RequiredGrant> {
        // A rule reaches only the services of its stack, or those without one.
        let owner = self.owner_of_name(&service.name);
        let partners = settings.apart_from.iter().map(|rule| &rule.service);
        let foreign = partners.filter(|name| service.stack.is_none() && self.owner_of_name(name) != owner);
        let rules =
            foreign.map(|name| RequiredGrant::new(format!("apart_from {name}"), GrantKind::Name, name));
        let priority = (settings.priority > 0)
            .then(|| RequiredGrant::new("a priority above 0", GrantKind::Option, "priority"));
        rules.chain(priority).collect()
    }

    /// Returns the grants required for a route's hostnames, and for a password file of another owner.
    fn grants_for_route(&self, service: &Service, route: &Route) -> Vec<RequiredGrant> {
        let for_host = |host| RequiredGrant::new(format!("the hostname {host}"), GrantKind::Host, host);
        let mut required: Vec<_> = route.hosts().map(for_host).collect();
        if let Some(secret) = route
            .basic_auth
            .as_ref()
            .and_then(|name| self.state.secret_named(name))
        {
            let secret = Object::Secret(secret.clone());
            let owner = self.owner_of(&secret);
            if owner != self.owner(service.stack, &service.name) {
                required.extend(grant_for(&secret, &belonging_to(&owner)));
            }
        }
        required
    }

    /// Returns the grant required for publishing a system port other than 80 and 443, or one of the cluster's own
    /// ports. A published port takes the traffic of any host process on that port, such as sshd.
    fn grant_for_port(&self, port: u16) -> Option<RequiredGrant> {
        let name = port.to_string();
        let mut managers = self.state.nodes().filter_map(|node| node.plan.manager.as_ref());
        let is_reserved = ((1..1_024).contains(&port) && ![80, 443].contains(&port))
            || CLUSTER_PORTS.contains(&port)
            || self
                .facts
                .is_some_and(|facts| facts.manager_ports.contains(&port))
            || managers.any(|manager| manager.addr.rsplit(':').next() == Some(name.as_str()));
        is_reserved.then(|| RequiredGrant::new(format!("the published port {port}"), GrantKind::Port, &name))
    }

    /// Returns the grant required for the label that makes Docker's tools treat an object as part of another stack.
    pub(super) fn grant_for_stack_label(&self, labels: &BTreeMap<String, String>) -> Option<RequiredGrant> {
        let stack = labels.get(NAMESPACE_LABEL).filter(|stack| !stack.is_empty())?;
        let requirement = || {
            RequiredGrant::new(
                format!("the label {NAMESPACE_LABEL}={stack}"),
                GrantKind::Name,
                stack,
            )
        };
        (!self.operator.rights.manages(Some(stack))).then(requirement)
    }

    /// Returns the grants required for a task of `service` with this template. Registry credentials are not among them,
    /// because a running task has no access to those.
    pub(super) fn grants_for_template(
        &self,
        service: &Service,
        template: &TaskTemplate,
    ) -> Vec<RequiredGrant> {
        let owner = self.owner(service.stack, &service.name);
        let mut required = self.host_access_of(&service.name, template);
        required.extend(
            template
                .host_ports
                .iter()
                .filter_map(|port| self.grant_for_port(port.published_port)),
        );
        // Networks, secrets and configs.
        let references = used_by(template).filter(|key| *key != ObjectKey::Network(ingress_network()));
        for object in references.filter_map(|key| self.object(&key)) {
            match self.owner_of(&object) {
                other if other != owner => required.extend(grant_for(&object, &belonging_to(&other))),
                _ => required.extend(self.grant_for_shared_object(&object, Some(service.id))),
            }
        }
        for written in volumes_of(template) {
            required.extend(match name_pattern(written, &service.name) {
                Some(name) => self.grant_for_volume(Some(service.id), &owner, &name),
                None => Some(volume_grant(written, "is named by a label")),
            });
        }
        required.extend(self.grant_for_stack_label(&template.container.labels));
        for mount in &template.container.mounts {
            if let MountKind::Volume { labels, .. } = &mount.kind {
                required.extend(self.grant_for_stack_label(labels));
            }
        }
        required.extend(self.grants_for_dns_names(service, template));
        required
    }

    /// Returns the host access of a template, including that of the existing volumes that it mounts.
    fn host_access_of(&self, service: &str, template: &TaskTemplate) -> Vec<RequiredGrant> {
        let mut required = host_access(template);
        for written in volumes_of(template) {
            // A label can expand to any text.
            let by_prefix = || format!("{}*", written.split("{{").next().unwrap_or_default());
            let pattern = name_pattern(written, service).unwrap_or_else(by_prefix);
            required.extend(self.existing_host_access(&pattern));
        }
        required
    }

    /// Returns the host access of the existing volumes that match `pattern`.
    pub(super) fn existing_host_access(&self, pattern: &str) -> Vec<RequiredGrant> {
        let volumes = self.existing_volumes(pattern);
        volumes.filter_map(|volume| volume.host_access.clone()).collect()
    }

    fn existing_volumes(&self, pattern: &str) -> impl Iterator<Item = &ExistingVolume> {
        let volumes = self.facts.into_iter().flat_map(|facts| &facts.volumes);
        volumes.filter(move |volume| matches_pattern(pattern, &volume.name))
    }

    /// Returns the grants required for a subnet outside the address pools, for driver options other than encryption
    /// and MTU, and for another stack's label.
    pub(super) fn grants_for_network(&self, spec: &NetworkSpec) -> Vec<RequiredGrant> {
        // Every node routes the subnet to the network, so it could capture the traffic to an outside host.
        let is_pooled = |subnet: Subnet| {
            let mut pools = self.state.cluster_spec().address_pools.iter();
            pools.any(|pool| pool.contains(subnet.first()) && pool.contains(subnet.last()))
        };
        let mut required = Vec::from_iter(self.grant_for_stack_label(&spec.labels));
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
    pub(super) fn has_ungranted_host_access(&self, service: &str, template: &TaskTemplate) -> bool {
        let mut required = self.host_access_of(service, template).into_iter();
        required.any(|requirement| !self.operator.rights.is_granted(&requirement.grant))
    }

    /// Returns whether the data of `owner` that this service uses needs a grant. An operator who can change
    /// the files of a service with host access, or read its secrets, may gain that access. A service of
    /// another stack, such as a backup agent, does not lock a stack out of its own data.
    fn protects(&self, service: &Service, template: &TaskTemplate, owner: &Owner) -> bool {
        (owner.is_none() || self.owner(service.stack, &service.name) == *owner)
            && self.has_ungranted_host_access(&service.name, template)
    }

    /// Returns the grant required for a volume that belongs to another owner, or is shared with a service with host
    /// access other than `user`. `name` may be a pattern.
    pub(super) fn grant_for_volume(
        &self,
        user: Option<ServiceId>,
        owner: &Owner,
        name: &str,
    ) -> Option<RequiredGrant> {
        let name_owner = self.owner_of_volume(name);
        if name_owner != *owner {
            return Some(volume_grant(name, &belonging_to(&name_owner)));
        }
        // A volume outlives its stack, whose name may start with the owner's.
        let mut creators = self.existing_volumes(name).map(|volume| &volume.stack);
        if let Some(creator) =
            creators.find(|stack| stack.is_some() && !self.operator.rights.manages(stack.as_deref()))
        {
            return Some(volume_grant(name, &belonging_to(creator)));
        }
        // The name itself is allowed. Check the other services that may mount the same volume.
        let may_be_equal = |other: String| matches_pattern(&other, name) || matches_pattern(name, &other);
        let others = self.state.services().filter(|other| Some(other.id) != user);
        others
            .filter(|other| other.removed_at.is_none())
            .find_map(|other| {
                let template = &self.state.revision(other.revision)?.template;
                let anonymous = TaskData::of_service(self.state, other.id, template).anonymous_volumes();
                if !volumes_of(template)
                    .chain(anonymous.map(|volume| volume.name.as_str()))
                    .any(|volume| name_pattern(volume, &other.name).is_some_and(may_be_equal))
                {
                    return None;
                }
                let other_owner = self.owner(other.stack, &other.name);
                // A stack may give a volume a name without a prefix, or one that also starts with a longer stack name.
                let has_claim =
                    |stack: &String| owner.is_none() || fold_name(name).starts_with(&format!("{stack}_"));
                if other_owner != *owner && other_owner.as_ref().is_some_and(has_claim) {
                    return Some(volume_grant(name, &belonging_to(&other_owner)));
                }
                self.protects(other, template, owner)
                    .then(|| volume_grant(name, &shared_with(other)))
            })
    }
}

/// Returns the grant for a volume. `why` completes the phrase "it ..." in the description.
fn volume_grant(name: &str, why: &str) -> RequiredGrant {
    RequiredGrant::new(format!("volume {name} (it {why})"), GrantKind::Volume, name)
}

/// Returns the grant required for using a network, secret or config. `why` completes the phrase "it ..." in the
/// description.
fn grant_for(object: &Object, why: &str) -> Option<RequiredGrant> {
    let kind = match object {
        Object::Network(_) => GrantKind::Network,
        Object::Secret(_) => GrantKind::Secret,
        Object::Config(_) => GrantKind::Config,
        // A template cannot refer to these by key.
        Object::Cluster(_)
        | Object::Node(_)
        | Object::Service(_)
        | Object::Revision(_)
        | Object::Slot(_)
        | Object::Task(_)
        | Object::Volume(_)
        | Object::Stack(_)
        | Object::Registry(_)
        | Object::Operator(_)
        | Object::Ingress(_)
        | Object::Certificate(_)
        | Object::BackupTarget(_)
        | Object::BackupSeries(_)
        | Object::Notifier(_)
        | Object::Outbox(_) => return None,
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
