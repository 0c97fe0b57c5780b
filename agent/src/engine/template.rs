//! Values for placeholders such as `{{.Node.Hostname}}`.

use std::collections::BTreeMap;

use shoal_proto::placeholder::{Piece, UnknownPlaceholder, pieces};

/// The placeholder values for one task on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Values {
    plain: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

impl Values {
    /// Creates the values from a map with keys such as `.Node.Hostname`, and from the service's labels for
    /// `{{index .Service.Labels "key"}}`.
    #[must_use]
    pub fn new(plain: BTreeMap<String, String>, labels: BTreeMap<String, String>) -> Self {
        Self { plain, labels }
    }

    /// Returns the values by placeholder name.
    #[must_use]
    pub fn plain(&self) -> &BTreeMap<String, String> {
        &self.plain
    }

    /// Returns the service's labels.
    #[must_use]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// Expands every placeholder in `text`. A label that the service does not have expands to an empty
    /// string.
    ///
    /// # Errors
    /// Fails if a placeholder is unknown.
    pub fn expand(&self, text: &str) -> Result<String, UnknownPlaceholder> {
        let value = |piece| match piece {
            Piece::Text(text) => text,
            Piece::Value(name) => self.plain.get(name).map_or("", String::as_str),
            Piece::Label(key) => self.labels.get(key).map_or("", String::as_str),
        };
        Ok(pieces(text)?.into_iter().map(value).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::Values;

    fn values() -> Values {
        let plain = [(".Node.Hostname", "h1"), (".Task.Slot", "3")];
        let labels = [("tier", "front")];
        let own = |(k, v): (&str, &str)| (k.to_owned(), v.to_owned());
        Values::new(plain.map(own).into(), labels.map(own).into())
    }

    #[test]
    fn placeholders_are_filled_in() {
        let text = "{{.Node.Hostname}}-{{ .Task.Slot }}-{{index .Service.Labels \"tier\"}}";
        assert_eq!(values().expand(text).unwrap(), "h1-3-front");
        assert_eq!(values().expand("plain").unwrap(), "plain");
    }
}
