//! The rule by which every command finds a stack's service. A reference is the first of these that matches, in any case:
//!
//! 1. A full name, such as `shop_web`. It comes first because messages and lists print it.
//! 2. A name in the Compose file, such as `web`. It may itself start with the stack's name.
//! 3. An id, or a unique part of one.
//!
//! The start of a name matches nothing. Otherwise a repeated `service rm api` would remove `api-db`.

use anyhow::bail;
use shoal_client::api::{ClusterClient, ServiceRow};
use shoal_proto::id::is_partial_id;
use shoal_proto::suggest::suggest_names;

/// Returns the index among the full `names` of the service with this full or short name.
pub(crate) fn position(stack: &str, reference: &str, names: &[impl AsRef<str>]) -> Option<usize> {
    let find = |wanted: &str| {
        let mut names = names.iter();
        names.position(|name| name.as_ref().eq_ignore_ascii_case(wanted))
    };
    find(reference).or_else(|| find(&format!("{stack}_{reference}")))
}

/// Splits the slot or the count off a reference such as `web.2` or `web=3`. The second part keeps its separator.
pub(crate) fn split(reference: &str) -> (&str, &str) {
    reference.split_at(reference.find(['.', '=']).unwrap_or(reference.len()))
}

/// The deployed services of one stack.
pub(crate) struct StackServices {
    stack: String,
    pub(crate) names: Vec<String>,
    /// In the order of `names`.
    ids: Vec<String>,
}

impl StackServices {
    pub(crate) fn new(stack: &str, rows: &[ServiceRow]) -> Self {
        Self {
            stack: stack.to_owned(),
            names: rows.iter().map(|row| row.service.name.clone()).collect(),
            ids: rows.iter().map(|row| row.service.id.to_string()).collect(),
        }
    }

    pub(crate) async fn read(cluster: &mut ClusterClient, stack: &str) -> anyhow::Result<Self> {
        let rows = cluster.stack_services(stack).await?;
        Ok(Self::new(stack, &rows))
    }

    /// Returns the full name of a service.
    ///
    /// Fails unless exactly one service matches.
    pub(crate) fn resolve(&self, reference: &str) -> anyhow::Result<String> {
        let Self { stack, names, ids } = self;
        if let Some(index) = position(stack, reference, names) {
            return Ok(names[index].clone());
        }
        let matched: Vec<&str> = std::iter::zip(names, ids)
            .filter(|(_, id)| !reference.is_empty() && is_partial_id(id, reference))
            .map(|(name, _)| name.as_str())
            .collect();
        match matched.as_slice() {
            [name] => Ok((*name).to_owned()),
            [] => bail!(
                "stack {stack} has no service {reference:?}: it has {}{}",
                names.join(", "),
                suggest_names(reference, names)
            ),
            several => bail!(
                "service {reference:?} is ambiguous: it may mean {}; use more of the id",
                several.join(", ")
            ),
        }
    }

    /// Like [`Self::resolve`], for a reference that may have a slot or a count, which it keeps.
    pub(crate) fn expand(&self, reference: &str) -> anyhow::Result<String> {
        let (service, rest) = split(reference);
        Ok(self.resolve(service)? + rest)
    }
}

#[cfg(test)]
mod tests {
    use super::StackServices;

    fn shop() -> StackServices {
        let ids = [
            "0my0000000000aaaa11112222",
            "0my0000000000bbbb33334444",
            "0mz0000000000cccc55556666",
        ];
        StackServices {
            stack: "shop".to_owned(),
            names: ["shop_shop_db", "shop_db", "shop_shop_web"]
                .map(str::to_owned)
                .to_vec(),
            ids: ids.map(str::to_owned).to_vec(),
        }
    }

    #[test]
    fn prefers_the_full_name_then_the_short_name_then_the_id() {
        for (reference, expected) in [
            ("db", "shop_db"),
            ("shop_db", "shop_db"),
            ("shop_shop_db", "shop_shop_db"),
            ("SHOP_WEB=3", "shop_shop_web=3"),
            ("db.h1.example.com", "shop_db.h1.example.com"),
            ("0mz", "shop_shop_web"),
            ("bbbb.2", "shop_db.2"),
            ("2222", "shop_shop_db"),
        ] {
            assert_eq!(shop().expand(reference).unwrap(), expected);
        }
    }

    #[test]
    fn rejects_the_start_of_a_name_and_an_ambiguous_id() {
        for (reference, expected) in [
            ("shop_w", "it has shop_shop_db, shop_db, shop_shop_web"),
            ("", "has no service"),
            ("0my", "it may mean shop_shop_db, shop_db;"),
        ] {
            let error = shop().expand(reference).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
