//! Tests the consent that a rollback needs for an earlier value of a secret.

use std::process::Output;

use prost::Message as _;
use shoal_proto::digest::Digest;
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::Meta;
use shoal_proto::object::service::Revision;
use shoal_proto::object::stack::DeployState::{Converged, Failed, InProgress};
use shoal_proto::object::stack::{DeployOutcome, DeployState, StackRevision};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::Status;

use super::backup::assert_exit;
use super::responses::{revision, secret_rollback, service_detail, stack, template_with_secret};
use super::{USAGE, start, wait_for_exit};

const COMMANDS: [&str; 2] = [
    "stack rollback -d --to 1 shop",
    "service rollback -d --to 1 shop_api",
];
const QUESTION: &str =
    "shop_api an earlier version of the secret shop_key, and the earlier value may have been revoked";

fn revision_id(number: u64) -> RevisionId {
    RevisionId::new(Timestamp::ZERO, number.into())
}

/// Returns a revision of the service. The first has version 1 of the secret, and the others have version 2.
fn service_revision(number: u64) -> wire::Revision {
    wire::Revision::from(&Revision {
        id: revision_id(number),
        meta: Meta::default(),
        service: ServiceId::new(Timestamp::ZERO, 1),
        number,
        digest: Digest::of(number.to_string().as_bytes()),
        template: template_with_secret(number.min(2).into()).into(),
    })
}

/// Runs a rollback after deploys that ended in `states`, each with a new revision of the service. `good` is the number of
/// its good revision. Returns the output, and whether the command requested a change.
async fn roll_back(command: &str, states: &[DeployState], good: u64) -> (Output, bool) {
    let newest = states.len() as u64;
    let deploys = (1..=newest).zip(states).map(|(number, state)| StackRevision {
        outcome: Some(DeployOutcome {
            state: *state,
            since: Timestamp::ZERO,
            failure: None,
        }),
        ..revision(number, number.into())
    });
    let history = stack(&Vec::from_iter(deploys));
    let encoded = service_detail(|service| {
        service.revision = revision_id(newest);
        service.previous_revision = Some(revision_id(newest - 1));
        service.good_revision = Some(revision_id(good));
    });
    let mut detail = wire::ServiceDetail::decode(&*encoded).expect("the service is valid");
    detail.revision = Some(service_revision(newest));
    let listing = wire::ListServicesResponse {
        services: Vec::from_iter(detail.row.clone()),
        index: 1,
    };
    let revisions = wire::ListRevisionsResponse {
        revisions: (1..=newest).map(service_revision).collect(),
    };
    let (folder, child) = start(command, move |method| {
        Ok(match method {
            "GetStack" => history.clone(),
            "GetService" => detail.encode_to_vec(),
            "ListServices" => listing.encode_to_vec(),
            "ListRevisions" => revisions.encode_to_vec(),
            "RollbackStack" => secret_rollback(),
            _ => Vec::new(),
        })
    });
    let output = wait_for_exit(child).await;
    let is_requested = |method: &str| folder.path().join(method).exists();
    if command.starts_with("stack") {
        assert!(!is_requested("GetService"), "the plan has the specs");
    }
    let is_write = std::fs::read(folder.path().join("RollbackStack")).is_ok_and(|sent| {
        !wire::RollbackStackRequest::decode(&*sent)
            .expect("the request is valid")
            .dry_run
    });
    (output, is_write || is_requested("RollbackService"))
}

#[tokio::test]
async fn secret_that_a_converged_deploy_replaced_needs_consent() {
    for command in COMMANDS {
        for states in [&[Converged, Converged][..], &[Converged, Converged, Failed][..]] {
            let (output, has_changed) = roll_back(command, states, 2).await;
            let text = assert_exit(&output, USAGE, QUESTION);
            assert!(
                text.contains("--yes") && text.contains("deploy the earlier code"),
                "{text}"
            );
            assert!(!has_changed, "{command}");
        }
        let (output, has_changed) = roll_back(&format!("{command} --yes"), &[Converged; 2], 2).await;
        assert_exit(&output, 0, QUESTION);
        assert!(has_changed, "{command}");
    }
    let (output, _) = roll_back("service update -d --rollback shop_api", &[Converged; 2], 2).await;
    assert_exit(&output, USAGE, "pass --yes to `shoal service rollback`");
}

#[tokio::test]
async fn rollback_of_an_unconverged_deploy_only_warns_about_a_secret() {
    for command in COMMANDS {
        // With the good revision 2, the deploy has failed in another service, or still waits for one.
        for (state, good) in [(Failed, 1), (InProgress, 1), (Failed, 2), (InProgress, 2)] {
            let (output, has_changed) = roll_back(command, &[Converged, state], good).await;
            assert_exit(&output, 0, "shop_key: check that its value is still valid");
            assert!(has_changed, "{command}");
        }
    }
}

#[tokio::test]
async fn service_that_cannot_be_read_is_not_rolled_back_unchecked() {
    let (folder, child) = start(COMMANDS[1], |method| match method {
        "GetService" => Err(Status::internal("the read has failed")),
        _ => Ok(Vec::new()),
    });
    assert_exit(&wait_for_exit(child).await, 1, "the read has failed");
    assert!(!folder.path().join("RollbackService").exists());
}
