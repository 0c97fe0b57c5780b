//! Tests that the commands find a stack's service by one rule, and that the restarts print the same.

use shoal_proto::object::service::Service;
use tempfile::TempDir;

use super::backup::{assert_exit, received};
use super::responses::service_detail;
use super::*;

/// Runs a command in the project `shop`, whose only service has the full name `name` and the id `000…01`.
async fn run_in_shop(name: &str, line: &str) -> (TempDir, Output) {
    let folder = tempfile::tempdir().expect("the directory is created");
    let file = folder.path().join("compose.yaml");
    std::fs::write(file, "name: shop\nservices: {}").expect("a file is written");
    let detail = service_detail(|service: &mut Service| service.name = name.to_owned());
    let row = wire::ServiceDetail::decode(detail.as_slice())
        .expect("the service is valid")
        .row;
    let listing = wire::ListServicesResponse {
        services: Vec::from_iter(row),
        index: 1,
    };
    let status = wire::ClusterStatus {
        level: shoal_proto::level::CURRENT.into(),
        ..Default::default()
    };
    let (folder, child) = start_in(folder, line, move |method| match method {
        "GetClusterStatus" => Ok(status.encode_to_vec()),
        "GetService" => Ok(detail.clone()),
        "ListServices" => Ok(listing.encode_to_vec()),
        "GetStack" => Ok(stack(&[revision(2, 2)])),
        "RestartStack" => Ok(deployed_service("restarted")),
        _ => Ok(Vec::new()),
    });
    (folder, wait_for_exit(child).await)
}

#[tokio::test]
async fn a_short_name_may_start_with_the_name_of_its_stack() {
    for line in ["service inspect shop_db", "service inspect -p shop shop_db"] {
        let (folder, _) = run_in_shop("shop_shop_db", line).await;
        let request: wire::GetRequest = received(&folder, "GetService").expect(line);
        assert_eq!(request.r#ref, "shop_shop_db", "{line}");
    }
}

#[tokio::test]
async fn a_part_of_an_id_selects_a_service_within_a_stack() {
    let (folder, _) = run_in_shop("shop_api", "service inspect -p shop 0001").await;
    let request: wire::GetRequest = received(&folder, "GetService").unwrap();
    assert_eq!(request.r#ref, "shop_api");

    for line in ["restart -d 000", "stack restart -d shop 0001"] {
        let (folder, _) = run_in_shop("shop_api", line).await;
        let request: wire::RestartStackRequest = received(&folder, "RestartStack").expect(line);
        assert_eq!(request.services, ["shop_api"], "{line}");
    }
}

#[tokio::test]
async fn every_quiet_restart_prints_only_the_full_name() {
    for command in [
        "restart",
        "stack restart shop",
        "service restart",
        "service update --force",
    ] {
        for service in ["api", "0001"] {
            let (_, output) = run_in_shop("shop_api", &format!("{command} -q -d {service}")).await;
            assert_exit(&output, 0, "");
            assert_eq!(String::from_utf8_lossy(&output.stdout), "shop_api\n", "{command}");
        }
    }
}

#[tokio::test]
async fn logs_and_why_of_an_unknown_task_id_give_the_command_for_saved_logs() {
    let full_id = TaskId::new(Timestamp::from_ms(1_797_000_000_000), 1).to_string();
    for (reference, hint) in [
        (full_id.as_str(), Some("`shoal service logs --since 2026-12-1")),
        ("k3f9x0q2m7ab", Some("`shoal service logs --since 7d SERVICE`")),
        ("wbe", None),
    ] {
        let message = format!("service or task {reference:?} not found");
        let status = Status::not_found(message.clone());
        let why = run(&format!("why {reference}"), move |method| match method {
            "GetExplanation" => Err(status.clone()),
            _ => Ok(Vec::new()),
        })
        .await;
        let outside = run(&format!("service logs {reference}"), move |method| match method {
            "ReadServiceLogs" => Err(Status::not_found(message.clone())),
            _ => Ok(Vec::new()),
        })
        .await;
        let (_, inside) = run_in_shop("shop_api", &format!("logs {reference}")).await;
        for output in [outside, inside, why] {
            let text = assert_exit(&output, FAILURE, hint.unwrap_or(reference));
            assert_eq!(text.contains("left the history"), hint.is_some(), "{text}");
        }
    }
}

#[tokio::test]
async fn logs_of_a_stack_accept_the_id_of_its_task() {
    let id = TaskId::new(Timestamp::ZERO, 1).to_string();
    let (folder, child) = start(&format!("stack logs shop {id}"), |method| match method {
        "GetStack" => Ok(stack(&[])),
        "ListTasks" => Ok(tasks(TaskState::Running)),
        _ => Ok(Vec::new()),
    });
    wait_for_exit(child).await;
    let request: wire::ReadServiceLogsRequest = received(&folder, "ReadServiceLogs").unwrap();
    assert_eq!(request.refs, [id]);
}
