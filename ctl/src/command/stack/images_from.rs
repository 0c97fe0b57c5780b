//! `stack deploy --images-from`: gives each service the exact image of its namesake in another stack of the cluster.
//!
//! Only the reference is taken: a digest, or the tag of an upload. The nodes copy an upload from those of the other stack.
//! A service without `build:` must name the image that its namesake runs, so that a database never changes its version
//! unasked. The module [`unpinned`] handles a namesake that has only a tag.

mod unpinned;

use std::collections::BTreeMap;

use anyhow::ensure;
use shoal_client::api::{ClusterClient, RegistryCredential, ServiceRow};
use shoal_client::exit::{Exit, ExitError};
use shoal_compose::LoadedStack;
use shoal_compose::build::{build_for, shared_build};
use shoal_proto::object::grant::matches_pattern;
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::GitCommit;
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::image::{IMAGE_SOURCE_LABEL, to_familiar};
use shoal_text::escape;

use super::commit;
use super::keep::{copy_image, has_same_content, keeps_image};

/// Gives `services` the images of the stack `source`. Returns the names of those that got one, and that stack's commit.
/// `credentials` are those for lookups in a registry, or `None` if no registry may be queried.
///
/// Fails if the stack has no image to take, lacks that of a service with `build:`, or runs one that cannot be taken exactly.
pub(super) async fn take_images(
    cluster: &mut ClusterClient,
    (loaded, source): (&LoadedStack, &str),
    services: &mut [ServiceSpec],
    running: &BTreeMap<String, ServiceSpec>,
    credentials: Option<&BTreeMap<String, RegistryCredential>>,
) -> anyhow::Result<(Vec<String>, Option<GitCommit>)> {
    let source = cluster.stack(source).await?.name;
    let rows = cluster.stack_services(&source).await?;
    let namesake = |name: &str| {
        let wanted = format!("{source}{}", name.strip_prefix(loaded.stack.as_str())?);
        rows.iter()
            .find(|row| row.service.name.eq_ignore_ascii_case(&wanted))
    };
    let (mut taken, mut lenders, mut by_build) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    for service in services {
        let name = service.name.clone();
        let owner = build_for(&loaded.builds, &name).map(|(owner, _)| owner);
        let Some(row) = namesake(name.as_str()).or_else(|| namesake(owner?)) else {
            ensure!(
                owner.is_none(),
                "stack {source} has no service for {name}, which has no image without a build: deploy it there first, or \
                 deploy only the other services"
            );
            anstream::eprintln!(
                "note: stack {source} has no service for {name}, which uses the file's image"
            );
            continue;
        };
        check_settled(row, &source)?;
        let lender = cluster.service(&row.service.id.text()).await?.spec();
        check_image(&lender, (name.as_str(), &service.template), owner.is_some())?;
        if let Some(build) = owner.map(|owner| shared_build(&loaded.builds, owner)) {
            let others: &mut Vec<_> = by_build.entry(build).or_default();
            (others.iter()).try_for_each(|other| check_same_release(other, &lender, &source))?;
            others.push(lender.clone());
        }
        let current = running.get(name.as_str());
        if lender.template.container.has_fixed_image() {
            take_fixed(
                cluster,
                (&lender, source.as_str()),
                service,
                current,
                owner.is_some(),
            )
            .await?;
        } else {
            unpinned::take(cluster, (&lender, source.as_str()), service, current, credentials).await?;
        }
        taken.push(name.clone());
        lenders.insert(lender.name.clone(), lender);
    }
    ensure!(
        !taken.is_empty(),
        "stack {source} has no image for these services: compare their names with `shoal stack services {source}`"
    );
    Ok((taken, commit::of_stack(cluster, &source, &lenders).await?))
}

/// Gives `service` the pinned or uploaded image of `lender`, unless it already runs that content as `current`.
async fn take_fixed(
    cluster: &mut ClusterClient,
    (lender, source): (&ServiceSpec, &str),
    service: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
    is_built: bool,
) -> anyhow::Result<()> {
    let lent = &lender.template.container;
    if let Some(current) = current.filter(|current| keeps_image(current, service, lent)) {
        copy_image(&current.template, &mut service.template);
        anstream::eprintln!(
            "note: {} keeps the image {}, which is identical to that of {}",
            service.name,
            escape::line(&current.template.container.image),
            lender.name
        );
        return Ok(());
    }
    if lent.is_uploaded() {
        check_rights(cluster, source).await?;
    }
    copy_image(&lender.template, &mut service.template);
    if lent.is_uploaded() || is_built {
        let labels = &mut service.template.container.labels;
        labels.insert(IMAGE_SOURCE_LABEL.to_owned(), source.to_owned());
    }
    print_taken(service, lender);
    Ok(())
}

fn print_taken(service: &ServiceSpec, lender: &ServiceSpec) {
    let image = escape::line(&service.template.container.image);
    anstream::eprintln!(
        "note: {} takes the image {image} from {}",
        service.name,
        lender.name
    );
}

/// Fails if a job has another image than a service of the same build. A rollback leaves a migration at the newer one.
fn check_same_release(one: &ServiceSpec, other: &ServiceSpec, source: &str) -> anyhow::Result<()> {
    ensure!(
        one.settings.mode.is_job() == other.settings.mode.is_job()
            || has_same_content(&one.template.container, &other.template.container),
        "{} and {} share a build but have different images, as after a rollback: deploy {source} again first",
        one.name,
        other.name
    );
    Ok(())
}

/// Fails while a service has two versions, of which the newer one has not proved itself.
fn check_settled(row: &ServiceRow, source: &str) -> anyhow::Result<()> {
    let is_updating = row.service.rollout.as_ref().is_some_and(|rollout| {
        rollout.direction == RolloutDirection::Update && rollout.state != RolloutState::Completed
    });
    ensure!(
        !is_updating,
        "the update of {} has not completed: wait for it with `shoal stack wait {source}`, or roll it back",
        row.service.name
    );
    Ok(())
}

/// Fails if the image of `lender` cannot stand in for the one that the file gives the service `name`.
fn check_image(
    lender: &ServiceSpec,
    (name, template): (&str, &TaskTemplate),
    is_built: bool,
) -> anyhow::Result<()> {
    let (lender, lent) = (&lender.name, &lender.template.container);
    let (own_image, lent_image) = (&template.container.image, &lent.image);
    ensure!(
        is_built || to_familiar(own_image) == to_familiar(lent_image),
        "{name} names the image {own_image}, but {lender} runs {lent_image}: name that image in the file, or deploy only \
         the other services"
    );
    ensure!(
        !is_built || lent.has_fixed_image(),
        "{lender} runs {lent_image}, which was neither pushed nor uploaded: deploy it with --build and --push or --ship"
    );
    Ok(())
}

/// Fails if the managers would refuse to copy an upload of the stack `source` for the caller's tasks.
async fn check_rights(cluster: &mut ClusterClient, source: &str) -> anyhow::Result<()> {
    let operator = cluster.who_am_i().await?;
    let stacks = &operator.stacks;
    if stacks.is_empty() || stacks.iter().any(|pattern| matches_pattern(pattern, source)) {
        return Ok(());
    }
    let message = format!(
        "taking an uploaded image needs the deployer role for stack {source}, and operator {} has that role only for {}: \
         ask an admin",
        operator.name,
        stacks.join(", ")
    );
    Err(ExitError::with(Exit::Denied, message))
}
