//! Reads the lifecycle hooks `post_start:` and `pre_stop:`, which run commands in a task's container.

use shoal_proto::hook::{Hook, Hooks};

use super::{Reader, Section, environment, service};
use crate::compose::model::entries;

pub(super) fn read(reader: &mut Reader<'_>, s: &Section<'_, '_>) -> Hooks {
    Hooks {
        post_start: hooks(reader, s, "post_start"),
        pre_stop: hooks(reader, s, "pre_stop"),
    }
}

fn hooks(reader: &mut Reader<'_>, s: &Section<'_, '_>, key: &str) -> Vec<Hook> {
    let items = reader.items(s, key);
    let list = s.path.key(key);
    let mut out = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = list.item(index);
        let Some(section) = reader.as_section(item, path) else {
            continue;
        };
        let words = service::command(reader, &section, "command").unwrap_or_default();
        if words.first().is_none_or(String::is_empty) {
            reader.error(item.place, path, "has no command: to run");
            continue;
        }
        out.push(Hook {
            words,
            env: entries(&environment::own(reader, &section)),
            user: reader.text(&section, "user").unwrap_or_default(),
            directory: reader.text(&section, "working_dir").unwrap_or_default(),
            privileged: reader.flag(&section, "privileged").unwrap_or_default(),
        });
    }
    out
}
