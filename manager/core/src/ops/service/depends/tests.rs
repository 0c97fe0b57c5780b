//! Tests for dependency validation and ordering.

use shoal_proto::object::service::{ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::{DependencyError, validate};
use crate::fixture::Fixture;

fn spec(name: &str, on: &[&str]) -> ServiceSpec {
    ServiceSpec {
        name: name.to_owned(),
        settings: ServiceSettings {
            depends_on: on
                .iter()
                .map(|on| Dependency::on(*on, Condition::Started))
                .collect(),
            ..ServiceSettings::default()
        },
        template: TaskTemplate::default(),
    }
}

fn sorted_names(services: &[ServiceSpec]) -> Result<Vec<&str>, DependencyError> {
    let nodes = services
        .iter()
        .map(|one| (one.name.as_str(), one.settings.depends_on.as_slice()));
    let order = super::topological_order(&nodes.collect::<Vec<_>>())?;
    Ok(order
        .into_iter()
        .map(|index| services[index].name.as_str())
        .collect())
}

#[test]
fn sorts_dependencies_first() {
    let all = [
        spec("app", &["db", "migrate"]),
        spec("db", &[]),
        spec("migrate", &["DB", "elsewhere"]),
        spec("web", &["app"]),
    ];
    assert_eq!(sorted_names(&all).unwrap(), ["db", "migrate", "app", "web"]);
}

#[test]
fn cycle_error_lists_the_cycle() {
    let all = [
        spec("web", &["a"]),
        spec("a", &["b"]),
        spec("b", &["c"]),
        spec("c", &["a"]),
    ];
    let error_message = sorted_names(&all).unwrap_err().to_string();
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
    fixture.edit_service(db.0, |db| {
        db.settings.depends_on = vec![Dependency::on("web", Condition::Started)];
    });
    let on = |name: &str| Dependency::on(name, Condition::Healthy);
    let optional = Dependency {
        required: false,
        ..on("cache")
    };
    let before = fixture.service("before", 1);
    let mut error_message = |before_on: &[Dependency], wanted: &[Dependency]| {
        fixture.edit_service(before.0, |before| before.settings.depends_on = before_on.to_vec());
        let mut web = spec("web", &[]);
        web.settings.depends_on = wanted.to_vec();
        let checked = validate(
            &fixture.state,
            fixture.state.service(before.0).map(|one| &**one),
            &web,
        );
        checked.err().map(|error| error.to_string())
    };
    assert_eq!(error_message(&[], &[optional]), None);
    assert_eq!(error_message(&[on("cache")], &[on("cache")]), None);
    let missing = "dependency cache does not exist: create it first, or make the dependency optional";
    assert_eq!(error_message(&[], &[on("cache")]).as_deref(), Some(missing));
    let cycle = "dependency cycle web → db → web: remove one of the dependencies";
    assert_eq!(error_message(&[], &[on("db")]).as_deref(), Some(cycle));
    let itself = "dependency cycle web → web: remove one of the dependencies";
    assert_eq!(error_message(&[], &[on("web")]).as_deref(), Some(itself));
    let twice = "duplicate dependency cache: list it once, with one condition";
    assert_eq!(
        error_message(&[on("cache")], &[on("cache"), on("cache")]).as_deref(),
        Some(twice)
    );
}
