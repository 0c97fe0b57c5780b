//! Routing, access checks, forwarded headers and bad input.

use shoal_proto::ingress::PasswordFile;
use shoal_proto::object::certificate::AcmeChallenge;
use shoal_proto::sensitive::Sensitive;

use crate::rig::{Rig, exchange, read_to_end, read_until, request, send};

/// The user `ops` with the password `right`.
const LOGIN: &str = "Authorization: Basic b3BzOnJpZ2h0";

#[tokio::test]
async fn a_request_needs_one_known_host() {
    let rig = Rig::start().await;
    for (head, status) in [
        ("GET / HTTP/1.1\r\nHost: PLAIN.test.:81", 200),
        ("GET / HTTP/1.1\r\nHost: other.test", 404),
        ("GET / HTTP/1.1\r\nHost: [::1]", 404),
        ("GET / HTTP/1.1", 400),
        ("GET / HTTP/1.1\r\nHost: plain.test\r\nHost: tls.test", 400),
        ("GET http://plain.test/ HTTP/1.1\r\nHost: tls.test", 400),
        ("GET http://user@plain.test/ HTTP/1.1", 400),
        ("OPTIONS * HTTP/1.1\r\nHost: plain.test", 400),
        ("CONNECT plain.test:80 HTTP/1.1\r\nHost: plain.test", 405),
        ("GET /.well-known/shoal/health HTTP/1.0", 200),
    ] {
        assert_eq!(
            rig.raw(&format!("{head}\r\n\r\n")).await.status(),
            status,
            "{head}"
        );
    }
    assert_eq!(rig.get("http://plain.test?a", &[]).await.header("target"), "/?a");
}

#[tokio::test]
async fn a_challenge_precedes_the_redirect_and_the_checks() {
    let mut rig = Rig::start().await;
    rig.service.routes[1].allow = vec!["192.0.2.1".into()];
    rig.update.challenges = vec![AcmeChallenge {
        token: "t".into(),
        response: "t.proof".into(),
    }];
    rig.apply().await;
    let mut client = rig.connect().await;
    let head = exchange(&mut client, "GET /a?b HTTP/1.1\r\nHost: tls.test:80\r\n\r\n").await;
    let location = format!("https://tls.test:{}/a?b", rig.settings().https_port);
    assert_eq!((head.status(), head.header("location")), (308, &*location));
    exchange(
        &mut client,
        "GET /.well-known/acme-challenge/t HTTP/1.0\r\nHost: tls.test\r\n\r\n",
    )
    .await;
    assert_eq!(read_to_end(&mut client).await, "t.proof");
}

