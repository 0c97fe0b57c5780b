//! A fake task. It returns each request header as `got-NAME`, and streams the request's body and trailers back.

use std::net::Ipv4Addr;

use http::{HeaderName, Request, Response, StatusCode};
use http_body_util::{BodyExt, Either, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use shoal_proto::ingress::proxy::RoutedTask;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::rig::{read_until, send};

pub(crate) fn routed(number: u8) -> RoutedTask {
    RoutedTask {
        id: format!("{number:025}").parse().unwrap(),
        address: Ipv4Addr::new(127, 0, 47, number),
        earlier_ports: None,
    }
}

/// Serves on `listener`, and returns the number of open connections.
pub(crate) fn start(listener: TcpListener, number: u8) -> watch::Receiver<usize> {
    let (open, connections) = watch::channel(0);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, number, open.clone()));
        }
    });
    connections
}

async fn serve(mut stream: TcpStream, number: u8, open: watch::Sender<usize>) {
    open.send_modify(|count| *count += 1);
    let mut start = [0; 3];
    let _ = stream.peek(&mut start).await;
    // The methods CUT and HOLD get half a response. HOLD then waits until the proxy closes the connection.
    if matches!(&start, b"CUT" | b"HOL") {
        read_until(&mut stream, "\r\n\r\n").await;
        send(
            &mut stream,
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n",
        )
        .await;
        if &start == b"HOL" {
            let _ = stream.peek(&mut start).await;
        }
        return open.send_modify(|count| *count -= 1);
    }
    let is_used = std::sync::atomic::AtomicBool::new(false);
    let service = hyper::service::service_fn(move |request| {
        respond(
            request,
            number,
            is_used.swap(true, std::sync::atomic::Ordering::Relaxed),
        )
    });
    let stream = TokioIo::new(stream);
    let _ = match &start {
        b"PRI" => {
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(stream, service)
                .await
        }
        _ => {
            http1::Builder::new()
                .max_headers(500)
                .serve_connection(stream, service)
                .with_upgrades()
                .await
        }
    };
    open.send_modify(|count| *count -= 1);
}

async fn respond(
    mut request: Request<Incoming>,
    number: u8,
    is_reused: bool,
) -> std::io::Result<Response<Either<Incoming, Empty<Bytes>>>> {
    let mut response = Response::builder()
        .header("task", u16::from(number))
        .header("target", request.uri().to_string())
        .header("keep-alive", "timeout=5");
    for (name, value) in request.headers() {
        response = response.header(HeaderName::try_from(format!("got-{name}")).unwrap(), value);
    }
    match request.uri().path() {
        "/stale" if is_reused => return Err(std::io::ErrorKind::ConnectionAborted.into()),
        "/login" => response = response.header("set-cookie", "session=1"),
        "/error" => response = response.status(500),
        "/consume" => drop(request.collect().await),
        "/socket" => {
            response = response.status(StatusCode::SWITCHING_PROTOCOLS).header(
                "upgrade",
                request
                    .headers()
                    .get("upgrade")
                    .map_or("h2c", |name| name.to_str().unwrap()),
            );
            tokio::spawn(echo(hyper::upgrade::on(&mut request)));
        }
        _ => return Ok(response.body(Either::Left(request.into_body())).unwrap()),
    }
    Ok(response.body(Either::Right(Empty::new())).unwrap())
}

async fn echo(upgrade: hyper::upgrade::OnUpgrade) {
    if let Ok(stream) = upgrade.await {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(stream));
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    }
}
