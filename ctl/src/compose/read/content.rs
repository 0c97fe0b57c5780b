//! Reads the top-level `secrets:` and `configs:`, and loads their contents from a file, an environment
//! variable or an inline value.

use std::sync::Arc;

use shoal_proto::config::CONFIG_BYTES_MAX;
use shoal_proto::content::ContentForm;
use shoal_proto::secret::SECRET_BYTES_MAX;

use super::network::owner;
use super::{Reader, Section};
use crate::compose::model::{At, Content, Owner};
use crate::compose::path::Path;
use crate::compose::source::Place;
use crate::compose::tree::Node;
use crate::content_template;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Secret,
    Config,
}

impl Kind {
    fn limit_bytes(self) -> usize {
        match self {
            Self::Secret => SECRET_BYTES_MAX,
            Self::Config => CONFIG_BYTES_MAX,
        }
    }

    fn sources(self) -> &'static str {
        match self {
            Self::Secret => "file:, environment: or external: true",
            Self::Config => "file:, content:, environment: or external: true",
        }
    }
}

pub(super) fn read(
    reader: &mut Reader<'_>,
    kind: Kind,
    place: Place,
    node: &Node,
    path: Path<'_>,
) -> Content {
    let mut content = Content {
        place,
        name: None,
        labels: Default::default(),
        bytes: None,
        form: ContentForm::Plain,
        owner: Owner::Stack,
    };
    if node.is_null() {
        reader.error(place, path, format!("expected {}", kind.sources()));
        return content;
    }
    let Some(section) = reader.as_section(node, path) else {
        return content;
    };
    (content.owner, content.name) = owner(
        reader,
        &section,
        &["file", "content", "environment", "labels", "template_driver"],
    );
    content.labels = reader.text_map(&section, "labels");
    if content.owner == Owner::Stack {
        content.bytes = bytes(reader, kind, place, &section);
        if let Some(driver) = reader.text_at(&section, "template_driver") {
            let bytes = content.bytes.as_deref().unwrap_or_default();
            match content_template::form(Some(&driver.value), bytes) {
                Ok(form) => content.form = form,
                Err(error) => reader.error(driver.place, path.key("template_driver"), error.to_string()),
            }
        }
    }
    content
}

fn bytes(reader: &mut Reader<'_>, kind: Kind, place: Place, section: &Section<'_, '_>) -> Option<Arc<[u8]>> {
    let file = reader.text_at(section, "file");
    let variable = reader.text_at(section, "environment");
    let content = match kind {
        Kind::Secret => None,
        Kind::Config => reader.text_at(section, "content"),
    };
    let (bytes, from) = match (file, variable, content) {
        (Some(file), None, None) => (from_file(reader, kind, section, &file)?, file.place),
        (None, Some(variable), None) => {
            let Some(value) = reader.variable(variable.place, &variable.value) else {
                let message = format!("variable {} is not set", variable.value);
                reader.error(variable.place, section.path.key("environment"), message);
                return None;
            };
            (value.into_bytes().into(), variable.place)
        }
        (None, None, Some(content)) => (content.value.into_bytes().into(), content.place),
        (None, None, None) => {
            // The key check already reports these unsupported keys.
            let refused = ["content", "driver"]
                .iter()
                .any(|key| section.map.get(key).is_some());
            if !refused {
                reader.error(place, section.path, format!("expected {}", kind.sources()));
            }
            return None;
        }
        _ => {
            reader.error(
                place,
                section.path,
                format!("has several sources; keep one of {}", kind.sources()),
            );
            return None;
        }
    };
    if bytes.len() > kind.limit_bytes() {
        let message = format!("has {} bytes, the limit is {}", bytes.len(), kind.limit_bytes());
        reader.error(from, section.path, message);
        return None;
    }
    if bytes.is_empty() && kind == Kind::Secret {
        reader.error(from, section.path, "the secret is empty");
        return None;
    }
    Some(bytes)
}

fn from_file(
    reader: &mut Reader<'_>,
    kind: Kind,
    section: &Section<'_, '_>,
    file: &At<String>,
) -> Option<Arc<[u8]>> {
    let full = reader.full_path(&file.value);
    let path = section.path.key("file");
    match reader.files.read(&full, kind.limit_bytes()) {
        Ok(bytes) => Some(bytes),
        Err(error) => {
            reader.error(
                file.place,
                path,
                format!("cannot read {}: {error}", full.display()),
            );
            None
        }
    }
}
