//! A route's options: sticky sessions, headers, redirects, the stripped prefix and the timeout. Also the habits of tasks.

use shoal_proto::spec::route::HeaderEdit;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use crate::rig::{Head, Rig, exchange, read_until, request, send};
use crate::task;

/// Returns the task that serves a client with this cookie, and stores the cookie that the response sets.
async fn visit(rig: &Rig, cookie: &mut String) -> String {
    let head = rig.get("/", &[&format!("Cookie: a=1; {cookie}")]).await;
    if let Some((new, _)) = head.header("set-cookie").split_once(';') {
        assert_ne!(new, cookie, "an unchanged cookie is not set again");
        new.clone_into(cookie);
    }
    head.header("task").to_owned()
}

#[tokio::test]
async fn a_sticky_client_stays_on_its_task_until_that_goes() {
    let mut rig = Rig::start().await;
    rig.service.routes[0].sticky = true;
    rig.service.live.push(task::routed(2));
    rig.apply().await;
    let mut cookies = [String::new(), String::new()];
    for _ in 0..3 {
        assert_eq!(visit(&rig, &mut cookies[0]).await, "1");
        assert_eq!(visit(&rig, &mut cookies[1]).await, "2");
        assert_eq!(visit(&rig, &mut cookies[1]).await, "2");
    }
    // Another proxy reads the same cookie.
    rig.terminate().await;
    let _old = rig.respawn().await;
    rig.apply().await;
    assert_eq!(visit(&rig, &mut cookies[1]).await, "2");
    for live in [vec![task::routed(1)], vec![task::routed(1), task::routed(2)]] {
        rig.service.live = live;
        rig.apply().await;
        assert_eq!(visit(&rig, &mut cookies[1]).await, "1");
    }
}

#[tokio::test]
async fn a_sticky_client_stays_on_its_version_until_an_abort() {
    let mut rig = Rig::start().await;
    rig.service.routes[0].sticky = true;
    (rig.service.preview, rig.service.preview_weight) = (vec![task::routed(2)], 50);
    rig.apply().await;
    let (mut old, mut new) = (String::new(), String::new());
    assert_eq!(
        [visit(&rig, &mut old).await, visit(&rig, &mut new).await],
        ["1", "2"]
    );

    // Both tasks are replaced at their addresses.
    rig.service.live[0].id = task::routed(11).id;
    rig.service.preview[0].id = task::routed(12).id;
    rig.apply().await;
    let name = old.split_once('=').unwrap().0.to_owned();
    for forged in [
        "",
        "2",
        "127.0.47.2",
        "0000000000000000-0000000000000000",
        "\u{e9}",
    ] {
        assert_eq!(
            visit(&rig, &mut format!("{name}={forged}")).await,
            "1",
            "{forged}"
        );
        assert_eq!(visit(&rig, &mut new.clone()).await, "2");
        assert_eq!(visit(&rig, &mut old.clone()).await, "1");
    }
    assert_eq!(visit(&rig, &mut new).await, "2");
    rig.service.preview_weight = 0;
    rig.apply().await;
    assert_eq!(visit(&rig, &mut new).await, "1");
}

#[tokio::test]
async fn headers_are_set_and_removed_in_both_directions() {
    let edit = |name: &str, value: Option<&str>| HeaderEdit {
        name: name.to_owned(),
        value: value.map(str::to_owned),
    };
    let mut rig = Rig::start().await;
    rig.service.routes[0].request_headers = vec![edit("X-Role", Some("guest")), edit("Cookie", None)];
    rig.service.routes[0].response_headers = vec![
        edit("X-Frame-Options", Some("DENY")),
        edit("X-Team", Some("Zürich")),
        edit("Target", None),
        edit("Set-Cookie", Some("b=2")),
    ];
    rig.apply().await;
    let head = rig
        .get("/login", &["X-Role: admin", "X_Role: admin", "Cookie: a=1"])
        .await;
    let seen = [
        "got-x-role",
        "got-x_role",
        "got-cookie",
        "target",
        "x-frame-options",
    ]
    .map(|name| head.header(name));
    assert_eq!(seen, ["guest", "", "", "", "DENY"]);
    assert_eq!(head.header("x-team"), "Zürich");
    assert!(["session=1", "b=2"].iter().all(|cookie| head.0.contains(cookie)));
    rig.service.live.clear();
    rig.apply().await;
    let head = rig.get("/", &[]).await;
    assert_eq!((head.status(), head.header("x-frame-options")), (503, "DENY"));
}

