//! Describes each service's `build:` section as a `docker build` invocation, names the images and orders the
//! builds. The caller runs the builds.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::service::Platform;
use shoal_proto::spec::image::to_familiar;
use shoal_proto::value::InvalidValue;

use super::finding::Findings;
use super::model::ComposeModel;
use super::source::SourceSpan;

/// Whether service images are built before the deploy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageSource {
    /// Every service refers to an existing image in a registry.
    #[default]
    Registry,
    /// The images of services with a `build:` section are built first.
    Built,
    /// Nothing is built, and the caller finds the images of services with a `build:` section in the cluster. An
    /// [`ImageBuild`] is then not validated, and may lack the secrets and variables that only a build has.
    Deployed,
}

/// A platform that an image is built for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildPlatform {
    /// The value for `--platform`, which may include a variant.
    pub name: String,
    /// The operating system and the architecture.
    pub platform: Platform,
}

/// The `docker build` invocation for one service's image.
#[derive(Clone, PartialEq, Eq)]
pub struct ImageBuild {
    /// Location of the `build:` key.
    pub span: SourceSpan,
    /// The image name. Always set once the stack name is known.
    pub image: Option<String>,
    /// Whether the file sets no `image:`, so that no registry can have the result.
    pub is_unnamed: bool,
    /// The services that provide base images for this build, keyed by build context name.
    pub base_services: BTreeMap<String, String>,
    /// The services that run the result: the one with this `build:`, and those without one that name its image or one
    /// of its `tags`. Empty if the service is in an inactive profile.
    pub users: BTreeSet<String>,
    /// The build context: a local directory, or a URL that `docker build` fetches.
    pub context: String,
    /// The contents of `dockerfile_inline:`.
    pub inline_dockerfile: Option<String>,
    /// Command-line options for `docker build`, except the platforms and the output.
    pub options: Vec<String>,
    /// Environment variables for `docker build`. The options refer to secrets and build arguments by these
    /// names.
    pub environment: BTreeMap<String, String>,
    /// Target platforms; empty means the local platform.
    pub platforms: Vec<BuildPlatform>,
}

impl ImageBuild {
    fn has_inputs_of(&self, other: &Self) -> bool {
        self.context == other.context
            && self.inline_dockerfile == other.inline_dockerfile
            && self.options == other.options
            && self.environment == other.environment
            && self.platforms == other.platforms
            && self.base_services == other.base_services
    }

    /// Returns whether the build's result gets the name `image`.
    fn produces(&self, image: &str) -> bool {
        let tags = self
            .options
            .iter()
            .filter_map(|option| option.strip_prefix("--tag="));
        tags.chain(self.image.as_deref())
            .any(|own| to_familiar(own) == to_familiar(image))
    }
}

/// Returns the name of the build to run in place of `name`. Active services without `image:` whose `build:` sections are
/// equal share the first one, so that its image is uploaded once.
pub fn shared_build<'b>(builds: &'b BTreeMap<String, ImageBuild>, name: &'b str) -> &'b str {
    let Some(own) = builds.get(name).filter(|own| own.is_unnamed) else {
        return name;
    };
    let first = builds
        .iter()
        .find(|(_, other)| other.is_unnamed && !other.users.is_empty() && other.has_inputs_of(own));
    first.map_or(name, |(first, _)| first.as_str())
}

/// Returns the build whose image `service` runs, with the name of the service that declares it.
pub fn build_for<'b>(
    builds: &'b BTreeMap<String, ImageBuild>,
    service: &str,
) -> Option<(&'b str, &'b ImageBuild)> {
    let found = builds.iter().find(|(_, build)| build.users.contains(service));
    found.map(|(name, build)| (name.as_str(), build))
}

