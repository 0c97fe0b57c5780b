//! The `filters` parameter of list routes. Values of one key are ORed, except for labels, and keys are ANDed.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::json::StringMap;
use crate::request::Query;
use crate::response::{ApiError, ApiResult};

/// The values of each filter key.
#[derive(Debug)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

/// Go clients send `{"value": true}`, and docker-py sends `["value"]`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    Set(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl Filters {
    /// Parses the filters of a request, and rejects any key that is not in `keys`.
    pub(crate) fn parse(query: &Query, keys: &[&str]) -> ApiResult<Self> {
        let sent: BTreeMap<String, Values> = serde_json::from_str(query.get("filters").unwrap_or("{}"))
            .map_err(|_| {
                ApiError::bad_request(r#"invalid filters: expected JSON such as {"name":["web"]}"#)
            })?;
        if let Some(key) = sent.keys().find(|key| !keys.contains(&key.as_str())) {
            return Err(ApiError::bad_request(format!(
                "invalid filter '{}': expected one of {}",
                key.escape_debug(),
                keys.join(", ")
            )));
        }
        let to_list = |(key, values)| match values {
            Values::Set(set) => (key, set.into_keys().collect()),
            Values::List(list) => (key, list),
        };
        Ok(Self(sent.into_iter().map(to_list).collect()))
    }

    pub(crate) fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns whether there is no filter on `key`, or `predicate` accepts one of its values.
    pub(crate) fn matches(&self, key: &str, predicate: impl Fn(&str) -> bool) -> bool {
        let values = self.values(key);
        values.is_empty() || values.iter().any(|value| predicate(value))
    }

    /// Returns whether there is no filter on `key`, or `actual` is one of its values.
    pub(crate) fn allows(&self, key: &str, actual: &str) -> bool {
        self.matches(key, |value| value == actual)
    }

    /// Returns whether `labels` satisfies every `label` filter.
    pub(crate) fn allows_labels(&self, labels: &StringMap) -> bool {
        self.values("label")
            .iter()
            .all(|filter| has_label(labels, filter))
    }

    /// Converts filters to those of a gRPC list request. `keys` pairs each Docker key with its gRPC key.
    pub(crate) fn to_grpc(&self, keys: &[(&str, &str)]) -> Vec<String> {
        let mut filters = Vec::new();
        for (docker_key, grpc_key) in keys {
            let values = self.values(docker_key).iter();
            filters.extend(values.map(|value| format!("{grpc_key}={value}")));
        }
        filters
    }
}

/// `filter` is `KEY` or `KEY=VALUE`.
pub(crate) fn has_label(labels: &StringMap, filter: &str) -> bool {
    match filter.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
        None => labels.contains_key(filter),
    }
}

#[cfg(test)]
mod tests {
    use super::Filters;
    use crate::request::Query;
    use crate::response::ApiResult;

    fn parse(json: &str) -> ApiResult<Filters> {
        Filters::parse(&Query::parse(&format!("filters={json}")), &["name", "label"])
    }

    #[test]
    fn accepts_the_forms_of_go_and_python() {
        let filters = parse(r#"{"name": {"a": true, "b": true}, "label": ["k"]}"#).unwrap();
        let grpc = filters.to_grpc(&[("name", "name"), ("label", "service-label")]);
        assert_eq!(grpc, ["name=a", "name=b", "service-label=k"]);
    }

    #[test]
    fn rejects_unknown_keys_and_other_json() {
        let message = parse(r#"{"zork": ["a"]}"#).unwrap_err().message;
        assert_eq!(message, "invalid filter 'zork': expected one of name, label");
        assert!(parse(r#"{"name": "a"}"#).is_err() && parse("[").is_err());
    }
}
