//! Property test of `ServiceContext::task_node_state`, which decides whether a task can stay on its node.
//!
//! The only node is in `zone`. Its task runs image 1 and may be constrained to `task_zone`. The service then
//! gets a second revision, with `image` and an optional constraint to `desired_zone`.

use proptest::prelude::*;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use super::ServiceContext;
use crate::fixture::Fixture;

/// Returns a template that is constrained to one zone, or unconstrained.
fn zoned_template(image: u8, zone: Option<u8>) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.container.image = format!("web:{image}");
    let constraint = zone.map(|zone| format!("node.labels.zone=={zone}"));
    template.placement.constraints.extend(constraint);
    template
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn task_stays_if_its_own_or_an_equivalent_template_allows_the_node(
        zone in 0_u8..2,
        task_zone in prop::option::of(0_u8..2),
        desired_zone in prop::option::of(0_u8..2),
        image in 1_u8..3,
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        fixture.edit_node(node, |node| {
            node.plan.labels.insert("zone".to_owned(), zone.to_string());
        });
        let web = fixture.service_with("web", SchedulingMode::default(), zoned_template(1, task_zone));
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        let revision = fixture.revision(web.id, 2, zoned_template(image, desired_zone));
        fixture.edit_service(web.id, |service| service.revision = revision);
        let scope = ServiceContext::new(&fixture.state, fixture.state.service(web.id).unwrap()).unwrap();
        let allows_zone = |required: Option<u8>| required.is_none_or(|required| required == zone);
        // With the same image, the two templates differ only in placement.
        let expected = allows_zone(task_zone) || (image == 1 && allows_zone(desired_zone));
        prop_assert_eq!(scope.task_node_state(&fixture.get_task(task)).is_valid(), expected);
    }
}
