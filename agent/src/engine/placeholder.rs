//! Values for placeholders such as `{{.Node.Hostname}}`.

use std::collections::BTreeMap;

use shoal_proto::spec::placeholder::{Segment, UnknownPlaceholder, parse_segments};

/// The placeholder values for one task on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlaceholderValues {
    /// The values by placeholder name, such as `.Node.Hostname`.
    pub fields: BTreeMap<&'static str, String>,
    /// The service's labels, for `{{index .Service.Labels "key"}}`.
    pub labels: BTreeMap<String, String>,
}

impl PlaceholderValues {
    /// Expands every placeholder in `text`. A label that the service does not have expands to an empty
    /// string.
    ///
    /// Fails if a placeholder is unknown.
    pub fn expand(&self, text: &str) -> Result<String, UnknownPlaceholder> {
        let value = |segment| match segment {
            Segment::Text(text) => text,
            Segment::Value(name) => self.fields.get(name).map_or("", String::as_str),
            Segment::Label(key) => self.labels.get(key).map_or("", String::as_str),
        };
        Ok(parse_segments(text)?.into_iter().map(value).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::PlaceholderValues;

    fn values() -> PlaceholderValues {
        let fields = [(".Node.Hostname", "h1"), (".Task.Slot", "3")];
        let labels = [("tier", "front")];
        let to_owned = |(k, v): (&str, &str)| (k.to_owned(), v.to_owned());
        PlaceholderValues {
            fields: fields.map(|(name, value)| (name, value.to_owned())).into(),
            labels: labels.map(to_owned).into(),
        }
    }

    #[test]
    fn expands_placeholders() {
        let text = "{{.Node.Hostname}}-{{ .Task.Slot }}-{{index .Service.Labels \"tier\"}}";
        assert_eq!(values().expand(text).unwrap(), "h1-3-front");
        assert_eq!(values().expand("plain").unwrap(), "plain");
    }
}
