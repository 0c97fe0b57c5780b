//! Property test of `Scope::standing` against a simple model of the placement rules.

use proptest::prelude::*;
use shoal_proto::service::{Mode, TaskTemplate};
use shoal_proto::task::TaskState;

use super::Scope;
use crate::fixture::Fixture;

/// Returns a template that is constrained to one zone, or unconstrained.
fn content(image: u8, zone: Option<u8>) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.container.image = format!("web:{image}");
    let constraint = zone.map(|zone| format!("node.labels.zone=={zone}"));
    template.placement.constraints.extend(constraint);
    template
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_task_stays_where_its_content_may_be_or_one_that_differs_in_placement_alone(
        zone in 0_u8..2,
        own in prop::option::of(0_u8..2),
        wanted in prop::option::of(0_u8..2),
        image in 1_u8..3,
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        fixture.edit_node(node, |node| {
            node.plan.labels.insert("zone".to_owned(), zone.to_string());
        });
        let web = fixture.service_with("web", Mode::default(), content(1, own));
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        let revision = fixture.revision(web.0, 2, content(image, wanted));
        fixture.edit_service(web.0, |service| service.revision = revision);
        let scope = Scope::of(&fixture.state, fixture.state.service(web.0).unwrap()).unwrap();
        let may_be = |asked: Option<u8>| asked.is_none_or(|asked| asked == zone);
        let stays = may_be(own) || (image == 1 && may_be(wanted));
        prop_assert_eq!(scope.standing(&fixture.read(task)).is_fine(), stays);
    }
}