#[tokio::test]
async fn a_redirect_keeps_the_path_and_takes_one_step() {
    let mut rig = Rig::start().await;
    rig.service.routes[0].redirect_from = vec!["www.plain.test".into()];
    rig.service.routes[1].redirect_from = vec!["www.tls.test".into()];
    rig.apply().await;
    let secure = format!("https://tls.test:{}/ä?b=1", rig.settings().https_port);
    for (host, location) in [
        ("WWW.plain.test:8080", "http://plain.test:8080/ä?b=1"),
        ("www.tls.test", &secure),
    ] {
        let head = rig
            .raw(&format!("GET /ä?b=1 HTTP/1.1\r\nHost: {host}\r\n\r\n"))
            .await;
        assert_eq!((head.status(), head.header("location")), (308, location));
    }
}

#[tokio::test]
async fn the_prefix_is_stripped_however_it_is_spelled() {
    let mut rig = Rig::start().await;
    rig.add_plain_route("/api/v1").strip_prefix = true;
    rig.apply().await;
    for (path, target) in [
        ("/api/v1", "/"),
        ("/api/v1?next=/a/b", "/?next=/a/b"),
        ("/%61pi/v1/a%2Fb/?c", "/a%2Fb/?c"),
        ("/api/v1//example.com", "//example.com"),
    ] {
        let head = rig.get(path, &["X-Forwarded-Prefix: /forged"]).await;
        assert_eq!(
            [head.header("target"), head.header("got-x-forwarded-prefix")],
            [target, "/api/v1"]
        );
    }
    assert_eq!(rig.get("/api/v10", &[]).await.header("target"), "/api/v10");
}

/// Makes `plain.test` lead to a listener of the test.
async fn own_task(rig: &mut Rig) -> TcpListener {
    let listener = TcpListener::bind((task::routed(1).address, 0)).await.unwrap();
    rig.service.routes[0].port = listener.local_addr().unwrap().port();
    rig.apply().await;
    listener
}

#[tokio::test]
async fn a_silent_task_gets_the_routes_timeout() {
    let mut rig = Rig::start().await;
    rig.service.routes[0].timeout_ms = Some(1_000);
    let _listener = own_task(&mut rig).await;
    assert_eq!(rig.get("/", &[]).await.status(), 504);
}

#[tokio::test]
async fn a_refusal_in_the_middle_of_an_upload_reaches_the_client() {
    let mut rig = Rig::start().await;
    let listener = own_task(&mut rig).await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            read_until(&mut stream, "\r\n\r\nx").await;
            send(
                &mut stream,
                "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n",
            )
            .await;
        }
    });
    let upload = request("POST", "/", &["Content-Length: 4000000"]) + &"x".repeat(4_000_000);
    for _ in 0..100 {
        let (mut reader, mut writer) = rig.connect().await.into_split();
        let (_, head) = tokio::join!(
            writer.write_all(upload.as_bytes()),
            read_until(&mut reader, "\r\n\r\n")
        );
        assert_eq!(Head(head).status(), 401);
    }
}

#[tokio::test]
async fn a_post_avoids_a_connection_that_the_task_may_be_closing() {
    let rig = Rig::start().await;
    let mut client = rig.connect().await;
    exchange(&mut client, &request("GET", "/", &[])).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    // The task drops a reused connection at this path.
    assert_eq!(
        exchange(&mut client, &request("POST", "/stale", &[]))
            .await
            .status(),
        200
    );
}

#[tokio::test]
async fn many_headers_pass_in_both_directions() {
    let lines: Vec<_> = (0..200).map(|number| format!("x-{number}: a")).collect();
    let head = Rig::start()
        .await
        .get("/", &Vec::from_iter(lines.iter().map(String::as_str)))
        .await;
    assert_eq!(head.header("got-x-199"), "a");
}
