//! The service specs that a case deploys.

use shoal_proto::object::release::{ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::{IngressPort, SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{UpdateOrder, UpdatePolicy};
use shoal_proto::spec::container::{BindRecursion, HealthCheck, Mount, MountKind};
use shoal_proto::spec::data::{DataMark, DataScope};
use shoal_proto::spec::route::Route;
use shoal_proto::spec::separation::Separation;

use super::application::{Application, image};
use super::case::{Case, Room, Storage};
use super::migration;
use crate::services::IMAGES;

pub(super) const SERVICE: &str = "web";
pub(super) const RIVAL: &str = "rival";

/// The memory of a simulated host.
const HOST_MEMORY_BYTES: u64 = 4 << 30;

/// Returns the service under test.
pub(super) fn service(case: &Case, version: usize, application: Application, port: u16) -> ServiceSpec {
    let mut spec = plain(case, SERVICE, image(version), case.replicas);
    // Each node has files of its own here. The data check covers a host path with which a service stays.
    if case.storage == Some(Storage::Bind) {
        spec.settings.data.push(DataMark {
            path: mount(Storage::Bind).destination,
            scope: DataScope::PerNode,
        });
    }
    let ServiceSpec {
        settings, template, ..
    } = &mut spec;
    if case.is_global {
        settings.mode = SchedulingMode::Global;
    }
    settings.update = case.update.clone();
    if case.update.order != UpdateOrder::Auto {
        settings.rollback = UpdatePolicy {
            order: case.update.order,
            ..UpdatePolicy::default().at_fourth_level()
        };
    }
    settings.restart.max_attempts = case.max_attempts as u64;
    settings.min_available = case.min_available as u64;
    settings.priority = case.priority;
    settings
        .depends_on
        .extend(case.has_migration.then(migration::dependency));
    settings
        .apart_from
        .extend(case.is_apart.then(|| Separation::by_node(RIVAL)));
    settings.release = case.release.map(|strategy| {
        let weight = if strategy == Strategy::Canary { 50 } else { 0 };
        Box::new(ReleasePolicy {
            steps: vec![ReleaseStep {
                weight,
                pause_ms: Some(12_000),
            }],
            keep_old_ms: 15_000,
            ..ReleasePolicy::new(strategy)
        })
    });
    if !case.is_unexposed {
        settings.routes.push(Route {
            plain_http: true,
            ..Route::new("web.test", port)
        });
        settings.ingress_ports.push(IngressPort::tcp(8_080, port));
    }
    let health = HealthCheck {
        test: vec!["CMD".to_owned(), "check".to_owned()],
        ..HealthCheck::default()
    };
    template.container.health = (!case.is_unchecked).then_some(health);
    template.container.mounts.extend(case.storage.map(mount));
    template.placement.max_replicas_per_node = u64::from(case.room == Room::OnePerNode);
    if application == Application::WrongConstraint {
        template
            .placement
            .constraints
            .push("node.platform.os==linx".to_owned());
    }
    spec
}

/// Returns a service whose replicas are as large as those of the service under test.
pub(super) fn rival(case: &Case) -> ServiceSpec {
    plain(case, RIVAL, IMAGES[0].to_owned(), usize::from(case.is_apart))
}

fn plain(case: &Case, name: &str, image: String, replicas: usize) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    template.container.image = image;
    if case.room == Room::Full {
        template.resources.reservations.memory_bytes = HOST_MEMORY_BYTES / case.places_per_node() as u64;
    }
    let mode = SchedulingMode::Replicated {
        replicas: replicas as u64,
    };
    ServiceSpec {
        name: name.to_owned(),
        settings: ServiceSettings {
            mode,
            ..ServiceSettings::default()
        },
        template,
    }
}

pub(super) fn mount(storage: Storage) -> Mount {
    let kind = match storage {
        Storage::Bind => MountKind::Bind {
            source: "/srv".to_owned(),
            propagation: String::new(),
            create: false,
            recursion: BindRecursion::default(),
        },
        Storage::Volume => MountKind::volume("data"),
    };
    Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind,
    }
}
