//! Image checks before a deploy: resolves tags to digests, and verifies that images exist.
//!
//! For each lookup, a node's Engine sends a HEAD for the tag and a GET for the manifest. Docker Hub counts the GET
//! against its pull limit, and the Engine has no call that sends only the HEAD.

use std::collections::BTreeMap;

use clap::ValueEnum;
use shoal_client::api::{ClusterClient, ImageLookup, RegistryCredential};
use shoal_proto::object::registry::{is_denial, registry_of};
use shoal_proto::object::service::{Platform, ServiceSpec, TaskTemplate};
use shoal_proto::spec::constraint;
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::to_familiar;

use super::warn;

/// Substrings of registry errors that mean that the image or tag does not exist.
pub(super) const NOT_FOUND_ERRORS: [&str; 3] = ["manifest unknown", "name unknown", ": not found"];

/// When an image tag is resolved to a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ResolvePolicy {
    /// On every deploy
    Always,
    /// When the image in the file differs from the running one
    Changed,
    /// Do not query the registry
    #[value(alias = "missing")]
    Never,
}

/// An image's digest, if known, and the platforms it was built for.
pub(super) struct ResolvedImage {
    pub(super) digest: Option<String>,
    pub(super) platforms: Vec<Platform>,
}

/// An image reference in the form that its usual spellings share, such as `nginx` and `docker.io/library/nginx:latest`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LookupKey {
    registry: String,
    reference: String,
}

impl LookupKey {
    pub(super) fn of(image: &str) -> Self {
        Self {
            registry: registry_of(image).to_owned(),
            reference: to_familiar(image),
        }
    }
}

/// Resolves image tags to digests, with one registry lookup per image.
pub(super) struct ImageResolver<'a> {
    cluster: &'a mut ClusterClient,
    /// Credentials by registry host.
    credentials: &'a BTreeMap<String, RegistryCredential>,
    cache: BTreeMap<LookupKey, ImageLookup>,
}

impl<'a> ImageResolver<'a> {
    pub(super) const fn new(
        cluster: &'a mut ClusterClient,
        credentials: &'a BTreeMap<String, RegistryCredential>,
    ) -> Self {
        Self {
            cluster,
            credentials,
            cache: BTreeMap::new(),
        }
    }

    /// Pins each service's image to a digest, as the resolve and pull policies require. `running` holds the
    /// current specs by name, and `flag` is `--resolve-image`. Only a deploy spends a lookup on the warning that the
    /// cluster's setting keeps an outdated digest.
    pub(super) async fn pin_all(
        &mut self,
        services: impl Iterator<Item = &mut ServiceSpec>,
        running: &BTreeMap<String, ServiceSpec>,
        flag: Option<ResolvePolicy>,
        is_deploy: bool,
    ) -> anyhow::Result<()> {
        let cluster_always_resolves =
            flag.is_none() && !running.is_empty() && self.cluster.spec().await?.always_resolve_images;
        // An image reference with `@` already has a digest.
        for service in services.filter(|service| !service.template.container.image.contains('@')) {
            let container = &service.template.container;
            let current = running.get(&service.name).map(|spec| &spec.template);
            let current = current.filter(|template| template.container.image == container.image);
            // In order of precedence: `--resolve-image never`, `pull_policy: always`, any other value of the
            // flag, and the cluster's setting.
            let policy = match (flag, container.pull) {
                (Some(ResolvePolicy::Never), _) => ResolvePolicy::Never,
                (_, PullPolicy::Always) => ResolvePolicy::Always,
                (None, PullPolicy::Missing) if cluster_always_resolves => ResolvePolicy::Always,
                (flag, _) => flag.unwrap_or(ResolvePolicy::Changed),
            };
            let warn_if_outdated = is_deploy && flag.is_none() && container.pull == PullPolicy::Missing;
            match (policy, current) {
                (ResolvePolicy::Never, None) => {}
                (ResolvePolicy::Never, Some(current)) => {
                    set_resolved_image(service, resolved_image_of(current))
                }
                (ResolvePolicy::Changed, Some(current)) => {
                    self.keep_digest(service, current, warn_if_outdated).await?
                }
                (ResolvePolicy::Always | ResolvePolicy::Changed, _) => self.pin(service, current).await?,
            }
        }
        Ok(())
    }

    /// Pins a service to its tag's current digest. `current` is the running task template, if it has the same
    /// image. If the lookup fails, keeps the digest of `current`, or else leaves the image unpinned, and
    /// warns once for each image. Fails if a new image is neither in its registry nor on a suitable node.
    pub(super) async fn pin(
        &mut self,
        service: &mut ServiceSpec,
        current: Option<&TaskTemplate>,
    ) -> anyhow::Result<()> {
        if service.template.container.is_uploaded() {
            return Ok(());
        }
        let image = service.template.container.image.clone();
        let is_first_lookup = !self.cache.contains_key(&LookupKey::of(&image));
        let ImageLookup {
            digest,
            platforms,
            failure,
        } = self.look_up(&image).await?;
        let mut resolved = ResolvedImage { digest, platforms };
        if resolved.digest.is_none() {
            let warning =
                if let Some(current) = current.filter(|current| current.container.image_digest.is_some()) {
                    resolved = resolved_image_of(current);
                    format!("cannot resolve {image} in the registry; keeping the current digest: {failure}")
                } else {
                    if current.is_none() && NOT_FOUND_ERRORS.iter().any(|pattern| failure.contains(pattern)) {
                        self.require_on_a_node(service, &failure).await?;
                    }
                    format!(
                        "cannot resolve {image} to a digest, so nodes may run different versions of it: \
                 {failure}"
                    )
                };
            if is_first_lookup {
                warn(&[warning]);
            }
        }
        set_resolved_image(service, resolved);
        Ok(())
    }

