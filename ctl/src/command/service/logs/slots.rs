//! Searches the earlier tasks of a slot such as `web.2`.
//!
//! The managers resolve a slot's name to its newest task, and read saved logs only for a service. A search therefore
//! requests the slot's service, and drops the lines of its other slots.

use shoal_client::api::ClusterClient;

use crate::command::service::task_id::may_be_id;

/// The services that are requested in place of their slots.
#[derive(Debug, Default)]
pub(super) struct SlotFilter {
    /// The services, slots and task ids that the user has named.
    named: Vec<String>,
    services: Vec<String>,
}

impl SlotFilter {
    /// Replaces each existing slot in `requested` with its service.
    pub(super) async fn widen(cluster: &mut ClusterClient, requested: &mut Vec<String>) -> Self {
        let (named, mut services) = (requested.clone(), Vec::new());
        for slot in &named {
            let Some(service) = service_of(slot) else { continue };
            // The log request reports a name that does not exist.
            let rows = cluster.tasks(vec![format!("service={service}")]).await;
            if rows.is_ok_and(|rows| rows.iter().any(|row| row.name() == *slot)) {
                requested.retain(|other| other != slot && other != service);
                requested.push(service.to_owned());
                services.push(service.to_owned());
            }
        }
        services.retain(|service| !named.contains(service));
        Self { named, services }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Returns whether the user has asked for the task with this id and a name such as `web.2@h1`.
    pub(super) fn admits(&self, id: &str, name: &str) -> bool {
        let slot = name.split_once('@').map_or(name, |(slot, _)| slot);
        let is_named = |named: &String| named == slot || (may_be_id(named) && id.ends_with(named.as_str()));
        let is_widened = |service: &String| Some(service.as_str()) == service_of(slot);
        !self.services.iter().any(is_widened) || self.named.iter().any(is_named)
    }
}

/// Returns `web` for `web.2`.
fn service_of(slot: &str) -> Option<&str> {
    let (service, number) = slot.rsplit_once('.')?;
    number.parse::<u64>().is_ok().then_some(service)
}

#[cfg(test)]
mod tests {
    use super::SlotFilter;

    #[test]
    fn drops_only_the_other_slots_of_a_widened_service() {
        let filter = SlotFilter {
            named: ["web.1", "db", "k3f9x0q2m7ab"].map(str::to_owned).into(),
            services: vec!["web".to_owned()],
        };
        for (id, name, expected) in [
            ("a", "web.1@h2", true),
            ("a", "web.10@h2", false),
            ("a", "db.2@h1", true),
            ("01k3f9x0q2m7ab", "web.3@h1", true),
        ] {
            assert_eq!(filter.admits(id, name), expected, "{name}");
        }
    }
}
