//! Builds the images of services with `build:`, pushes them or tags them for an upload, and points every service that
//! names such an image at the result. Does not contact a manager.
//!
//! An upload goes directly to the nodes, without a registry, and holds one platform. An image for several is therefore
//! built once for each, and one tag stands for all of them:
//!
//! ```text
//! web:latest-1111…   the amd64 build  ─┬─  web:latest-3333…   in the service's spec; on a node, the build for that node
//! web:latest-2222…   the arm64 build  ─┘
//! ```

mod docker;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use shoal_client::exit::usage_error;
use shoal_compose::build::{self, BuildPlatform, ImageBuild};
use shoal_proto::digest::Digest;
use shoal_proto::object::service::{Platform, ServiceSpec};
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::{IMAGE_SOURCE_LABEL, UPLOAD_ID_CHARS, to_familiar};

use self::docker::BuildRun;
pub(super) use self::docker::DockerCli;
use super::keep::{copy_image, has_same_content, keeps_image};

/// Container label with the ID of a locally built image that has no digest. A rebuild changes the label and
/// so replaces the tasks.
pub(super) const BUILT_LABEL: &str = "io.shoal.built";

/// Container label with the image IDs of an upload for several platforms, separated by commas. The tag of such an upload
/// also depends on its name, so the tag alone does not identify the content.
pub(super) const UPLOAD_IDS_LABEL: &str = "io.shoal.upload-ids";

/// Maximum length of an image tag.
const TAG_CHARS_MAX: usize = 128;

/// Whether images are built, and how they reach the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BuildMode {
    /// Builds nothing, for a plan. A service that was never built gets the name of its image.
    Skip,
    /// Builds nothing, so every image must be in the cluster or in a registry.
    Keep,
    /// Builds the images. Those that the file names stay on this machine, and the others are uploaded.
    Local,
    /// Builds the images and pushes them to their registries.
    Push,
    /// Builds the images and gives them a content-specific tag, for upload directly to the nodes.
    Ship,
}

impl BuildMode {
    /// Returns whether this mode runs `docker build`.
    pub(super) const fn builds(self) -> bool {
        !matches!(self, Self::Skip | Self::Keep)
    }

    /// Returns whether this mode uploads the result of `build` to the nodes.
    pub(super) fn uploads(self, build: &ImageBuild) -> bool {
        self == Self::Ship || (self == Self::Local && build.is_unnamed)
    }
}

/// The result of one `build:` section.
#[derive(Debug, Clone)]
pub(super) struct BuiltImage {
    /// The name that services refer to.
    pub image: String,
    place: ImagePlace,
    platforms: Vec<Platform>,
}

/// Where the nodes get a built image.
#[derive(Debug, Clone)]
enum ImagePlace {
    /// Only the local Engine has the image with this ID.
    Engine(String),
    /// The registry has the image with this digest.
    Registry(String),
    /// The deploy uploads it.
    Upload {
        /// The local tags of its platforms, with the local Engine's first.
        tags: Vec<(Platform, String)>,
        /// The image IDs of its platforms, in the file's order.
        ids: Vec<String>,
    },
}

impl BuiltImage {
    /// Returns whether the deploy must upload the image.
    pub(super) const fn needs_upload(&self) -> bool {
        matches!(self.place, ImagePlace::Upload { .. })
    }

    /// Runs `action` while the image's local tag names the build for a node's platform. The tag then returns to the
    /// local Engine's platform, because that Engine may be a node too.
    pub(super) async fn with_platform(
        &self,
        docker: &DockerCli,
        (os, arch): (&str, &str),
        action: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let ImagePlace::Upload { tags, .. } = &self.place else {
            return action.await;
        };
        let index = tags.iter().position(|(platform, _)| platform.runs_on(os, arch));
        match index.with_context(|| format!("{} was not built for {os}/{arch}", self.image))? {
            0 => action.await,
            index => {
                docker.tag(&tags[index].1, &self.image).await?;
                let result = action.await;
                docker.tag(&tags[0].1, &self.image).await?;
                result
            }
        }
    }

    fn apply_to(&self, service: &mut ServiceSpec) {
        let container = &mut service.template.container;
        if to_familiar(&container.image) != to_familiar(&self.image) {
            container.image.clone_from(&self.image);
        }
        container.image_digest = None;
        match &self.place {
            ImagePlace::Registry(digest) => container.image_digest = Some(digest.clone()),
            ImagePlace::Upload { ids, .. } => {
                // The image is in no registry, so the nodes must not try to pull it.
                container.pull = PullPolicy::Never;
                if ids.len() > 1 {
                    container
                        .labels
                        .insert(UPLOAD_IDS_LABEL.to_owned(), ids.join(","));
                }
            }
            ImagePlace::Engine(id) => {
                anstream::eprintln!(
                    "warning: {}: {} was built locally and not pushed, so only a node that uses this \
                     machine's Engine can run it; add --push or --ship",
                    service.name,
                    self.image
                );
                container.labels.insert(BUILT_LABEL.to_owned(), id.clone());
            }
        }
        if service.template.placement.platforms.is_empty() {
            service.template.placement.platforms.clone_from(&self.platforms);
        }
    }
}

