//! Describes each service's `build:` section as a `docker build` invocation, names the images and orders the
//! builds. The caller runs the builds.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::service::Platform;

use super::finding::{Finding, Findings};
use super::model::{At, Model};
use super::source::Place;

/// Whether service images are built before the deploy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Images {
    /// Every service refers to an existing image in a registry.
    #[default]
    Named,
    /// The images of services with a `build:` section are built first.
    Built,
}

/// The `docker build` invocation for one service's image.
#[derive(Clone, PartialEq, Eq)]
pub struct Build {
    /// Location of the `build:` key.
    pub place: Place,
    /// The image name. Always set once the stack name is known.
    pub image: Option<String>,
    /// The services that provide base images for this build, keyed by build context name.
    pub bases: BTreeMap<String, String>,
    /// The build context: a local directory, or a URL that `docker build` fetches.
    pub context: String,
    /// The contents of `dockerfile_inline:`.
    pub dockerfile: Option<String>,
    /// Command-line options for `docker build`.
    pub options: Vec<String>,
    /// Environment variables for `docker build`. The options refer to secrets and build arguments by these
    /// names.
    pub environment: BTreeMap<String, String>,
    /// Target platforms; empty means the local platform.
    pub platforms: Vec<Platform>,
}

/// Omits the values of options and variables, because both may contain secrets.
impl std::fmt::Debug for Build {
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
/// references to the images of other services. Reports dependency cycles.
///
/// Returns the builds keyed by full service name.
pub(super) fn named(
    model: &mut Model,
    builds: BTreeMap<String, Build>,
    stack: &str,
    findings: &mut Findings,
) -> BTreeMap<String, Build> {
    let usual = |name: &str| format!("{stack}-{name}").to_lowercase();
    for (name, service) in &mut model.services {
        let Some(place) = service.build.take() else {
            continue;
        };
        service.image.get_or_insert_with(|| At {
            value: usual(name),
            place,
        });
    }
    let image = |(name, build): (&String, &Build)| {
        let image = build.image.clone().unwrap_or_else(|| usual(name));
        (name.clone(), image)
    };
    let images: BTreeMap<String, String> = builds.iter().map(image).collect();
    let full = |name: &str| format!("{stack}_{name}");
    let builds = builds.into_iter().map(|(name, mut build)| {
        for (context, base) in &mut build.bases {
            if let Some(image) = images.get(base.as_str()) {
                let option = format!("--build-context={context}=docker-image://{image}");
                build.options.push(option);
            }
            *base = full(base);
        }
        build.image = images.get(&name).cloned();
        (full(&name), build)
    });
    let builds: BTreeMap<String, Build> = builds.collect();
    refuse_circles(&builds, findings);
    builds
}

fn refuse_circles(builds: &BTreeMap<String, Build>, findings: &mut Findings) {
    let mut done = BTreeSet::new();
    for (name, build) in builds {
        if let Err(message) = order(builds, name, &mut done) {
            findings.push(Finding::error("services", message).at(build.place));
            return;
        }
    }
}

/// Returns the services to build for `name` in dependency order, ending with `name` itself. Skips the
/// services in `done` and adds the returned ones to it.
///
/// # Errors
/// Fails if the base images form a cycle.
pub fn order<'b>(
    builds: &'b BTreeMap<String, Build>,
    name: &'b str,
    done: &mut BTreeSet<&'b str>,
) -> Result<Vec<&'b str>, String> {
    let bases = |name: &str| {
        let build = builds.get(name).into_iter();
        build.flat_map(|build| build.bases.values())
    };
    let mut order = Vec::new();
    let mut open = vec![(name, bases(name))];
    while let Some((name, rest)) = open.last_mut() {
        let (name, next) = (*name, rest.next());
        match next {
            None => {
                open.pop();
                order.extend(done.insert(name).then_some(name));
            }
            Some(base) if done.contains(base.as_str()) => {}
            Some(base) if open.iter().any(|(one, _)| *one == base.as_str()) => {
                return Err(format!(
                    "the images of {name} and {base} are built upon each other"
                ));
            }
            Some(base) => open.push((base.as_str(), bases(base))),
        }
    }
    Ok(order)
}

#[cfg(test)]
#[path = "build_test.rs"]
mod tests;
