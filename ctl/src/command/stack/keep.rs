//! Chooses the images of the services with `build:` when a command builds nothing. No registry has an uploaded or local
//! image, so its service keeps the one that it runs. A new secret then does not release the working tree.
//!
//! A service also keeps its image if a build or another stack has the same content under another name.

use std::collections::BTreeMap;

use shoal_compose::build::{ImageBuild, build_for};
use shoal_compose::{Findings, LoadedStack};
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::IMAGE_LABEL;
use shoal_proto::spec::container::{ContainerSpec, PullPolicy};
use shoal_proto::spec::image::IMAGE_SOURCE_LABEL;
use shoal_text::escape;

use super::build::{BUILT_LABEL, BuildMode, UPLOAD_IDS_LABEL, upload_tag};
use super::deploy::PrepareOptions;
use crate::command::images::ResolvePolicy;

/// The container labels of an image that its tag in a registry may not stand for.
const ORIGIN_LABELS: [&str; 3] = [BUILT_LABEL, IMAGE_SOURCE_LABEL, UPLOAD_IDS_LABEL];

/// Gives the services with `build:` the images that they run. Returns the names of the services whose image needs no
/// lookup.
///
/// Fails in [`BuildMode::Keep`] if a service has neither `image:` nor an earlier build.
pub(super) fn keep_images(
    loaded: &LoadedStack,
    services: &mut [ServiceSpec],
    running: &BTreeMap<String, ServiceSpec>,
    options: &PrepareOptions<'_>,
) -> anyhow::Result<Vec<String>> {
    let (mut settled, mut findings) = (Vec::new(), Findings::default());
    for service in services {
        let Some((owner, build)) = build_for(&loaded.builds, &service.name) else {
            continue;
        };
        let (name, image) = (service.name.clone(), service.template.container.image.clone());
        let short_name = owner.strip_prefix(&format!("{}_", loaded.stack));
        let key = format!("services.{}.build", short_name.unwrap_or(owner));
        let may_keep = build.is_unnamed || options.resolve != Some(ResolvePolicy::Always);
        if let Some(current) = running_build(service, (owner, build), running).filter(|_| may_keep) {
            copy_image(current, &mut service.template);
            let kept = escape::line(&current.container.image);
            anstream::eprintln!(
                "note: {name} keeps the image {kept}; only a deploy with --build replaces it"
            );
            settled.push(name);
        } else if !build.is_unnamed && !options.files.has_build_flag() {
            let message = format!("build: is ignored without --build, {image} is used");
            findings.warning(build.span, key, message);
        } else if options.build_mode == BuildMode::Keep {
            let message = "the stack runs no image of this build yet; deploy with --build";
            findings.error(build.span, key, message);
        } else {
            anstream::eprintln!("note: {name}: {image} is not built for a plan; using the image as it is");
            if build.is_unnamed {
                service.template.container.pull = PullPolicy::Never;
                settled.push(name);
            }
        }
    }
    options.files.report(loaded, findings)?;
    Ok(settled)
}

/// Returns the running template with the image that `service` must keep. A service that is new to a build gets the image
/// of `owner`, which declares that build.
fn running_build<'r>(
    service: &ServiceSpec,
    (owner, build): (&str, &ImageBuild),
    running: &'r BTreeMap<String, ServiceSpec>,
) -> Option<&'r TaskTemplate> {
    // The label has the image as the file named it, without the id of an upload.
    let deployed_as = |name: &str, image: Option<&String>| {
        let current = running.get(name)?;
        (current.settings.labels.get(IMAGE_LABEL) == image).then_some(&current.template)
    };
    let own = deployed_as(&service.name, Some(&service.template.container.image));
    let current = own.or_else(|| deployed_as(owner, build.image.as_ref()))?;
    let container = &current.container;
    let has_origin = ORIGIN_LABELS
        .iter()
        .any(|label| container.labels.contains_key(*label));
    (build.is_unnamed || container.is_uploaded() || has_origin).then_some(current)
}

/// Returns whether two images are known to be identical, whatever their names. An upload differs from an image in a
/// registry, because the nodes get them from different places.
pub(super) fn has_same_content(a: &ContainerSpec, b: &ContainerSpec) -> bool {
    if !a.is_uploaded() || !b.is_uploaded() {
        return a.is_uploaded() == b.is_uploaded()
            && a.image_digest == b.image_digest
            && (a.image_digest.is_some() || a.image == b.image);
    }
    // Two uploads are identical if one list of image IDs yields both tags. A single ID is the end of the tag. An upload
    // by release 0.4.0 has no label, so the other one's may have to do.
    let yields_both = |list: &str| {
        let ids = Vec::from_iter(list.split(',').map(str::to_owned));
        [&a.image, &b.image].into_iter().all(|image| {
            image
                .rsplit_once('-')
                .is_some_and(|(name, _)| *image == upload_tag(name, &ids))
        })
    };
    let labels = [a, b]
        .into_iter()
        .filter_map(|container| container.labels.get(UPLOAD_IDS_LABEL));
    labels
        .map(String::as_str)
        .chain(a.image.rsplit('-').next())
        .any(yields_both)
}

/// Returns whether the service that runs as `current` keeps its image when `wanted` would get that of `offered`. Another
/// name or label would replace its tasks for nothing.
pub(super) fn keeps_image(current: &ServiceSpec, wanted: &ServiceSpec, offered: &ContainerSpec) -> bool {
    let own = &current.template.container;
    // A new `image:` in the file may move the service off a registry that is about to close.
    let is_moved = !offered.is_uploaded()
        && own.image != offered.image
        && current.settings.labels.get(IMAGE_LABEL) != wanted.settings.labels.get(IMAGE_LABEL);
    offered.has_fixed_image() && has_same_content(own, offered) && !is_moved
}

/// Makes the template `to` run exactly the image of `from`.
pub(super) fn copy_image(from: &TaskTemplate, to: &mut TaskTemplate) {
    let container = &mut to.container;
    container.image.clone_from(&from.container.image);
    container.image_digest.clone_from(&from.container.image_digest);
    if from.container.is_uploaded() {
        container.pull = PullPolicy::Never;
    }
    for label in ORIGIN_LABELS {
        container.labels.remove(label);
        if let Some(value) = from.container.labels.get(label) {
            container.labels.insert(label.to_owned(), value.clone());
        }
    }
    if to.placement.platforms.is_empty() {
        to.placement.platforms.clone_from(&from.placement.platforms);
    }
}
