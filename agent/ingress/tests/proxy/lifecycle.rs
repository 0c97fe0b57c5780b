//! Releases, failing tasks, and restarts of the agent and the proxy.

use std::collections::BTreeMap;

use shoal_proto::ingress::proxy::ProxyEvent;
use shoal_proto::object::target::{TargetOverride, TargetPorts};
use tokio::io::AsyncWriteExt;

use crate::rig::{REFUSING_TASK, Rig, exchange, read_to_end, read_until, request, send, soon};
use crate::task::routed;

/// Sums the reports until the worker exits: the responses by class, and each task's total and errors.
async fn traffic(rig: &mut Rig) -> ([u64; 5], Vec<(u64, u64)>) {
    let (mut classes, mut by_task) = ([0; 5], BTreeMap::new());
    while let Some(ProxyEvent::Traffic { routes, tasks, .. }) = rig.event().await {
        for route in routes {
            assert_eq!((&*route.service, &*route.route), ("web", "plain.test"));
            classes = std::array::from_fn(|class| classes[class] + route.responses[class]);
        }
        for task in tasks {
            let (total, errors) = by_task.entry(task.task).or_insert((0, 0));
            *total += task.total;
            *errors += task.errors;
        }
    }
    (classes, by_task.into_values().collect())
}

#[tokio::test]
async fn weights_are_exact_on_one_connection_across_commands() {
    let mut rig = Rig::start().await;
    let mut client = rig.connect().await;
    rig.service.preview = vec![routed(2)];
    for weight in [10, 100, 0] {
        rig.service.preview_weight = weight;
        let mut previews = 0;
        for _ in 0..20 {
            rig.apply().await;
            previews += u32::from(
                exchange(&mut client, &request("GET", "/", &[]))
                    .await
                    .header("task")
                    == "2",
            );
        }
        assert_eq!(previews * 5, weight);
    }
    rig.service.live.clear();
    rig.apply().await;
    assert_eq!(rig.get("/", &[]).await.status(), 503);
}

#[tokio::test]
async fn a_removed_task_finishes_its_request_and_keeps_no_connection() {
    let mut rig = Rig::start().await;
    let mut busy = rig.connect().await;
    exchange(&mut busy, &(request("POST", "/", &["Content-Length: 2"]) + "a")).await;
    rig.get("/", &[]).await;
    rig.service.live = vec![routed(2)];
    rig.apply().await;
    assert_eq!(rig.get("/", &[]).await.header("task"), "2");
    soon(rig.connections.wait_for(|open| *open == 1)).await.unwrap();
    send(&mut busy, "b").await;
    read_until(&mut busy, "ab").await;
    soon(rig.connections.wait_for(|open| *open == 0)).await.unwrap();
}

#[tokio::test]
async fn an_unsent_request_moves_to_another_task() {
    let mut rig = Rig::start().await;
    rig.service.live.push(routed(REFUSING_TASK));
    rig.apply().await;
    for _ in 0..6 {
        let mut client = rig.connect().await;
        exchange(
            &mut client,
            &(request("POST", "/", &["Content-Length: 4", "Connection: close"]) + "data"),
        )
        .await;
        assert_eq!(read_to_end(&mut client).await, "data");
    }
    assert_eq!(rig.terminate().await.matches("no response from task").count(), 1);
    assert_eq!(traffic(&mut rig).await, ([0, 6, 0, 0, 0], vec![(6, 0), (3, 3)]));
}

#[tokio::test]
async fn only_an_idempotent_request_is_replayed_on_a_stale_connection() {
    let rig = Rig::start().await;
    for (method, may_fail) in [("GET", false), ("POST", true)] {
        let mut has_failed = false;
        for _ in 0..10 {
            has_failed |= rig.raw(&request(method, "/stale", &[])).await.status() != 200;
        }
        assert_eq!(has_failed, may_fail, "{method}");
    }
}

#[tokio::test]
async fn a_broken_upload_is_not_an_error_of_the_task() {
    let mut rig = Rig::start().await;
    let upload = request(
        "POST",
        "/consume",
        &["Transfer-Encoding: chunked", "Expect: 100-continue"],
    );
    assert_eq!(rig.raw(&upload).await.status(), 100);
    let mut client = rig.connect().await;
    exchange(&mut client, &upload).await;
    assert_eq!(exchange(&mut client, "not a chunk\r\n").await.status(), 400);
    drop(client);
    assert_eq!(rig.get("/error", &[]).await.status(), 500);
    rig.terminate().await;
    let (classes, tasks) = traffic(&mut rig).await;
    assert_eq!((classes[4], tasks), (1, vec![(1, 1)]));
}

#[tokio::test]
async fn the_proxy_serves_without_its_agent_and_reconnects() {
    let mut rig = Rig::start().await;
    rig.control.shutdown().await.unwrap();
    rig.accept_control().await;
    assert_eq!(rig.get("/", &[]).await.header("task"), "1");
    send(&mut rig.control, "{\"unknown\": 1}\n").await;
    rig.service.live = vec![routed(2)];
    rig.apply().await;
    assert_eq!(rig.get("/", &[]).await.header("task"), "2");
}

#[tokio::test]
async fn a_restart_fails_no_request() {
    let mut rig = Rig::start().await;
    let get = request("GET", "/", &[]);
    let (unused, mut kept_alive) = (rig.connect().await, rig.connect().await);
    exchange(&mut kept_alive, &get).await;
    let mut busy = rig.connect().await;
    exchange(&mut busy, &(request("POST", "/", &["Content-Length: 2"]) + "a")).await;
    rig.terminate().await;
    for mut client in [unused, kept_alive] {
        let head = exchange(&mut client, &get).await;
        assert_eq!((head.status(), head.header("connection")), (200, "close"));
    }

    let mut queued = rig.connect().await;
    send(&mut queued, &get).await;
    let mut old_control = rig.respawn().await;
    rig.apply().await;
    let head = exchange(&mut queued, "").await;
    assert_eq!((head.status(), head.header("connection")), (200, ""));
    send(&mut busy, "b").await;
    read_until(&mut busy, "ab").await;
    drop(busy);
    read_to_end(&mut old_control).await;
}

#[tokio::test]
async fn each_task_is_reached_on_the_port_of_its_revision() {
    let mut rig = Rig::start().await;
    let listener = tokio::net::TcpListener::bind((routed(4).address, 0))
        .await
        .unwrap();
    let old_port = std::mem::replace(
        &mut rig.service.routes[0].port,
        listener.local_addr().unwrap().port(),
    );
    crate::task::start(listener, 4);
    rig.add_plain_route("/new");
    let overrides = [("plain.test", Some(old_port)), ("plain.test/new", None)];
    let overrides = overrides.map(|(frontend, port)| TargetOverride {
        frontend: frontend.into(),
        port,
    });
    rig.service.earlier_ports = vec![TargetPorts {
        overrides: overrides.into(),
    }];
    rig.service.live[0].earlier_ports = Some(0);
    rig.service.live.push(routed(4));
    rig.apply().await;
    for (path, task) in [("/", "1"), ("/", "4"), ("/new", "4"), ("/new", "4")] {
        assert_eq!(rig.get(path, &[]).await.header("task"), task);
    }
    assert!(!rig.terminate().await.contains("no response from task"));
}

#[tokio::test]
async fn an_idle_worker_keeps_sending_heartbeats() {
    let mut rig = Rig::start().await;
    read_until(&mut rig.control, &"\"Heartbeat\"\n".repeat(3)).await;
}
