//! Makes sure that a service starts from the image that it runs now.
//!
//! A digest guarantees that. A tag does not: each node can have its own build under that name.

use std::collections::BTreeSet;

use shoal_client::api::ImageLookup;
use shoal_proto::object::registry::{is_denial, registry_of};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::without_tag;

use super::ServicePlanner;
use crate::group::{OriginContainer, WorkloadKind};
use crate::hosts::only_on;
use crate::list;
use crate::observe::HostImage;

impl ServicePlanner<'_> {
    /// Returns the service confined to the nodes that must pull its image, if there are any.
    pub(super) fn choose_image(&mut self) -> Option<ServiceSpec> {
        if self.service.settings.mode.scale() == Some(0) {
            return None;
        }
        let reference = self.reference();
        if !self.has_agents {
            if !reference.contains('@') && self.can_change_hosts() {
                self.findings
                    .uncompared
                    .insert(self.name.clone(), self.replicas.hosts.clone());
            }
            return None;
        }
        let Some(lookup) = self.observed.lookups.get(&reference) else {
            self.findings.block(format!(
                "{}: {reference} was not looked up: run the command again",
                self.name
            ));
            return None;
        };
        // With the containerd store, a locally built image has a digest that no registry knows.
        if self.kind == WorkloadKind::Project && lookup.digest.is_none() {
            self.service.template.container.image_digest = None;
        }
        let reference = self.reference();
        let silent = list(
            self.start_hosts()
                .iter()
                .filter(|host| self.observed.image(&reference, host).is_none()),
        );
        let is_pullable = reference.contains('@') && lookup.digest.is_some();
        if !silent.is_empty() && !is_pullable {
            self.findings.block(format!(
                "{}: no agent has reported which image {reference} is on {silent}: see `shoal node ls`, and run the command again", self.name
            ));
            return None;
        }
        if !reference.contains('@') {
            self.note_unverified_tag(&reference);
            self.compare_builds(&reference, lookup);
        }
        let template = &mut self.service.template;
        if template.container.image_digest.is_some() && template.placement.platforms.is_empty() {
            template.placement.platforms.clone_from(&lookup.platforms);
        }
        self.plan_pull(lookup)
    }

    fn reference(&self) -> String {
        self.service.template.container.image_reference()
    }

    /// Returns the hosts on which a task can start.
    fn start_hosts(&self) -> BTreeSet<String> {
        let mut hosts = self.eligible_hosts();
        hosts.retain(|host| {
            self.data_hosts
                .get(&self.name)
                .is_none_or(|kept| kept.contains(host))
        });
        hosts
    }

    fn can_change_hosts(&self) -> bool {
        let current = &self.replicas.hosts;
        !current.is_empty() && self.start_hosts().iter().any(|host| !current.contains(host))
    }

    /// Returns whether a running container has the image that `reference` names on its host, if that is known.
    fn runs(&self, container: &OriginContainer, reference: &str) -> Option<bool> {
        match self.observed.image(reference, &container.host)? {
            HostImage::Absent => Some(false),
            HostImage::Undescribed => None,
            HostImage::Described(content) => Some(content.container_ids.contains(&container.id)),
        }
    }

    /// Notes the hosts on which the tag may have moved unnoticed. Some Engines do not describe images.
    fn note_unverified_tag(&mut self, tag: &str) {
        let unverified = self.replicas.containers.iter().filter(|container| {
            container.is_running
                && container.has_planned_image
                && matches!(
                    self.observed.image(tag, &container.host),
                    Some(HostImage::Undescribed)
                )
        });
        let hosts = list(
            unverified
                .map(|container| &container.host)
                .collect::<BTreeSet<_>>(),
        );
        if !hosts.is_empty() {
            self.findings.differs(format!(
                "{}: Shoal cannot check that {tag} on {hosts} is still the running image; upgrade Shoal, or compare them with `docker inspect`", self.name
            ));
        }
    }

    /// Keeps a service with a bare tag from starting on another image: by the registry's digest, or else by a constraint.
    fn compare_builds(&mut self, tag: &str, lookup: &ImageLookup) {
        let (name, replicas) = (self.name.clone(), self.replicas);
        let containers = || {
            replicas
                .containers
                .iter()
                .filter(|container| container.has_planned_image)
        };
        let running: Vec<_> = containers().filter(|container| container.is_running).collect();
        let outdated = running
            .iter()
            .filter(|container| self.runs(container, tag) == Some(false));
        let outdated: BTreeSet<_> = outdated.map(|container| &container.host).collect();
        let fingerprint = |host: &String| match self.observed.image(tag, host) {
            Some(HostImage::Described(content)) => Some(content.fingerprint.clone()),
            _ => None,
        };
        let is_same = |host: &String| {
            fingerprint(host).is_some()
                && containers().all(|container| fingerprint(&container.host) == fingerprint(host))
        };
        let mut others = self.start_hosts();
        others.retain(|host| !replicas.hosts.contains(host) && !is_same(host));
        if containers().next().is_none()
            || (outdated.is_empty() && (others.is_empty() || !self.can_change_hosts()))
        {
            return;
        }
        let published = lookup.digest.as_ref().filter(|digest| {
            let reference = format!("{}@{digest}", without_tag(tag));
            !running.is_empty()
                && running
                    .iter()
                    .all(|container| self.runs(container, &reference) == Some(true))
        });
        if published.is_some() {
            self.service.template.container.image_digest = published.cloned();
        } else if outdated.is_empty() {
            let cause = format!("runs a build of {tag} that was not found on {}", list(others));
            self.confine(&replicas.hosts, &cause, "deploy the image from a registry");
        } else {
            let update = match self.kind {
                WorkloadKind::Project => "docker compose up -d".to_owned(),
                _ => format!("docker service update --force {name}"),
            };
            self.findings.block(format!(
                "{name} runs an image that is no longer {tag} on {}: restore the tag with `docker tag`, or try the new image with `{update}`",
                list(outdated)
            ));
        }
    }

    fn plan_pull(&mut self, lookup: &ImageLookup) -> Option<ServiceSpec> {
        let (name, image, reference) = (
            &self.name,
            &self.service.template.container.image,
            self.reference(),
        );
        let mut lacking = self.start_hosts();
        lacking.retain(|host| {
            matches!(
                self.observed.image(&reference, host),
                None | Some(HostImage::Absent)
            )
        });
        let failure = &lookup.failure;
        let login = format!(
            "run `shoal registry login {}` or pass --with-registry-auth",
            registry_of(image)
        );
        if lookup.digest.is_none()
            && reference.contains('@')
            && is_denial(failure)
            && !failure.contains("not found")
        {
            self.findings.block(format!(
                "{name}: Shoal has no login for {image} ({failure}): {login}"
            ));
        } else if lookup.digest.is_none() && !lacking.is_empty() {
            self.findings.block(format!(
                "{name}: {image} is not on {}, and cannot be pulled ({failure}): {login}; for a local image, copy it there or add a constraint",
                list(&lacking)
            ));
        } else if !lacking.is_empty() {
            let mut pull = self.service.clone();
            pull.template.placement.constraints = vec![only_on(&lacking)];
            return Some(pull);
        }
        None
    }
}