/// Builds the images that `services` run, and updates their specs to reference the results. Returns the results by
/// service name.
///
/// Fails if a build or push fails. The cluster is then unchanged.
pub(super) async fn build_all(
    docker: &DockerCli,
    builds: &BTreeMap<String, ImageBuild>,
    services: &mut [ServiceSpec],
    mode: BuildMode,
) -> anyhow::Result<BTreeMap<String, BuiltImage>> {
    // As under Compose, a Dockerfile may start from the image of a service in `depends_on`.
    let ranks = Vec::from_iter(
        services
            .iter()
            .map(|service| count_dependencies(services, service)),
    );
    let mut ranked = Vec::from_iter(ranks.into_iter().zip(services));
    ranked.sort_by_key(|(rank, _)| *rank);
    let users = ranked.into_iter().filter_map(|(_, service)| {
        let (name, build) = build::build_for(builds, &service.name)?;
        Some((service, name, build))
    });
    let users = Vec::from_iter(users);
    if !mode.builds() || users.is_empty() {
        return Ok(BTreeMap::new());
    }
    if mode == BuildMode::Push {
        validate_push_targets(users.iter().map(|(_, name, build)| (*name, *build)))?;
    }
    let mut builder = ImageBuilder {
        docker,
        builds,
        has_buildx: docker.has_buildx().await?,
        loaded: BTreeMap::new(),
    };
    let (mut by_build, mut by_service) = (BTreeMap::new(), BTreeMap::new());
    for (service, name, _) in users {
        let name = build::shared_build(builds, name);
        let built: &BuiltImage = match by_build.entry(name) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(builder.produce(name, mode).await?),
        };
        built.apply_to(service);
        by_service.insert(service.name.clone(), built.clone());
    }
    Ok(by_service)
}

/// Returns the number of services that `service` depends on, also indirectly. It exceeds that of each dependency.
fn count_dependencies(services: &[ServiceSpec], service: &ServiceSpec) -> usize {
    let (mut found, mut unvisited) = (BTreeSet::new(), vec![service]);
    while let Some(next) = unvisited.pop() {
        for dependency in &next.settings.depends_on {
            if found.insert(&dependency.service) {
                unvisited.extend(services.iter().find(|other| other.name == dependency.service));
            }
        }
    }
    found.len()
}

/// Gives a built image the name under which its service already runs that content, so that no task is replaced. A
/// service that is new to an upload gets the name that another service of its build runs, which saves a second upload.
///
/// An upload also gets that name in the local Engine, because a node may still need it.
pub(super) async fn keep_running_names(
    docker: &DockerCli,
    built: &mut BTreeMap<String, BuiltImage>,
    services: &mut [ServiceSpec],
    running: &BTreeMap<String, ServiceSpec>,
) -> anyhow::Result<()> {
    let fresh = built.clone();
    for service in services {
        let Some(result) = built.get_mut(&service.name) else {
            continue;
        };
        let offered = &service.template.container;
        let own = running
            .get(&service.name)
            .filter(|current| keeps_image(current, service, offered));
        let is_shared = |other: &&ServiceSpec| {
            let container = &other.template.container;
            result.needs_upload()
                && has_same_content(container, offered)
                && fresh.get(&other.name).is_some_and(|its| its.image == result.image)
                // The caller may lack the right to send another stack's image.
                && !container.labels.contains_key(IMAGE_SOURCE_LABEL)
        };
        let Some(current) = own.or_else(|| running.values().find(is_shared)) else {
            continue;
        };
        copy_image(&current.template, &mut service.template);
        let name = &current.template.container.image;
        if result.needs_upload() && result.image != *name {
            docker.tag(&result.image, name).await?;
            result.image.clone_from(name);
        }
    }
    Ok(())
}

/// Runs the builds of one deploy. A build is identified by the name of the service that declares it.
struct ImageBuilder<'a> {
    docker: &'a DockerCli,
    builds: &'a BTreeMap<String, ImageBuild>,
    has_buildx: bool,
    /// The build and the platforms that each image name stands for in the local Engine.
    loaded: BTreeMap<&'a str, (&'a str, &'a [BuildPlatform])>,
}

impl<'a> ImageBuilder<'a> {
    async fn produce(&mut self, name: &'a str, mode: BuildMode) -> anyhow::Result<BuiltImage> {
        let run = self.run(name, &[]);
        if mode.uploads(run.build) {
            return self.produce_upload(name).await;
        }
        let image = run.image;
        let mut platforms = Vec::from_iter(run.platforms.iter().map(|built| built.platform.clone()));
        self.load_bases(name, run.platforms).await?;
        let place = if mode == BuildMode::Push && self.has_buildx && platforms.len() > 1 {
            let pushed = announce(image, name, self.docker.build_into_registry(&run));
            ImagePlace::Registry(pushed.await?)
        } else {
            self.load(name, run.platforms).await?;
            let digest = match mode {
                BuildMode::Push => {
                    let pushed = self.docker.push(image).await;
                    Some(pushed.with_context(|| format!("failed to push {image} for {name}"))?)
                }
                _ => None,
            };
            let (id, native) = self.docker.inspect(image).await?;
            if platforms.is_empty() {
                platforms.push(native);
            }
            digest.map_or(ImagePlace::Engine(id), ImagePlace::Registry)
        };
        Ok(BuiltImage {
            image: image.to_owned(),
            place,
            platforms,
        })
    }

