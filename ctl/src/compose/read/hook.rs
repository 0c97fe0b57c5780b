//! Reads the lifecycle hooks `post_start:` and `pre_stop:`, which run commands in a task's container.

use shoal_proto::spec::hook::{Hook, Hooks};

use super::{ModelReader, Section, environment, service};
use crate::compose::model::env_entries;

pub(super) fn read(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>) -> Hooks {
    Hooks {
        post_start: hooks(reader, service_section, "post_start"),
        pre_stop: hooks(reader, service_section, "pre_stop"),
    }
}

fn hooks(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>, key: &str) -> Vec<Hook> {
    let items = reader.items(service_section, key);
    let list = service_section.path.key(key);
    let mut out = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = list.item(index);
        let Some(section) = reader.as_section(item, path) else {
            continue;
        };
        let argv = service::command(reader, &section, "command").unwrap_or_default();
        if argv.first().is_none_or(String::is_empty) {
            reader.error(item.span, path, "has no command: to run");
            continue;
        }
        out.push(Hook {
            argv,
            env: env_entries(&environment::inline_variables(reader, &section)),
            user: reader.text(&section, "user").unwrap_or_default(),
            directory: reader.text(&section, "working_dir").unwrap_or_default(),
            privileged: reader.flag(&section, "privileged").unwrap_or_default(),
        });
    }
    out
}
