//! Tests of `shoal route`, `shoal ingress` and `shoal cert`, and of a deploy with routes.

use shoal_proto::object::ingress::IngressSettings;
use shoal_proto::spec::route::Route;

use super::*;

const DEPLOY_ROUTED: &str = "stack deploy --resolve-image never -c routed.yaml shop";

fn health(state: &str, reason: &str) -> wire::Health {
    wire::Health {
        state: state.to_owned(),
        reason: reason.to_owned(),
        since_ms: 0,
    }
}

fn stored_settings() -> IngressSettings {
    IngressSettings {
        constraints: vec!["node.role == worker".to_owned()],
        ..IngressSettings::DEFAULT
    }
}

/// Responds as a cluster with one route, which lacks its certificate.
fn routed(method: &str) -> Vec<u8> {
    match method {
        "GetClusterStatus" => wire::ClusterStatus {
            level: 4,
            ..Default::default()
        }
        .encode_to_vec(),
        "GetIngress" => wire::IngressStatus {
            settings: Some((&stored_settings()).into()),
            nodes: Vec::new(),
        }
        .encode_to_vec(),
        "DeployStack" => deployed_network(),
        "GetStack" => stack(&[revision(2, 2)]),
        "ListRoutes" => {
            let routes = vec![wire::RouteRow {
                route: Some((&Route::new("shop.test", 80)).into()),
                url: "https://shop.test".to_owned(),
                service: "shop_web".to_owned(),
                tasks: vec!["shop_web.1".to_owned()],
                health: Some(health("down", "no certificate")),
                ..Default::default()
            }];
            wire::ListRoutesResponse { routes }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}

#[track_caller]
fn assert_outcome(output: &Output, code: i32, expected: &str) {
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains(expected), "{text}");
    assert_eq!(output.status.code(), Some(code), "{text}");
}

#[tokio::test]
async fn commands_show_routes_and_settings() {
    for (line, expected) in [
        (
            DEPLOY_ROUTED,
            "shop_web is at https://shop.test (down: no certificate)\n",
        ),
        (
            "route ls --stale",
            "https://shop.test   shop_web   1       open     none          down: no certificate\n",
        ),
        ("route ls --format {{.Host}}={{.Health}}", "shop.test=down\n"),
        ("ingress status", "Constraints:     node.role == worker\n"),
    ] {
        assert_outcome(&run(line, |method| Ok(routed(method))).await, 0, expected);
    }
}

#[tokio::test]
async fn a_hostname_of_another_stack_is_reported_with_its_line() {
    let output = run(DEPLOY_ROUTED, |method| match method {
        "DeployStack" => Err(Status::failed_precondition(
            "hostname shop.test belongs to stack blog",
        )),
        _ => Ok(routed(method)),
    });
    assert_outcome(&output.await, FAILURE, "routed.yaml:4:");
}

#[tokio::test]
async fn an_older_manager_is_named_as_the_cause() {
    for line in ["route ls", "cert ls", "ingress acme disable"] {
        let output = run(line, |_| {
            Err(Status::permission_denied("the call is not in the call table"))
        });
        assert_outcome(&output.await, FAILURE, "a manager is too old");
    }
}

#[tokio::test]
async fn an_update_edits_the_settings_that_it_read() {
    let line = "ingress update --http-port 8080 --constraint-rm node.role==worker --trusted-proxy-add ::1 --trusted-proxy-add ::1/128";
    let (folder, child) = start(line, |method| Ok(routed(method)));
    assert_outcome(&wait_for_exit(child).await, 0, "8080 (HTTP), 443 (HTTPS)");
    let request = std::fs::read(folder.path().join("UpdateIngress")).unwrap();
    let request = wire::UpdateIngressRequest::decode(&*request).unwrap();
    let mut settings = IngressSettings::DEFAULT;
    settings.proxy.http_port = 8080;
    settings.proxy.trusted_proxies = vec!["::1".to_owned()];
    assert_eq!(request.settings, Some((&settings).into()));
    assert_eq!(request.expected, Some((&stored_settings()).into()));
    assert!(!request.accept_terms);
}

#[tokio::test]
async fn invalid_arguments_are_usage_errors() {
    for (line, expected) in [
        ("ingress update", "--http-port"),
        ("ingress update --trusted-proxy-rm ::1", "do not contain ::1"),
        (
            "ingress acme enable --directory https://ca.test",
            "--accept-terms",
        ),
        (
            "ingress acme enable --directory http://ca.test --accept-terms",
            "https://",
        ),
        (
            "cert add --cert new.env --key new.env",
            "new.env has no certificate",
        ),
        (
            "cert add --cert absent.pem --key new.env",
            "cannot read absent.pem",
        ),
    ] {
        assert_outcome(&run(line, |method| Ok(routed(method))).await, USAGE, expected);
    }
}

#[tokio::test]
async fn renew_waits_for_the_end_of_the_order() {
    for (flags, end, code, expected) in [
        ("", health("healthy", ""), 0, "ordering\nissued"),
        ("", health("degraded", "rate limit"), FAILURE, "rate limit"),
        (" --detach", health("degraded", ""), 0, "shop.test"),
        (" --timeout 50ms", health("updating", ""), TIMED_OUT, "timed out"),
    ] {
        let polls = AtomicUsize::new(0);
        let responder = move |method: &str| {
            if method != "ListCertificates" {
                return Ok(Vec::new());
            }
            let health = match polls.fetch_add(1, Ordering::Relaxed) {
                0 => health("updating", "ordering"),
                _ => end.clone(),
            };
            let certificates = vec![wire::CertificateRow {
                name: "shop.test".to_owned(),
                health: Some(health),
                ..Default::default()
            }];
            Ok(wire::ListCertificatesResponse { certificates }.encode_to_vec())
        };
        assert_outcome(
            &run(&format!("cert renew Shop.test{flags}"), responder).await,
            code,
            expected,
        );
    }
}
