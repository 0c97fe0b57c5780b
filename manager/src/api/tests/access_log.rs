//! Tests who may read which requests with `ReadAccessLog`, the API behind `shoal ingress logs`.

use shoal_proto::wire;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::FakeAgent;
use super::bulk_agent::send_heartbeats;
use super::operators::{assert_fails, local_admin, named_operator};
use super::roles::deploy_shop_and_billing;
use crate::tests::fixture::TestManager;

/// Responds to each search with all of `entries`, whatever its filters are.
async fn serve_entries(mut agent: FakeAgent, entries: Vec<wire::AccessLogEntry>) {
    tokio::spawn(send_heartbeats(agent.client.clone(), agent.welcome.clone()));
    let bulk_id = agent
        .next_matching(|message| match message {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, outgoing) = mpsc::channel(4);
    let send = async |message| {
        let message = Some(message);
        up.send(wire::BulkUp { message }).await.unwrap();
    };
    send(Up::Attach(bulk_id)).await;
    let bulk = agent.client.bulk(ReceiverStream::new(outgoing)).await;
    let mut down = bulk.unwrap().into_inner();
    while let Ok(Some(command)) = down.message().await {
        let (request, error) = (command.request, String::new());
        send(Up::AccessLog(wire::AccessLogFound {
            request,
            entries: entries.clone(),
            stopped_at_ns: 0,
        }))
        .await;
        send(Up::End(wire::BulkEnd { request, error })).await;
    }
}

fn query(limit: u32) -> wire::ReadAccessLogRequest {
    wire::ReadAccessLogRequest {
        limit,
        ..Default::default()
    }
}

#[tokio::test]
async fn deployer_reads_only_its_own_requests_and_a_lost_node_is_a_warning() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    deploy_shop_and_billing(&mut admin).await;
    let mut viewer = named_operator(&fixture, "vic", "viewer", &[]).await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let mut stranger = named_operator(&fixture, "bob", "deployer", &["blog"]).await;
    let state = fixture.manager.store.state();
    let id_of = |name: &str| state.service_named(name).unwrap().id.to_string();
    let entry = |at_ns, path: &str, service_id| wire::AccessLogEntry {
        at_ns,
        path: path.to_owned(),
        service_id,
        ..Default::default()
    };
    let entries = vec![
        entry(3, "/shop", id_of("shop_web")),
        entry(2, "/billing", id_of("billing_web")),
        entry(1, "/unrouted", String::new()),
    ];
    drop(FakeAgent::join(&fixture, "host2").await);
    let agent = tokio::spawn(serve_entries(FakeAgent::join(&fixture, "host1").await, entries));

    let paths = |log: &wire::AccessLog| {
        log.entries
            .iter()
            .map(|entry| entry.path.as_str())
            .collect::<String>()
    };
    let all = admin.read_access_log(query(10)).await.unwrap().into_inner();
    assert_eq!(paths(&all), "/unrouted/billing/shop");
    assert_eq!(all.entries[0].node_name, "host1");
    assert!(
        all.warnings[0].starts_with("cannot read the access log of node host2: "),
        "{all:?}"
    );
    let own = deployer.read_access_log(query(10)).await.unwrap().into_inner();
    assert_eq!(paths(&own), "/shop");
    // The log is off, so an empty result is an error.
    assert_fails(
        stranger.read_access_log(query(10)).await,
        Code::FailedPrecondition,
        &["--access-log on"],
    );
    assert_fails(
        viewer.read_access_log(query(10)).await,
        Code::PermissionDenied,
        &["deployer"],
    );
    assert_fails(
        admin.read_access_log(query(1_001)).await,
        Code::InvalidArgument,
        &["--until"],
    );
    agent.abort();
    fixture.manager.stop().await;
}
