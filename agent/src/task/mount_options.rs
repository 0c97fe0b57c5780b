//! Removes a task's volume options from its errors. An option can hold a password, a volume driver may repeat it in an
//! error, and a viewer can read a task's errors but not its options.

use shoal_proto::object::service::TaskTemplate;
use shoal_proto::spec::container::MountKind;

/// Shorter values, such as `3` of `vers=3`, would match unrelated parts of a message.
const VALUE_BYTES_MIN: usize = 4;

/// Returns `message` with the values of the template's volume options replaced.
pub(super) fn hide(mut message: String, template: &TaskTemplate) -> String {
    let mut values = Vec::new();
    for mount in &template.container.mounts {
        let MountKind::Volume { driver_options, .. } = &mount.kind else {
            continue;
        };
        for (key, value) in driver_options {
            match key.as_str() {
                "o" => values.extend(
                    value
                        .split(',')
                        .filter_map(|option| Some(option.split_once('=')?.1)),
                ),
                // These explain most errors. Only a device with a login is confidential.
                "type" | "device" if !value.contains('@') => {}
                _ => values.push(value.as_str()),
            }
        }
    }
    values.retain(|value| value.len() >= VALUE_BYTES_MIN);
    // One value may contain another.
    values.sort_by_key(|value| std::cmp::Reverse(value.len()));
    for value in values {
        message = message.replace(value, "***");
    }
    message
}
