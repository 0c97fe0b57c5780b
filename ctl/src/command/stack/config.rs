//! `shoal stack config`: prints the merged Compose files. Works offline unless image tags are resolved to
//! digests.

use std::collections::BTreeMap;

use clap::Args;
use shoal_client::exit::Exit;
use shoal_client::registry_auth;
use shoal_client::session::Session;
use shoal_compose::LoadedStack;
use shoal_compose::build::build_for;
use shoal_compose::yaml::emit;
use shoal_terminal::render::output::write_stdout;

use super::files::ComposeFileArgs;
use crate::command::images::LookupKey;

/// Arguments of `stack config`.
#[derive(Debug, Args)]
pub struct StackConfigArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    /// Print an override file that pins each image to its tag's current digest
    #[arg(long)]
    lock_image_digests: bool,
    /// Print the full configuration with each image pinned to its digest
    #[arg(long, conflicts_with = "lock_image_digests")]
    resolve_image_digests: bool,
}

/// Prints the merged and interpolated files. Used from the current directory, the output is equivalent to the
/// input files, wherever those are.
///
/// Fails with [`Exit::Usage`] if the files are invalid. Also fails if a requested digest cannot be resolved.
pub(crate) async fn run(session: &Session, args: StackConfigArgs) -> anyhow::Result<Exit> {
    let loaded = args.files.load(None)?;
    if !args.lock_image_digests && !args.resolve_image_digests {
        write_stdout(&emit::to_yaml(&loaded.to_standalone_tree()));
        return Ok(Exit::Success);
    }
    let images = pinned_images(session, &loaded).await?;
    write_stdout(&if args.lock_image_digests {
        emit::images(&images)
    } else {
        emit::to_yaml_with_images(loaded.to_standalone_tree(), &images)
    });
    Ok(Exit::Success)
}

/// Returns the image reference of each service, pinned to a digest, by service name. Leaves out the builds without
/// `image:`, which no registry has.
async fn pinned_images(session: &Session, loaded: &LoadedStack) -> anyhow::Result<BTreeMap<String, String>> {
    let mut cluster = session.cluster().await?;
    let mut digests: BTreeMap<LookupKey, String> = BTreeMap::new();
    let mut images = BTreeMap::new();
    for (name, service) in &loaded.model.services {
        let Some(image) = service.image.as_ref().map(|image| image.value.as_str()) else {
            continue;
        };
        let build = build_for(&loaded.builds, &format!("{}_{name}", loaded.stack));
        if build.is_some_and(|(_, build)| build.is_unnamed) {
            continue;
        }
        if !image.contains('@') && !digests.contains_key(&LookupKey::of(image)) {
            let credential = registry_auth::optional_for_image(image);
            let lookup = cluster.resolve_image(image, credential).await?;
            let Some(digest) = lookup.digest else {
                anyhow::bail!("services.{name}.image: {image} has no digest: {}", lookup.failure);
            };
            digests.insert(LookupKey::of(image), digest);
        }
        let digest = digests.get(&LookupKey::of(image));
        let pinned = digest.map_or_else(|| image.to_owned(), |digest| format!("{image}@{digest}"));
        images.insert(name.clone(), pinned);
    }
    Ok(images)
}
