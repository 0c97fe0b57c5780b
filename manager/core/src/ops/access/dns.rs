//! Lists the grants for a service's DNS names on networks that it shares with other stacks.
//!
//! A service *claims* its aliases and its hostname on each of its networks. The first claim of a name wins: a
//! conflicting later one needs a grant. A claim that the service already holds is not compared with the others again,
//! so no deploy can take away another operator's right to change its own service.

use shoal_proto::id::NetworkId;
use shoal_proto::object::grant::GrantKind;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::service::{NetworkTarget, Service, TaskTemplate};
use shoal_proto::time::Timestamp;

use super::Permissions;
use super::grants::name_pattern;
use super::owner::Owner;
use crate::ops::required_grant::RequiredGrant;
use crate::state::{ObjectKey, fold_name};

/// A name under which a service resolves on one network.
struct DnsClaim {
    /// The case-folded name, with `*` for the parts that differ between tasks.
    name: String,
    /// Whether this is the service's name without its stack's prefix, which Compose gives to every service.
    is_default: bool,
}

impl DnsClaim {
    /// Returns whether two owners may not both have these claims. Default names, such as `web`, may collide.
    fn conflicts_with(&self, other: &Self) -> bool {
        let names = [&self.name, &other.name];
        // A name that starts with a placeholder, such as the node's hostname, is not its stack's choice.
        if (self.is_default && other.is_default) || names.iter().any(|name| name.starts_with('*')) {
            return false;
        }
        if names.iter().any(|name| name.contains('*')) {
            return without_numbers(&self.name) == without_numbers(&other.name);
        }
        self.name == other.name
    }
}

/// Replaces each number with `*`, so that `db-1` equals the pattern of `db-{{.Task.Slot}}`.
fn without_numbers(name: &str) -> Vec<char> {
    let masked = name.chars().map(|c| if c.is_ascii_digit() { '*' } else { c });
    let mut masked: Vec<char> = masked.collect();
    masked.dedup_by(|a, b| (*a, *b) == ('*', '*'));
    masked
}

impl Permissions<'_> {
    /// Returns the grants required for the names that could capture another stack's lookups.
    pub(super) fn grants_for_dns_names(
        &self,
        service: &Service,
        template: &TaskTemplate,
    ) -> Vec<RequiredGrant> {
        // The ingress network has no DNS.
        let networks = template
            .networks
            .iter()
            .filter_map(|attachment| match attachment.network {
                NetworkTarget::Cluster(network) if network != ingress_network() => Some(network),
                _ => None,
            });
        let names = networks.flat_map(|network| self.contested_names(service, template, network));
        let requirement = |name: String| {
            let description = format!("the DNS name {name} on a network that other stacks use");
            RequiredGrant::new(description, GrantKind::Name, &name)
        };
        names.map(requirement).collect()
    }

    fn contested_names(&self, service: &Service, template: &TaskTemplate, network: NetworkId) -> Vec<String> {
        let (key, owner) = (
            ObjectKey::Network(network),
            self.owner(service.stack, &service.name),
        );
        // Both lists include the revisions that a rollback would restore.
        let (mut held, mut foreign) = (Vec::new(), Vec::new());
        let revisions = self.state.revisions_using(&key);
        for revision in revisions.filter(|revision| self.state.revision_in_use(revision.id).is_some()) {
            let Some(user) = self.state.service(revision.service) else {
                continue;
            };
            if user.id == service.id {
                held.push(self.claims(user, &revision.template, network));
            } else if self.owner(user.stack, &user.name) != owner {
                foreign.push(self.claims(user, &revision.template, network));
            }
        }
        let is_own_network = self
            .object(&key)
            .is_none_or(|network| self.owner_of(&network) == owner);
        if is_own_network && foreign.is_empty() {
            return Vec::new();
        }
        let is_claimed = |claim: &DnsClaim| foreign.iter().flatten().any(|other| claim.conflicts_with(other));
        let is_contested = |claim: &DnsClaim| {
            // A name with a dot could shadow an external domain.
            let (has_dot, foreign_since) =
                (claim.name.contains('.'), self.foreign_since(&claim.name, &owner));
            if held.iter().flatten().any(|held| held.name == claim.name) {
                // Only a name that has needed a grant for all of the service's life still needs one.
                return !is_own_network
                    && (has_dot || foreign_since.is_some_and(|at| at < service.id.created_at()));
            }
            has_dot || foreign_since.is_some() || is_claimed(claim)
        };
        let mut contested = self.claims(service, template, network);
        contested.retain(is_contested);
        // The service's own name resolves too. A stack's prefix already reserves it.
        let own_name = DnsClaim {
            name: fold_name(&service.name),
            is_default: true,
        };
        if held.is_empty() && self.owner_of_name(&service.name).is_none() && is_claimed(&own_name) {
            contested.push(own_name);
        }
        contested.into_iter().map(|claim| claim.name).collect()
    }

    /// Returns the template's aliases and hostname on `network`. Names that depend on a label are not published in DNS.
    fn claims(&self, service: &Service, template: &TaskTemplate, network: NetworkId) -> Vec<DnsClaim> {
        let prefix = self
            .owner(service.stack, &service.name)
            .map(|stack| format!("{stack}_"));
        let full_name = fold_name(&service.name);
        let default_name = prefix.and_then(|prefix| full_name.strip_prefix(&prefix));
        let attachments = template.networks.iter();
        let written = attachments
            .filter(|attachment| attachment.network == NetworkTarget::Cluster(network))
            .flat_map(|attachment| &attachment.aliases)
            .chain(&template.container.hostname);
        written
            .filter_map(|name| name_pattern(name, &service.name))
            .map(|name| fold_name(&name))
            .map(|name| DnsClaim {
                is_default: default_name == Some(name.as_str()),
                name,
            })
            .collect()
    }

    /// Returns since when `name` has been the name of another owner's service, or has had another stack's prefix.
    fn foreign_since(&self, name: &str, owner: &Owner) -> Option<Timestamp> {
        let namesake = self.state.service_named(name);
        let namesake = namesake.filter(|other| self.owner(other.stack, &other.name) != *owner);
        let stack = self
            .owner_of_name(name)
            .filter(|stack| Some(stack) != owner.as_ref());
        // A stack that does not exist yet is one that the operator's patterns reserve.
        let stack_since = stack.map(|stack| {
            let existing = self.state.stack_named(&stack);
            existing.map_or(Timestamp::from_ms(u64::MAX), |stack| stack.id.created_at())
        });
        namesake.map(|other| other.id.created_at()).or(stack_since)
    }
}