#[tokio::test]
async fn a_password_guards_every_spelling_and_follows_its_file() {
    let mut rig = Rig::start().await;
    rig.add_plain_route("/admin").basic_auth = Some("admins".into());
    rig.apply().await;
    assert_eq!(rig.get("/admin", &[LOGIN]).await.status(), 503);
    for (password, status) in [("right", 200), ("changed", 401)] {
        let content = Sensitive(format!("ops:{}", bcrypt::hash(password, 4).unwrap()));
        rig.update.password_files = vec![PasswordFile {
            secret: "admins".into(),
            content,
        }];
        rig.apply().await;
        for path in [
            "/admin",
            "/ADMIN/x",
            "//admin",
            "/%61dmin",
            "/admin%2fx",
            "/admin;x",
            "/\\admin",
        ] {
            assert_eq!(rig.get(path, &[LOGIN]).await.status(), status, "{path}");
            assert!(
                rig.get(path, &[])
                    .await
                    .header("www-authenticate")
                    .starts_with("Basic"),
                "{path}"
            );
        }
    }
    assert_eq!(rig.get("/x/../admin", &[]).await.status(), 400);
    assert_eq!(
        rig.get("/team%2Fadmin//x", &[]).await.header("target"),
        "/team%2Fadmin//x"
    );
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client() {
    let mut rig = Rig::start().await;
    rig.add_plain_route("/office").allow = vec!["192.0.2.0/24".into()];
    rig.apply().await;
    let claims = [
        "X-Forwarded-For: 192.0.2.1",
        "X_Forwarded_For: 192.0.2.1",
        "Forwarded: for=192.0.2.1",
        "X-Real-IP: 192.0.2.2",
        "Connection: x-hop, x-forwarded-for, host",
        "X-Hop: 192.0.2.1",
    ];
    let offloaded = "GET / HTTP/1.1\r\nHost: tls.test\r\nX-Forwarded-Proto: https\r\n\r\n";
    let head = rig.get("/", &claims).await;
    assert!(
        !head.0.contains("192.0.2") && !head.0.contains("keep-alive"),
        "{}",
        head.0
    );
    assert_eq!(head.header("got-x-forwarded-for"), "127.0.0.1");
    assert_eq!(head.header("got-host"), "plain.test");
    assert_eq!(rig.get("/office", &claims).await.status(), 403);
    assert_eq!(rig.raw(offloaded).await.status(), 308);

    rig.settings().trusted_proxies = vec!["127.0.0.1".into()];
    rig.apply().await;
    let head = rig.get("/office", &claims).await;
    assert_eq!(head.header("got-x-forwarded-for"), "192.0.2.1, 127.0.0.1");
    assert_eq!(head.header("got-x-real-ip"), "192.0.2.1");
    assert_eq!(rig.raw(offloaded).await.header("got-x-forwarded-proto"), "https");
}

#[tokio::test]
async fn ambiguous_lengths_and_large_headers_end_the_connection() {
    let rig = Rig::start().await;
    let (length, chunked) = ("Content-Length: 5", "Transfer-Encoding: chunked");
    let large = format!("Cookie: {}", "x".repeat(70_000));
    for (headers, status) in [
        ([length, chunked], 400),
        ([chunked, length], 400),
        ([chunked, chunked], 400),
        ([length, "Content-Length: 6"], 400),
        ([length, &large], 431),
    ] {
        let mut client = rig.connect().await;
        exchange(&mut client, &request("GET", "/", &[])).await;
        let head = exchange(&mut client, &(request("POST", "/", &headers) + "0\r\n\r\n")).await;
        assert_eq!(head.status(), status, "{headers:?}");
        read_to_end(&mut client).await;
    }
}

#[tokio::test]
async fn silent_and_slow_clients_are_disconnected() {
    let rig = Rig::start().await;
    let (mut silent, mut slow) = (rig.connect().await, rig.connect().await);
    send(&mut slow, "GET / HTTP/1.1\r\nHo").await;
    assert_eq!(rig.get("/", &[]).await.status(), 200);
    assert_eq!(read_to_end(&mut silent).await + &read_to_end(&mut slow).await, "");
}

#[tokio::test]
async fn the_access_log_names_the_side_that_cut_a_response() {
    let mut rig = Rig::start().await;
    rig.settings().access_log = true;
    rig.apply().await;
    let echoed = |header: &str, body: &str| request("POST", "/", &[header]) + body;
    // The client leaves once it has received `last`, and stays if that is empty.
    for (text, last, cut_by) in [
        (request("CUT", "/", &[]), "", Some("task")),
        (request("HOLD", "/", &[]), "half\r\n", Some("client")),
        (echoed("Content-Length: 5", "whole"), "\r\n\r\nwhole", None),
        (
            echoed("Transfer-Encoding: chunked", "5\r\nwhole\r\n0\r\n\r\n"),
            "whole\r\n0\r\n\r\n",
            None,
        ),
    ] {
        let mut client = rig.connect().await;
        send(&mut client, &text).await;
        read_until(&mut client, last).await;
        let _open = last.is_empty().then_some(client);
        let line = read_until(rig.process.stdout.as_mut().unwrap(), "\n").await;
        let entry: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert!(
            entry["status"] == 200 && entry["cut_by"].as_str() == cut_by,
            "{line}"
        );
    }
}

#[tokio::test]
async fn the_access_log_has_no_secrets_and_never_blocks() {
    let mut rig = Rig::start().await;
    rig.get("/unlogged", &[]).await;
    rig.settings().access_log = true;
    rig.apply().await;
    rig.get("/a?token=hunter2", &[LOGIN, "Cookie: hunter2"]).await;
    let line = read_until(rig.process.stdout.as_mut().unwrap(), "\n").await;
    let entry: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert!(
        entry["path"] == "/a" && entry["status"] == 200 && entry["service"] == "web",
        "{line}"
    );
    assert!(!line.contains("hunter2") && !line.contains("b3Bz"), "{line}");

    let mut client = tokio::io::BufReader::new(rig.connect().await);
    let unrouted = format!("HEAD /{} HTTP/1.1\r\nHost: other.test\r\n\r\n", "x".repeat(1_000));
    for _ in 0..5_200 {
        exchange(&mut client, &unrouted).await;
    }
    assert!(rig.terminate().await.contains("dropping lines"));
}
