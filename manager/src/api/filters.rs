//! `key=value` filters of list requests. Values of the same key are ORed, except for labels. Different keys
//! are ANDed.

use std::collections::BTreeMap;

use shoal_core::state::fold_name;
use shoal_proto::id::is_partial_id;
use shoal_proto::suggest::did_you_mean;
use tonic::Status;

/// Maximum number of filters in a request.
const FILTERS_MAX: usize = 100;

/// The validated filters of one request, grouped by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<&'static str, Vec<String>>);

impl Filters {
    /// Parses `key=value` strings. Rejects any key that is not in `keys`.
    pub(crate) fn parse(filters: &[String], keys: &[&'static str]) -> Result<Self, Status> {
        if filters.len() > FILTERS_MAX {
            let text = format!("too many filters ({}): the limit is {FILTERS_MAX}", filters.len());
            return Err(Status::invalid_argument(text));
        }
        let mut by_key = BTreeMap::<&'static str, Vec<String>>::new();
        for filter in filters {
            let Some((key, value)) = filter.split_once('=') else {
                return Err(Status::invalid_argument(format!(
                    "filter {filter:?} is not KEY=VALUE"
                )));
            };
            let Some(known) = keys.iter().find(|known| **known == key) else {
                let suggestion = did_you_mean(key, keys.iter().copied());
                let text = format!(
                    "unknown filter {key:?}: expected one of {}{suggestion}",
                    keys.join(", ")
                );
                return Err(Status::invalid_argument(text));
            };
            by_key.entry(known).or_default().push(value.to_owned());
        }
        Ok(Self(by_key))
    }

    /// Returns whether there is no filter on `key`, or `predicate` accepts one of its values.
    pub(crate) fn matches(&self, key: &str, predicate: impl FnMut(&str) -> bool) -> bool {
        match self.0.get(key) {
            None => true,
            Some(values) => values.iter().map(String::as_str).any(predicate),
        }
    }

    /// Like [`Self::matches`], for a name. Matches a case-insensitive prefix, as Swarm does.
    pub(crate) fn matches_name(&self, key: &str, name: &str) -> bool {
        self.matches(key, |value| fold_name(name).starts_with(&*fold_name(value)))
    }

    /// Like [`Self::matches`], for an id. Matches a prefix or a suffix.
    pub(crate) fn matches_id(&self, id: &str) -> bool {
        self.matches("id", |value| is_partial_id(id, value))
    }

    /// Like [`Self::matches`], for `label=key` and `label=key=value`. Unlike other filters, all label filters
    /// must match.
    pub(crate) fn matches_labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        let required = self.0.get(key).map(Vec::as_slice).unwrap_or_default();
        required.iter().all(|filter| match filter.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
            None => labels.contains_key(filter),
        })
    }

    /// Returns the values given for `key`.
    pub(crate) fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map(Vec::as_slice).unwrap_or_default()
    }

    /// Rejects any value of `key` that is not in `known`, because it could never match.
    pub(crate) fn validate_values(&self, key: &str, known: &[&str]) -> Result<(), Status> {
        match self
            .values(key)
            .iter()
            .find(|value| !known.contains(&value.as_str()))
        {
            None => Ok(()),
            Some(value) => {
                let text = format!("filter {key}={value}: expected {}", known.join(", "));
                Err(Status::invalid_argument(text))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::Filters;

    fn filters(texts: &[&str]) -> Filters {
        let texts: Vec<String> = texts.iter().map(|filter| (*filter).to_owned()).collect();
        Filters::parse(&texts, &["id", "name", "label"]).unwrap()
    }

    #[test]
    fn values_are_ored_and_keys_are_anded() {
        let parsed = filters(&["name=web", "name=DATA", "id=x"]);
        assert!(parsed.matches_name("name", "Database") && parsed.matches_name("name", "web1"));
        assert!(!parsed.matches_name("name", "cache") && !parsed.matches_id("y1"));
    }

    #[test]
    fn all_labels_must_match() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned()), ("b".to_owned(), "2".to_owned())]);
        assert!(filters(&["label=a", "label=b=2"]).matches_labels("label", &labels));
        assert!(!filters(&["label=a", "label=b=3"]).matches_labels("label", &labels));
    }

    #[test]
    fn unknown_key_error_lists_the_valid_keys() {
        let error = Filters::parse(&["colour=red".to_owned()], &["id", "name"]).unwrap_err();
        assert!(
            error.message().contains("expected one of id, name"),
            "{}",
            error.message()
        );
    }
}
