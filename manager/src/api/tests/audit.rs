//! Tests the audit log on the leader and on a follower: records of changes, token disclosures and denied
//! requests.
//!
//! `TestManager` is a real manager. `named_operator` adds an operator with a name and a role through that
//! manager's local socket, and returns its client.

use shoal_identity::Role;
use shoal_proto::wire;

use super::operators::{Control, local_admin, named_operator, new_request_id, remove_request};
use super::roles::{deploy_request_with_password, deploy_shop_and_billing};
use crate::clock::system_now;
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::TestManager;

/// Returns the matching records as `RESULT | ACTION | OBJECT`. Also checks that they do not contain the
/// password that `deploy_request_with_password` puts into a stack.
async fn audit_lines(admin: &mut Control, filter: &str) -> Vec<String> {
    let request = wire::ListAuditRecordsRequest {
        filters: vec![filter.to_owned()],
        ..Default::default()
    };
    let records = admin
        .list_audit_records(request)
        .await
        .unwrap()
        .into_inner()
        .records;
    assert!(!format!("{records:?}").contains("hunter2"), "{records:?}");
    let line =
        |record: &wire::AuditRecord| format!("{:?} | {} | {}", record.result(), record.action, record.object);
    records.iter().map(line).collect()
}

#[tokio::test]
async fn changes_disclosures_and_rejections_are_recorded_once() {
    let fixture = TestManager::init().await;
    let mut ann = named_operator(&fixture, "ann", "admin", &[]).await;
    // Make a series of audited calls. The second deploy is a retry, and adds no record.
    let deploy = deploy_request_with_password("shop");
    for _attempt in 0..2 {
        ann.deploy_stack(deploy.clone()).await.unwrap();
    }
    let id = fixture
        .manager
        .store
        .machine
        .state()
        .service_named("shop_web")
        .unwrap()
        .id
        .to_string();
    ann.read_service_logs(wire::ReadServiceLogsRequest {
        r#ref: id.clone(),
        ..Default::default()
    })
    .await
    .unwrap();
    ann.get_join_token(wire::GetJoinTokenRequest {
        role: "manager".to_owned(),
        ..Default::default()
    })
    .await
    .unwrap();
    ann.autolock(wire::AutolockRequest::default()).await.unwrap();
    let status = ann
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap();
    let mut spec = status.into_inner().spec.unwrap();
    spec.set_privileged(wire::Privileged::Refuse);
    spec.address_pools = vec!["172.20.0.0/14".to_owned()];
    ann.update_cluster(wire::UpdateClusterRequest {
        request_id: new_request_id(),
        spec: Some(spec),
        version: 0,
        ingress_subnet: String::new(),
        keep_open: String::new(),
    })
    .await
    .unwrap();
    ann.backup_cluster(wire::BackupClusterRequest {}).await.unwrap();
    ann.remove_service(remove_request(&id)).await.unwrap();
    ann.remove_secret(remove_request("absent")).await.unwrap_err();
    // Ordinary reads, such as the cluster status, are not recorded. The removal by id is recorded by name.
    let expected = [
        "Ok | stack deploy shop | stack shop, service shop_web",
        "Ok | service logs | service shop_web",
        "Ok | cluster join-token manager | cluster",
        "Ok | cluster unlock-key | cluster",
        "Ok | cluster update address_pools=172.20.0.0/14 privileged=refuse | cluster",
        "Ok | cluster backup | cluster",
        "Ok | service rm shop_web | service shop_web",
        "Failed | secret rm absent | secret absent",
    ];
    assert_eq!(audit_lines(&mut ann, "operator=ann").await, expected);
    // `first` is the manager's hostname.
    let added = audit_lines(&mut ann, "source=socket:first").await;
    assert_eq!(added, ["Ok | operator add --role admin ann | operator ann"]);
    // A join with a wrong token is recorded as denied. The fixture joins with the hostname `worker`.
    let wrong_token =
        shoal_identity::JoinToken::new(fixture.authority().root().digest(), Role::Worker, [0; 20]);
    fixture.join(&wrong_token, Role::Worker).await.unwrap_err();
    assert_eq!(
        audit_lines(&mut ann, "result=denied").await,
        ["Denied | join worker | "]
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn records_a_deployers_change_and_its_denial_in_another_stack() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    deploy_shop_and_billing(&mut admin).await;
    let mut ann = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    ann.remove_config(remove_request("shop_conf")).await.unwrap();
    ann.remove_config(remove_request("billing_conf"))
        .await
        .unwrap_err();
    let mut lines = audit_lines(&mut admin, "operator=ann").await;
    // Both records may have the same time.
    lines.sort();
    let expected = [
        "Denied | config rm billing_conf | config billing_conf",
        "Ok | config rm shop_conf | config shop_conf",
    ];
    assert_eq!(lines, expected);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn node_update_records_what_changed() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    let update = wire::UpdateNodeRequest {
        request_id: new_request_id(),
        r#ref: fixture.manager.store.node.to_string(),
        availability: "drain".to_owned(),
        labels_add: [("zone".to_owned(), "a".to_owned())].into(),
        ..Default::default()
    };
    admin.update_node(update).await.unwrap();
    let lines = audit_lines(&mut admin, "result=ok").await;
    let action = "Ok | node update --availability drain --label-add zone=a ";
    assert!(lines.iter().any(|line| line.starts_with(action)), "{lines:?}");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rename_is_found_by_the_old_name() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    named_operator(&fixture, "vic", "viewer", &[]).await;
    let rename = wire::UpdateOperatorRequest {
        request_id: new_request_id(),
        r#ref: "vic".to_owned(),
        name: "val".to_owned(),
        ..Default::default()
    };
    admin.update_operator(rename).await.unwrap();
    let lines = audit_lines(&mut admin, "object=operator vic").await;
    assert!(
        lines
            .iter()
            .any(|line| line.ends_with("| operator val, operator vic")),
        "{lines:?}"
    );
    fixture.manager.stop().await;
}

/// Returns the records of the operator `ann` in a time range. Zero means no bound.
async fn records_between(admin: &mut Control, since_ms: u64, until_ms: u64) -> Vec<wire::AuditRecord> {
    let request = wire::ListAuditRecordsRequest {
        filters: vec!["operator=ann".to_owned()],
        since_ms,
        until_ms,
        ..Default::default()
    };
    let response = admin.list_audit_records(request).await.unwrap();
    response.into_inner().records
}

#[tokio::test]
async fn remote_record_has_its_source_address_and_is_selected_by_time() {
    let fixture = TestManager::init().await;
    let mut ann = named_operator(&fixture, "ann", "admin", &[]).await;
    let start_ms = system_now().as_ms();
    ann.deploy_stack(deploy_request_with_password("shop"))
        .await
        .unwrap();
    let records = records_between(&mut ann, 0, 0).await;
    assert_eq!(records.len(), 1, "{records:?}");
    assert_eq!(records[0].source, "tunnel:first");
    let at_ms = records[0].at_ms;
    assert!((start_ms..=system_now().as_ms()).contains(&at_ms), "{records:?}");

    // Both bounds are inclusive.
    assert_eq!(records_between(&mut ann, at_ms, at_ms).await, records);
    assert!(records_between(&mut ann, at_ms + 1, 0).await.is_empty());
    assert!(records_between(&mut ann, 0, at_ms - 1).await.is_empty());
    fixture.manager.stop().await;
}

#[tokio::test]
async fn records_a_retried_request_that_discloses_a_token() {
    let fixture = TestManager::init().await;
    let mut ann = named_operator(&fixture, "ann", "admin", &[]).await;
    let rotation = wire::GetJoinTokenRequest {
        request_id: new_request_id(),
        role: "worker".to_owned(),
        rotate: true,
        ..Default::default()
    };
    for _attempt in 0..2 {
        ann.get_join_token(rotation.clone()).await.unwrap();
    }
    // The retry rotates nothing, but it returns the token, so it is recorded as a read.
    let expected = [
        "Ok | cluster join-token --rotate worker | cluster",
        "Ok | cluster join-token worker | cluster",
    ];
    assert_eq!(audit_lines(&mut ann, "operator=ann").await, expected);
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_denials_and_local_callers_on_a_follower() {
    let leader = TestManager::init().await;
    let follower = leader.add_manager("second").await;
    let mut vic = named_operator(&follower, "vic", "viewer", &[]).await;
    vic.remove_stack(remove_request("shop")).await.unwrap_err();
    let machine = follower.manager.store.machine.clone();
    let records = || machine.state().audit_records().collect::<Vec<_>>();
    eventually("the denial is replicated", || {
        records().iter().any(|record| record.operator == "vic")
    })
    .await;
    assert_eq!(
        audit_lines(&mut local_admin(&leader).await, "operator=vic").await,
        ["Denied | stack rm shop | stack shop"]
    );
    // `vic` was added through the follower's socket. That record names the Unix user and the manager.
    let added = records()
        .into_iter()
        .find(|record| record.action.starts_with("operator add"))
        .unwrap();
    let user = std::process::Command::new("id")
        .arg("-un")
        .output()
        .unwrap()
        .stdout;
    assert_eq!(
        added.operator,
        format!("local:{}", String::from_utf8_lossy(&user).trim())
    );
    assert_eq!(added.source, "socket:second");
    follower.manager.stop().await;
    leader.manager.stop().await;
}

#[tokio::test]
async fn aggregates_a_flood_of_denials() {
    const CALLS: u64 = 500;
    let fixture = TestManager::init().await;
    let mut vic = named_operator(&fixture, "vic", "viewer", &[]).await;
    for number in 0..CALLS {
        vic.remove_stack(remove_request(&format!("stack{number}")))
            .await
            .unwrap_err();
    }
    let request = wire::ListAuditRecordsRequest {
        filters: vec!["operator=vic".to_owned()],
        ..Default::default()
    };
    let records = local_admin(&fixture)
        .await
        .list_audit_records(request)
        .await
        .unwrap()
        .into_inner()
        .records;
    // Beyond ten different denials in one interval, the rest are only counted, in a record "other calls".
    assert_eq!(records.iter().map(|record| record.count).sum::<u64>(), CALLS);
    assert!(
        records.iter().any(|record| record.action == "other calls"),
        "{records:?}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn concurrent_writes_each_get_their_own_result_and_record() {
    let fixture = TestManager::init().await;
    let ann = named_operator(&fixture, "ann", "admin", &[]).await;
    let login = async |number: usize| {
        let host = format!("registry-{number}.example");
        let request = wire::LoginRegistryRequest {
            request_id: new_request_id(),
            credential: Some(wire::RegistryCredential {
                host: host.clone(),
                username: "ann".to_owned(),
                password: "hunter2".to_owned(),
            }),
        };
        (
            host,
            ann.clone()
                .login_registry(request)
                .await
                .unwrap()
                .into_inner()
                .index,
        )
    };
    let logins = futures::future::join_all((0..40).map(login)).await;
    let state = fixture.manager.store.state();
    let lines = audit_lines(&mut ann.clone(), "operator=ann").await;
    for (host, index) in logins {
        assert_eq!(state.registry(&host).unwrap().meta.changed_at, index);
        assert_eq!(
            lines.iter().filter(|line| line.contains(&host)).count(),
            1,
            "{lines:?}"
        );
    }
    fixture.manager.stop().await;
}

#[tokio::test]
async fn denial_shows_an_objects_name_only_to_a_current_operator() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    deploy_shop_and_billing(&mut admin).await;
    let mut viewer = named_operator(&fixture, "vera", "viewer", &[]).await;
    let state = fixture.manager.store.state();
    let id = state.service_named("shop_web").unwrap().id.to_string();

    let denial = viewer.remove_service(remove_request(&id)).await.unwrap_err();
    assert!(denial.message().contains("service rm shop_web"), "{denial}");

    admin.revoke_operator(remove_request("vera")).await.unwrap();
    let denial = viewer.remove_service(remove_request(&id)).await.unwrap_err();
    assert!(denial.message().contains(&format!("service rm {id}")), "{denial}");
    fixture.manager.stop().await;
}