/// Omits the values of options and variables, because both may contain secrets.
impl std::fmt::Debug for ImageBuild {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = self
            .options
            .iter()
            .map(|option| option.split('=').next().unwrap_or_default());
        f.debug_struct("Build")
            .field("context", &self.context)
            .field("options", &names.collect::<Vec<_>>())
            .field("environment", &self.environment.keys())
            .finish_non_exhaustive()
    }
}

/// Assigns the default image name `STACK-SERVICE` to builds without `image:`, as Compose does, and resolves
/// references to the images of other services.
///
/// Returns the builds keyed by full service name.
pub(super) fn assign_image_names(
    model: &mut ComposeModel,
    builds: BTreeMap<String, ImageBuild>,
    stack: &str,
) -> BTreeMap<String, ImageBuild> {
    let default_name = |name: &str| format!("{stack}-{name}").to_lowercase();
    // Give each built service an image. Clearing `build` stops validation from reporting it as ignored.
    for (name, service) in &mut model.services {
        let Some(span) = service.build.take() else {
            continue;
        };
        service.image.get_or_insert_with(|| span.wrap(default_name(name)));
    }
    let image = |(name, build): (&String, &ImageBuild)| {
        let image = build.image.clone().unwrap_or_else(|| default_name(name));
        (name.clone(), image)
    };
    let images: BTreeMap<String, String> = builds.iter().map(image).collect();

    // Pass the image of each base service as a build context, and switch to full service names.
    let full_name = |name: &str| format!("{stack}_{name}");
    let builds = builds.into_iter().map(|(name, mut build)| {
        for (context, base) in &mut build.base_services {
            if let Some(image) = images.get(base.as_str()) {
                let option = format!("--build-context={context}=docker-image://{image}");
                build.options.push(option);
            }
            *base = full_name(base);
        }
        build.is_unnamed = build.image.is_none();
        build.image = images.get(&name).cloned();
        if model.services.contains_key(&name) {
            let borrowers = model.services.iter().filter(|(other, service)| {
                !images.contains_key(*other)
                    && service
                        .image
                        .as_ref()
                        .is_some_and(|image| build.produces(&image.value))
            });
            let users = borrowers.map(|(other, _)| other).chain([&name]);
            build.users = users.map(|user| full_name(user)).collect();
        }
        (full_name(&name), build)
    });
    builds.collect()
}

/// Reports a cycle among the base images of `builds`.
pub(super) fn reject_cycles(builds: &BTreeMap<String, ImageBuild>, findings: &mut Findings) {
    let mut done = BTreeSet::new();
    for (name, build) in builds {
        if let Err(message) = build_order(builds, name, &mut done) {
            findings.error(build.span, "services", message);
            return;
        }
    }
}

/// Returns the services to build for `name` in dependency order, ending with `name` itself. Skips the
/// services in `done` and adds the returned ones to it.
///
/// Fails if the base images form a cycle.
pub fn build_order<'b>(
    builds: &'b BTreeMap<String, ImageBuild>,
    name: &'b str,
    done: &mut BTreeSet<&'b str>,
) -> Result<Vec<&'b str>, InvalidValue> {
    let base_services = |name: &str| {
        let build = builds.get(name).into_iter();
        build.flat_map(|build| build.base_services.values())
    };
    let mut ordered = Vec::new();
    // Depth-first search. Each entry is a service and its base services that are not yet visited.
    let mut path = vec![(name, base_services(name))];
    while let Some((name, unvisited)) = path.last_mut() {
        let name = *name;
        match unvisited.next() {
            None => {
                path.pop();
                if done.insert(name) {
                    ordered.push(name);
                }
            }
            Some(base) if done.contains(base.as_str()) => {}
            Some(base) if path.iter().any(|(ancestor, _)| *ancestor == base.as_str()) => {
                return Err(InvalidValue(format!(
                    "circular build dependency between the images of {name} and {base}"
                )));
            }
            Some(base) => path.push((base.as_str(), base_services(base))),
        }
    }
    Ok(ordered)
}

#[cfg(test)]
mod tests;