    /// Builds each platform on its own, and tags the results by their content.
    async fn produce_upload(&mut self, name: &'a str) -> anyhow::Result<BuiltImage> {
        let BuildRun { image, platforms, .. } = self.run(name, &[]);
        let each = match platforms {
            [] => vec![platforms],
            _ => platforms.chunks(1).collect(),
        };
        let (mut tags, mut ids) = (Vec::new(), Vec::new());
        for target in each {
            self.load_bases(name, target).await?;
            self.load(name, target).await?;
            let (id, native) = self.docker.inspect(image).await?;
            let tag = content_tag(image, &id);
            ids.push(id);
            self.docker.tag(image, &tag).await?;
            tags.push((target.first().map_or(native, |built| built.platform.clone()), tag));
        }
        let platforms = tags.iter().map(|(platform, _)| platform.clone()).collect();
        let tagged = upload_tag(image, &ids);
        if tags.len() > 1 {
            let local = self.docker.architecture().await?;
            tags.sort_by_key(|(platform, _)| !platform.runs_on("linux", &local));
            self.docker.tag(&tags[0].1, &tagged).await?;
        }
        Ok(BuiltImage {
            image: tagged,
            place: ImagePlace::Upload { tags, ids },
            platforms,
        })
    }

    /// Builds the images that the build `name` has as its bases.
    async fn load_bases(&mut self, name: &'a str, wanted: &[BuildPlatform]) -> anyhow::Result<()> {
        let order = build::build_order(self.builds, name, &mut BTreeSet::new())?;
        for base in order.into_iter().filter(|base| *base != name) {
            self.load(base, wanted).await?;
        }
        Ok(())
    }

    /// Builds an image into the local Engine, unless its name already stands for that build.
    async fn load(&mut self, name: &'a str, wanted: &[BuildPlatform]) -> anyhow::Result<()> {
        let run = self.run(name, wanted);
        let content = (name, run.platforms);
        if self.loaded.insert(run.image, content) == Some(content) {
            return Ok(());
        }
        announce(run.image, name, self.docker.build(&run, self.has_buildx)).await
    }

    /// Describes the build `name`. It is limited to the `wanted` platform, if that is a single one of its own.
    fn run(&self, name: &'a str, wanted: &[BuildPlatform]) -> BuildRun<'a> {
        let build = &self.builds[name];
        let only = build.platforms.chunks(1).find(|own| *own == wanted);
        BuildRun {
            build,
            image: build.image.as_deref().unwrap_or(name),
            platforms: only.unwrap_or(&build.platforms),
            has_local_base: build
                .base_services
                .values()
                .any(|base| self.builds.contains_key(base)),
        }
    }
}

/// Names the image and its service before a build, and in the build's error.
async fn announce<T>(
    image: &str,
    service: &str,
    build: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    anstream::eprintln!("building {image} for {service}");
    build
        .await
        .with_context(|| format!("failed to build {image} for {service}"))
}

/// Rejects image names without a `/`, which would be pushed to Docker Hub's official `library` namespace.
fn validate_push_targets<'a>(builds: impl Iterator<Item = (&'a str, &'a ImageBuild)>) -> anyhow::Result<()> {
    let unqualified =
        builds.filter(|(_, build)| !build.image.as_ref().is_some_and(|image| image.contains('/')));
    let names: BTreeSet<&str> = unqualified.map(|(name, _)| name).collect();
    if names.is_empty() {
        return Ok(());
    }
    let message = format!(
        "no registry to push to for {}: set image: next to build:, such as image: registry.example/web",
        Vec::from_iter(names).join(", ")
    );
    Err(usage_error(message))
}

/// Returns the tag of an upload of `image` whose platforms have the image IDs `ids`.
pub(super) fn upload_tag(image: &str, ids: &[String]) -> String {
    if let [id] = ids {
        return content_tag(image, id);
    }
    let all = String::from_iter(ids.iter().map(|id| content_tag(image, id)));
    content_tag(image, &Digest::of(all.as_bytes()).to_string())
}

/// Appends the start of the image ID to the tag, as in `shop-api:2-0123456789ab`. The name then changes, and
/// tasks are replaced, only if the content changes.
fn content_tag(image: &str, id: &str) -> String {
    let id = id.strip_prefix("sha256:").unwrap_or(id);
    let id = id.get(..UPLOAD_ID_CHARS).unwrap_or(id);
    let (path, tag) = match image.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, tag),
        _ => (image, "latest"),
    };
    let tag: String = tag.chars().take(TAG_CHARS_MAX - UPLOAD_ID_CHARS - 1).collect();
    format!("{path}:{tag}-{id}")
}

#[cfg(unix)]
#[cfg(test)]
mod tests;