    /// Keeps the digest of `current`, and looks up its platforms if the file no longer sets them. With
    /// `warn_if_outdated`, warns if the tag now points to another digest.
    async fn keep_digest(
        &mut self,
        service: &mut ServiceSpec,
        current: &TaskTemplate,
        warn_if_outdated: bool,
    ) -> anyhow::Result<()> {
        let image = &current.container.image;
        let ResolvedImage {
            digest,
            mut platforms,
        } = resolved_image_of(current);
        if let Some(digest) = &digest {
            if warn_if_outdated
                && let Some(newest) = self.look_up(image).await?.digest
                && newest != *digest
            {
                warn(&[format!(
                    "{image} has a new digest, and {} keeps the old one: deploy with --resolve-image always, or make that the \
                     default with `shoal cluster update --resolve-images always`",
                    service.name
                )]);
            }
            // Other empty platforms stay empty: the Engine returns none for a single OCI manifest.
            if current.placement.platforms_explicit && !service.template.placement.platforms_explicit {
                let lookup = self.look_up(&format!("{image}@{digest}")).await?;
                let failure = &lookup.failure;
                if !failure.is_empty() {
                    warn(&[format!(
                        "cannot determine the platforms of {image}, so it may be scheduled on any node: \
                 {failure}"
                    )]);
                }
                platforms = lookup.platforms;
            }
        }
        set_resolved_image(service, ResolvedImage { digest, platforms });
        Ok(())
    }

    /// Queries the registry, unless the result is cached.
    async fn look_up(&mut self, image: &str) -> anyhow::Result<ImageLookup> {
        let key = LookupKey::of(image);
        if let Some(lookup) = self.cache.get(&key) {
            return Ok(lookup.clone());
        }
        let lookup = self.cluster.resolve_image(image, self.credential(image)).await?;
        self.cache.insert(key, lookup.clone());
        Ok(lookup)
    }

    /// Returns the credentials to store in the cluster. One that its registry has refused would replace one that works.
    pub(super) fn accepted_credentials(&self) -> Vec<RegistryCredential> {
        let mut accepted = Vec::new();
        for (host, credential) in self.credentials {
            let mut lookups = self
                .cache
                .iter()
                .filter(|(key, _)| key.registry == *host)
                .peekable();
            if lookups.peek().is_some() && lookups.all(|(_, lookup)| is_denial(&lookup.failure)) {
                warn(&[format!(
                    "{host} refused this workstation's credential, so the cluster does not store it: run `docker login {host}`"
                )]);
            } else {
                accepted.push(credential.clone());
            }
        }
        accepted
    }

    fn credential(&self, image: &str) -> Option<RegistryCredential> {
        self.credentials.get(registry_of(image)).cloned()
    }

    /// Rejects an image that is missing from its registry, unless a node that meets the service's constraints
    /// may have it.
    async fn require_on_a_node(&mut self, service: &ServiceSpec, failure: &str) -> anyhow::Result<()> {
        let image = &service.template.container.image;
        let possible_nodes = self.cluster.possible_image_nodes(image).await?;
        let constraints = constraint::parse_all(&service.template.placement.constraints)?;
        let nodes = self.cluster.nodes(Vec::new()).await?;
        let mut holders = nodes
            .iter()
            .map(|row| &row.node)
            .filter(|node| possible_nodes.contains(&node.id.to_string()));
        if holders.any(|node| constraints.iter().all(|constraint| constraint.matches(node))) {
            return Ok(());
        }
        let name = &service.name;
        anyhow::bail!(
            "image {image} not found in the registry ({failure}) or on any node that can run {name}: \
                 push it, or correct the tag; no changes made"
        )
    }
}

/// Stores the digest in the service's spec, and the platforms unless the Compose file sets its own.
pub(super) fn set_resolved_image(service: &mut ServiceSpec, resolved: ResolvedImage) {
    let ResolvedImage { digest, platforms } = resolved;
    service.template.container.image_digest = digest;
    let placement = &mut service.template.placement;
    if !placement.platforms_explicit && !platforms.is_empty() {
        placement.platforms = platforms;
    }
}

/// Returns the digest and platforms that a template's image was resolved to. Platforms set in the Compose
/// file are omitted, because they do not describe the image.
pub(super) fn resolved_image_of(template: &TaskTemplate) -> ResolvedImage {
    let placement = &template.placement;
    let platforms = if placement.platforms_explicit {
        Vec::new()
    } else {
        placement.platforms.clone()
    };
    ResolvedImage {
        digest: template.container.image_digest.clone(),
        platforms,
    }
}
