//! Offline validation of image references.

use shoal_proto::value::InvalidValue;

/// Maximum length that registries allow for a name, excluding tag and digest.
const NAME_MAX: usize = 255;

/// Validates the syntax of an image reference. Does not check that the image exists.
pub fn validate(text: &str) -> Result<(), InvalidValue> {
    if text.is_empty() {
        return Err(InvalidValue(
            "the image name is empty; if it uses a variable, check that the variable is set".to_owned(),
        ));
    }
    let invalid = |reason: &str| Err(InvalidValue(format!("{text:?} is not an image: {reason}")));
    let (name_and_tag, digest) = match text.split_once('@') {
        Some((name_and_tag, digest)) => (name_and_tag, Some(digest)),
        None => (text, None),
    };
    if let Some(digest) = digest {
        let hex = digest.strip_prefix("sha256:").unwrap_or_default();
        if hex.len() != 64 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
            return invalid("expected sha256: and 64 hexadecimal digits after @");
        }
    }
    // Look for the tag only in the last path component, because an earlier colon starts the registry's port.
    let last_part_start = name_and_tag.rfind('/').map_or(0, |index| index + 1);
    let (name, tag) = match name_and_tag[last_part_start..].rfind(':') {
        Some(index) => (
            &name_and_tag[..last_part_start + index],
            Some(&name_and_tag[last_part_start + index + 1..]),
        ),
        None => (name_and_tag, None),
    };
    let is_tag_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    if tag.is_some_and(|tag| tag.is_empty() || tag.len() > 128 || !tag.chars().all(is_tag_char)) {
        return invalid("the part after the last colon is not a tag");
    }
    // As in Docker, the first component is a registry only if it looks like a host name.
    let path = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => path,
        _ => name,
    };
    if name.len() > NAME_MAX {
        return Err(InvalidValue(format!(
            "the image's name has {} characters, the limit is {NAME_MAX}",
            name.len()
        )));
    }
    if path.chars().any(|c| c.is_ascii_uppercase()) {
        return invalid("image names must be lowercase");
    }
    let is_valid_part = |part: &str| {
        let is_inner_char =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-');
        let is_edge_char = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
        is_edge_char(part.chars().next())
            && is_edge_char(part.chars().last())
            && part.chars().all(is_inner_char)
    };
    if !path.split('/').all(is_valid_part) {
        return invalid("expected [registry/]name[:tag][@digest]");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::validate;

    #[test]
    fn rejects_invalid_references_with_a_reason() {
        for image in ["nginx", "r.example:5000/team/app:1.2", "localhost/a_b.c-d"] {
            assert_eq!(validate(image), Ok(()), "{image}");
        }
        for (image, reason) in [
            ("", "check that the variable is set"),
            ("Shoal/Idle", "lowercase"),
            ("nginx:", "not a tag"),
            ("nginx@sha256:12", "64 hexadecimal digits"),
            ("a//b", "expected [registry/]name"),
        ] {
            let error = validate(image).unwrap_err();
            assert!(error.0.contains(reason), "{image}: {error}");
        }
    }
}
