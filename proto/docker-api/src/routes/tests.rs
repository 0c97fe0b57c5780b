//! Sends random requests to the Docker API's route table, over a fake cluster that fails every gRPC call with
//! "not found". Each must end in a 4xx response with a JSON message, and never in a panic or a 5xx.

use futures::FutureExt as _;
use http_body_util::{BodyExt as _, Full};
use proptest::prelude::{Strategy, any, proptest};
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;

use crate::{Cluster, handle};

/// Generates a path and query from valid and malformed versions, segments and parameters.
fn target() -> impl Strategy<Value = String> {
    let version = select(&["", "/v1.24", "/v1.56", "/v1.2", "/v99999999999.1", "/v."][..]);
    let kind = select(
        &[
            "services", "tasks", "nodes", "secrets", "configs", "networks", "swarm", "events",
        ][..],
    );
    let rest = "(/(create|update|logs|web|%00|%ff|\\.\\.)){0,2}";
    let query = "((filters|since|version|tail|stdout)=(1|-1|x|%7B|%7B%22id%22:1%7D)&){0,3}";
    (version, kind, rest, query)
        .prop_map(|(version, kind, rest, query)| format!("/docker{version}/{kind}{rest}?{query}"))
}

/// Sends a request, asserts that the response is a 4xx error, and returns its message.
fn client_error(method: &str, target: &str, body: Vec<u8>) -> String {
    let cluster = Cluster::new(None, |_| {
        async { Ok(Status::not_found("not found").into_http()) }.boxed()
    });
    let body = Body::new(Full::new(bytes::Bytes::from(body)));
    let request = http::Request::builder()
        .method(method)
        .uri(target)
        .body(body)
        .unwrap();
    let response = handle(cluster, request).now_or_never().unwrap();
    assert!(response.status().is_client_error(), "{}", response.status());
    let body = response.into_body().collect().now_or_never().unwrap().unwrap();
    let error: Value = serde_json::from_slice(&body.to_bytes()).unwrap();
    error["message"].as_str().unwrap().to_owned()
}

#[test]
fn only_keys_on_which_swarm_would_act_are_refused() {
    let create = |body: &str| client_error("POST", "/docker/secrets/create", body.into());
    assert_eq!(
        create(r#"{"Name": "key", "driver": {"Name": "vault"}}"#),
        "Shoal does not support driver: remove it from the request"
    );
    // This request reaches the cluster.
    let ignored = r#"{"Name": "key", "Id": "1", "version": 3, "Templating": {"Options": {"a": "b"}}}"#;
    assert_eq!(create(ignored), "not found");
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn every_request_gets_a_message_and_no_server_error(
        method in select(&["GET", "POST", "DELETE", "PUT"][..]),
        target in target(),
        body in proptest::prop_oneof![any::<Vec<u8>>(), "\\{(\"(Name|Data|Mode)\":(1|\"a\"|null|\\{\\}))?\\}".prop_map(Vec::from)],
    ) {
        assert!(!client_error(method, &target, body).is_empty());
    }
}
