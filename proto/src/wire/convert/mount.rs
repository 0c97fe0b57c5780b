//! Wire conversions for mounts, and for the secret and config files in a container.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `where check`: validates an incoming value.
//! - In `oneofs!`, each line is `domain variant = oneof case`. `: Message { … }` is the case's payload, and
//!   `in "name"` is its name in error paths.

use super::InvalidField;
use super::checks::{Checked, absolute_path, ensure, not_empty, valid_name};
use super::field::Convert;
use crate::limits::NAME_MAX;
use crate::spec::container::{ConfigUse, FileTarget, Mount, MountKind, SecretUse};
use crate::spec::placeholder::{self, Segment};
use crate::wire;

messages! {
    Mount = Mount { kind, destination where absolute_path, read_only };
    FileTarget = FileTarget { path where target_path, uid, gid, mode where file_mode };
    SecretUse = SecretUse { name where valid_name(NAME_MAX), secret, version, file, variable };
    ConfigUse = ConfigUse { name where valid_name(NAME_MAX), config, version, file };
}

oneofs! {
    MountKind = mount::Kind {
        Bind { source, propagation, create, recursion } = Bind: BindMount {
            source where absolute_path,
            propagation where propagation_mode,
            create, recursion,
        } in "bind",
        Volume { name, driver, driver_options, labels, no_copy, subpath } = Volume: VolumeMount {
            name where volume_name,
            driver, driver_options, labels, no_copy, subpath,
        } in "volume",
        Tmpfs { size_bytes, mode, options } = Tmpfs: TmpfsMount {
            size_bytes,
            mode where file_mode,
            options,
        } in "tmpfs",
        Image { image, subpath } = Image: ImageMount {
            image where not_empty("is empty: name the image to mount"),
            subpath,
        } in "image",
    }
}

/// Checks a volume name. An empty name denotes an anonymous volume. Placeholders such as `{{.Task.Slot}}` are
/// rendered on the node, so a sample value stands in for them here.
fn volume_name(name: &str) -> Checked {
    if name.is_empty() {
        return Ok(());
    }
    let segments =
        placeholder::parse_segments(name).map_err(|error| InvalidField::new("", error.to_string()))?;
    let sample = segments.into_iter().map(|segment| match segment {
        Segment::Text(text) => text,
        Segment::Value(_) | Segment::Label(_) => "1",
    });
    valid_name(255)(&sample.collect::<String>())
}

fn propagation_mode(mode: &str) -> Checked {
    let known = ["", "private", "rprivate", "shared", "rshared", "slave", "rslave"];
    let expected = "private, shared, slave, rprivate, rshared or rslave";
    ensure(known.contains(&mode), || {
        format!("{mode:?} is not a propagation mode: expected {expected}")
    })
}

fn file_mode(mode: &u32) -> Checked {
    ensure(*mode <= 0o7777, || {
        format!("{mode:o} is not a file mode: at most 7777 (octal)")
    })
}

fn target_path(path: &str) -> Checked {
    let has_parent_dir = path.split('/').any(|part| part == "..");
    let is_valid = !path.is_empty() && !has_parent_dir && !path.contains('\0') && path.len() <= 4_096;
    let expected = "a name or an absolute path without ..";
    ensure(is_valid, || {
        format!("{path:?} is not a path in the container: expected {expected}")
    })
}
