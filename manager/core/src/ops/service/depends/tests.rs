//! Tests for dependency validation and ordering.

use shoal_proto::object::service::{ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::{DependencyError, validate};
use crate::fixture::Fixture;

fn spec(name: &str, dependencies: &[&str]) -> ServiceSpec {
    ServiceSpec {
        name: name.to_owned(),
        settings: ServiceSettings {
            depends_on: dependencies
                .iter()
                .map(|other| Dependency::on(*other, Condition::Started))
                .collect(),
            ..ServiceSettings::default()
        },
        template: TaskTemplate::default(),
    }
}

fn sorted_names(services: &[ServiceSpec]) -> Result<Vec<&str>, DependencyError> {
    let nodes = services
        .iter()
        .map(|service| (service.name.as_str(), service.settings.depends_on.as_slice()));
    let order = super::topological_order(&nodes.collect::<Vec<_>>())?;
    Ok(order
        .into_iter()
        .map(|index| services[index].name.as_str())
        .collect())
}

#[test]
fn sorts_dependencies_first() {
    let services = [
        spec("app", &["db", "migrate"]),
        spec("db", &[]),
        spec("migrate", &["DB", "external"]),
        spec("web", &["app"]),
    ];
    assert_eq!(sorted_names(&services).unwrap(), ["db", "migrate", "app", "web"]);
}

#[test]
fn cycle_error_lists_the_cycle() {
    let services = [
        spec("web", &["a"]),
        spec("a", &["b"]),
        spec("b", &["c"]),
        spec("c", &["a"]),
    ];
    let error_message = sorted_names(&services).unwrap_err().to_string();
    assert_eq!(
        error_message,
        "dependency cycle a → b → c → a: remove one of the dependencies"
    );
    assert!(sorted_names(&[spec("a", &["a"])]).is_err());
}

#[test]
fn rejects_invalid_dependencies() {
    let mut fixture = Fixture::new();
    let db = fixture.service("db", 1);
    fixture.edit_service(db.id, |db| {
        db.settings.depends_on = vec![Dependency::on("web", Condition::Started)];
    });
    let dependency = |name: &str| Dependency::on(name, Condition::Healthy);
    let optional = Dependency {
        required: false,
        ..dependency("cache")
    };
    let stored = fixture.service("stored", 1);
    // Validates a change of the dependencies of `web` from `existing` to `requested`. The service `stored`
    // stands in for `web` before the change.
    let mut error_message = |existing: &[Dependency], requested: &[Dependency]| {
        fixture.edit_service(stored.id, |stored| stored.settings.depends_on = existing.to_vec());
        let mut web = spec("web", &[]);
        web.settings.depends_on = requested.to_vec();
        let checked = validate(
            &fixture.state,
            fixture.state.service(stored.id).map(|service| &**service),
            &web,
        );
        checked.err().map(|error| error.to_string())
    };
    // `cache` does not exist. That is accepted only if the dependency is optional or was already there.
    assert_eq!(error_message(&[], &[optional]), None);
    assert_eq!(
        error_message(&[dependency("cache")], &[dependency("cache")]),
        None
    );
    let missing = "dependency cache does not exist: create it first, or make the dependency optional";
    assert_eq!(
        error_message(&[], &[dependency("cache")]).as_deref(),
        Some(missing)
    );
    let cycle = "dependency cycle web → db → web: remove one of the dependencies";
    assert_eq!(error_message(&[], &[dependency("db")]).as_deref(), Some(cycle));
    let itself = "dependency cycle web → web: remove one of the dependencies";
    assert_eq!(error_message(&[], &[dependency("web")]).as_deref(), Some(itself));
    let twice = "duplicate dependency cache: list it once, with one condition";
    assert_eq!(
        error_message(
            &[dependency("cache")],
            &[dependency("cache"), dependency("cache")]
        )
        .as_deref(),
        Some(twice)
    );
}
