//! The image references that name fixed content, so that one node may copy the image from another.
//!
//! | kind | reference | tag of a copy |
//! | --- | --- | --- |
//! | pinned | `registry.example/web@sha256:9f86…` | `registry.example/web:shoal-sha256-9f86…` |
//! | uploaded by a deploy | `shop-web:latest-0123456789ab` | the same |
//!
//! A pinned copy needs a tag, because the Engine knows a digest only from a pull.

use super::container::{ContainerSpec, PullPolicy, without_tag};

/// Length of the part of the image id that a deploy appends to the tag of an uploaded image.
pub const UPLOAD_ID_CHARS: usize = 12;
/// The container label with the name of the stack from which `stack deploy --images-from` took the image.
pub const IMAGE_SOURCE_LABEL: &str = "io.shoal.image-from";
const COPY_TAG_PREFIX: &str = "shoal-sha256-";

impl ContainerSpec {
    /// Returns whether a deploy sent the image to the nodes, so that no registry has it.
    pub fn is_uploaded(&self) -> bool {
        self.pull == PullPolicy::Never && has_upload_tag(&self.image_reference())
    }

    /// Returns whether the image reference names fixed content.
    pub fn has_fixed_image(&self) -> bool {
        self.is_uploaded() || copy_name(&self.image_reference()).is_some()
    }
}

/// Returns the tag of a reference without a digest, or an empty text.
fn tag_of(image: &str) -> &str {
    image[without_tag(image).len()..].trim_start_matches(':')
}

/// Returns whether a reference has a tag that ends with the start of an image id.
pub fn has_upload_tag(image: &str) -> bool {
    let id = tag_of(image).rsplit_once('-').map_or("", |(_, id)| id);
    id.len() == UPLOAD_ID_CHARS && id.bytes().all(|byte| byte.is_ascii_hexdigit()) && !image.contains('@')
}

/// Returns the part of a reference that all its spellings share: the digest, or else the last name with the tag. `nginx:1`
/// and `docker.io/library/nginx:1` are one image.
pub fn comparison_key(reference: &str) -> &str {
    reference.rsplit(['@', '/']).next().unwrap_or(reference)
}

/// Normalizes an image reference as Docker's Go client does in every update: `docker.io/library/nginx` becomes
/// `nginx:latest`.
pub fn to_familiar(image: &str) -> String {
    let name = image.strip_prefix("docker.io/").unwrap_or(image);
    let name = name
        .strip_prefix("library/")
        .filter(|rest| !rest.contains('/'))
        .unwrap_or(name);
    match tag_of(name) {
        "" => format!("{name}:latest"),
        _ => name.to_owned(),
    }
}

/// Returns the name under which a node keeps its copy of a pinned image. It stays in the repository, so that it needs the
/// same grant as the original.
pub fn copy_name(reference: &str) -> Option<String> {
    let (name, digest) = reference.split_once("@sha256:")?;
    Some(format!("{}:{COPY_TAG_PREFIX}{digest}", without_tag(name)))
}

/// Returns whether a reference has the form of a [`copy_name`].
pub fn is_copy_name(reference: &str) -> bool {
    tag_of(reference).starts_with(COPY_TAG_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_digest_or_an_uploaded_tag_is_fixed() {
        for (image, pull, is_fixed) in [
            ("r.example:5000/web", PullPolicy::Missing, false),
            ("web:1", PullPolicy::Never, false),
            ("web:1@sha256:00", PullPolicy::Always, true),
            ("web:1-0123456789ab", PullPolicy::Never, true),
            // A registry can move this tag.
            ("web:1-0123456789ab", PullPolicy::Missing, false),
            ("web-0123456789ab", PullPolicy::Never, false),
        ] {
            let container = ContainerSpec {
                image: image.to_owned(),
                pull,
                ..ContainerSpec::default()
            };
            assert_eq!(container.has_fixed_image(), is_fixed, "{image}");
        }
    }

    #[test]
    fn a_copy_keeps_its_repository_and_is_no_upload() {
        let digest = "a".repeat(64);
        let name = copy_name(&format!("r.example:5000/web:1@sha256:{digest}")).unwrap();
        assert_eq!(name, format!("r.example:5000/web:shoal-sha256-{digest}"));
        assert!(is_copy_name(&name) && !has_upload_tag(&name));
    }
}
