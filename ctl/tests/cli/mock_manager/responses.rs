//! Encoded responses for the mock manager. They describe a stack `shop` with one service, `shop_api`.

use prost::Message as _;
use serde_json::json;
use shoal_proto::digest::Digest;
use shoal_proto::id::{RevisionId, SecretId, ServiceId, StackId, TaskId, VersionId};
use shoal_proto::object::Meta;
use shoal_proto::object::service::{Revision, Service, ServiceSettings, ServiceSpec, SlotKey, TaskTemplate};
use shoal_proto::object::stack::{Stack, StackRevision};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::spec::container::SecretUse;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;

fn stack_id() -> StackId {
    StackId::new(Timestamp::ZERO, 1)
}

/// Returns a deploy response for revision 2 that creates one network.
pub(super) fn deployed_network() -> Vec<u8> {
    let network = wire::StackChange {
        kind: "network".to_owned(),
        name: "shop_default".to_owned(),
        what: "created".to_owned(),
        ..wire::StackChange::default()
    };
    let response = wire::StackDeployed {
        id: stack_id().to_string(),
        revision: 2,
        changes: vec![network],
        ..wire::StackDeployed::default()
    };
    response.encode_to_vec()
}

/// Returns a stack revision in which the service runs the service revision `service_revision`.
pub(super) fn revision(number: u64, service_revision: u128) -> StackRevision {
    StackRevision {
        number,
        created_at: Timestamp::ZERO,
        deployed_by: "bob".to_owned(),
        services: [(service_id(), RevisionId::new(Timestamp::ZERO, service_revision))].into(),
        settings: Default::default(),
        names: Default::default(),
        restores: None,
        on_failure: Default::default(),
        outcome: None,
        commit: None,
    }
}

/// Returns an encoded stack with the given revisions.
pub(super) fn stack(revisions: &[StackRevision]) -> Vec<u8> {
    let stack = Stack {
        id: stack_id(),
        meta: Meta::default(),
        name: "shop".to_owned(),
        revisions: revisions.to_vec(),
        removed_at: None,
    };
    wire::Stack::from(&stack).encode_to_vec()
}

fn service_id() -> ServiceId {
    ServiceId::new(Timestamp::ZERO, 1)
}

/// Returns a deploy response for revision 2 that applies the change `change` to the service.
pub(super) fn deployed_service(change: &str) -> Vec<u8> {
    let service = wire::StackChange {
        kind: "service".to_owned(),
        name: "shop_api".to_owned(),
        id: service_id().to_string(),
        what: change.to_owned(),
        ..wire::StackChange::default()
    };
    let response = wire::StackDeployed {
        id: stack_id().to_string(),
        revision: 2,
        changes: vec![service],
        ..wire::StackDeployed::default()
    };
    response.encode_to_vec()
}

/// Returns a listing of the stack's only service, which already has a good revision.
pub(super) fn services() -> Vec<u8> {
    let revision = RevisionId::new(Timestamp::ZERO, 2).to_string();
    let service = json!({
        "id": service_id().to_string(),
        "meta": Meta::default(),
        "name": "shop_api",
        "stack": stack_id().to_string(),
        "settings": ServiceSettings::default(),
        "setting_writers": {},
        "revision": revision,
        "previous_revision": null,
        "good_revision": revision,
        "last_revision_number": 2,
        "previous_settings": null,
        "rollout": null,
        "removed_at": null,
    });
    let service: Service = serde_json::from_value(service).expect("the JSON is a valid service");
    let row = wire::ServiceRow {
        service: Some((&service).into()),
        desired_tasks: 1,
        status: Some(wire::ServiceHealth {
            updated_slots: 1,
            ..wire::ServiceHealth::default()
        }),
        ..wire::ServiceRow::default()
    };
    let services = wire::ListServicesResponse {
        services: vec![row],
        index: 1,
    };
    services.encode_to_vec()
}

/// Returns the stack's only service after `edit`, with a revision that runs `api:2`.
pub(super) fn service_detail(edit: impl FnOnce(&mut Service)) -> Vec<u8> {
    let mut listing = wire::ListServicesResponse::decode(&*services()).expect("the listing is valid");
    let mut row = listing.services.remove(0);
    let stored = row.service.take().expect("the row has a service");
    let mut service = Service::try_from(stored).expect("the service is valid");
    edit(&mut service);
    row.service = Some((&service).into());
    let mut template = TaskTemplate::default();
    template.container.image = "api:2".to_owned();
    let revision = Revision {
        id: service.revision,
        meta: Meta::default(),
        service: service.id,
        number: 2,
        digest: Digest::of(template.container.image.as_bytes()),
        template: template.into(),
    };
    let detail = wire::ServiceDetail {
        row: Some(row),
        revision: Some(wire::Revision::from(&revision)),
        ..wire::ServiceDetail::default()
    };
    detail.encode_to_vec()
}

/// Returns a listing of the service's only task, in the given state.
pub(super) fn tasks(state: TaskState) -> Vec<u8> {
    let revision = RevisionId::new(Timestamp::ZERO, 2);
    let task = Task {
        id: TaskId::new(Timestamp::ZERO, 1),
        meta: Meta::default(),
        plan: TaskPlan::new(service_id(), SlotKey::Number(1), revision, DesiredState::Running),
        status: TaskStatus {
            state,
            ..TaskStatus::default()
        },
    };
    let row = wire::TaskRow {
        task: Some((&task).into()),
        service_name: "shop_api".to_owned(),
        up_to_date: true,
        ..wire::TaskRow::default()
    };
    let tasks = wire::ListTasksResponse {
        tasks: vec![row],
        index: 1,
    };
    tasks.encode_to_vec()
}

/// Returns a template that uses version `version` of the secret `shop_key`.
pub(super) fn template_with_secret(version: u128) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.container.image = "api:2".to_owned();
    template.container.secrets.push(SecretUse {
        secret: Some(SecretId::new(Timestamp::ZERO, 1)),
        version: Some(VersionId::new(Timestamp::ZERO, version)),
        ..SecretUse::as_variable("shop_key".to_owned(), "KEY".to_owned())
    });
    template
}

/// Returns the plan of a rollback that takes the service from version 2 of its secret to version 1.
pub(super) fn secret_rollback() -> Vec<u8> {
    let spec = |version: u128| ServiceSpec {
        name: "shop_api".to_owned(),
        settings: ServiceSettings::default(),
        template: template_with_secret(version),
    };
    let mut plan = wire::StackDeployed::decode(&*deployed_service("rolled back")).expect("the plan is valid");
    plan.changes[0].before = Some((&spec(2)).into());
    plan.changes[0].after = Some((&spec(1)).into());
    plan.encode_to_vec()
}
