//! `shoal stack config`: prints the merged Compose files. Works offline unless image tags are resolved to
//! digests.

use std::collections::BTreeMap;

use clap::Args;

use super::stack_files::FileArgs;
use crate::compose::{Loaded, emit};
use crate::exit::{Ends, Exit};
use crate::registry_auth;
use crate::render::output::say;
use crate::session::Session;

/// Arguments of `stack config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    files: FileArgs,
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
/// # Errors
/// Fails with [`Exit::Usage`] if the files are invalid. Also fails if a requested digest cannot be resolved.
pub(crate) async fn run(session: &Session, args: ConfigArgs) -> anyhow::Result<Exit> {
    let loaded = args.files.load(None)?;
    if !args.lock_image_digests && !args.resolve_image_digests {
        say(&emit::yaml(&loaded.as_file()));
        return Ok(Exit::Done);
    }
    let images = pinned(session, &loaded).await?;
    say(&if args.lock_image_digests {
        emit::images(&images)
    } else {
        emit::with_images(loaded.as_file(), &images)
    });
    Ok(Exit::Done)
}

/// Returns the image reference of each service, pinned to a digest, by service name.
async fn pinned(session: &Session, loaded: &Loaded) -> anyhow::Result<BTreeMap<String, String>> {
    let mut cluster = session.cluster().await?;
    let mut known: BTreeMap<&str, String> = BTreeMap::new();
    let mut images = BTreeMap::new();
    for (name, service) in &loaded.model.services {
        let Some(image) = service.image.as_ref().map(|image| image.value.as_str()) else {
            continue;
        };
        if !image.contains('@') && !known.contains_key(image) {
            let credential = registry_auth::for_image(image).ok();
            let (digest, _, why) = cluster.resolve_image(image, credential).await?;
            let Some(digest) = digest else {
                let message = format!("services.{name}.image: {image} has no digest: {why}");
                return Err(Ends::with(Exit::Refused, message));
            };
            known.insert(image, format!("{image}@{digest}"));
        }
        let pinned = known.get(image).cloned().unwrap_or_else(|| image.to_owned());
        images.insert(name.clone(), pinned);
    }
    Ok(images)
}
