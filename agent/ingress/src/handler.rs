//! The steps of one request: validation, the proxy's own paths, routing, the redirect, access checks and forwarding.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use arc_swap::ArcSwap;
use http::header::{EXPECT, HOST, LOCATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::backend::Transport;
use crate::client::{ClientConnection, OpenRequest};
use crate::config::{Config, ServedRoute};
use crate::forward::forward;
use crate::headers::{self, Origin};
use crate::limits::STALL_TIMEOUT;
use crate::refusal::Refusal;
use crate::request_body::RequestBody;
use crate::response::{self, Content, ResponseBody};
use crate::routing::{PathMatch, host_name};
use crate::stall::StallGuard;
use crate::traffic::{AccessEntry, RouteCounters};

const HEALTH_PATH: &str = "/.well-known/shoal/health";
const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
/// The largest body for [`Transport::Small`].
const SMALL_BODY_BYTES: u64 = 16 * 1024;

pub(crate) struct Handler {
    pub(crate) config: Arc<ArcSwap<Config>>,
    pub(crate) is_draining: AtomicBool,
}

impl Handler {
    pub(crate) async fn handle(
        &self,
        request: Request<Incoming>,
        open: OpenRequest,
    ) -> Response<ResponseBody> {
        let started = Instant::now();
        let config = self.config.load_full();
        let (head, body) = request.into_parts();
        let is_head = head.method == Method::HEAD;
        let origin = Origin::new(&head.headers, &open.connection.peer, &config.trusted_proxies);
        let mut exchange = Exchange {
            connection: &open.connection,
            origin,
            entry: config
                .access_log
                .then(|| Box::new(AccessEntry::new(&head, origin.address))),
            counters: None,
        };
        let mut response = exchange
            .respond(config, head, body)
            .await
            .unwrap_or_else(response::refused);
        let Exchange {
            mut entry, counters, ..
        } = exchange;
        if let Some(counters) = counters {
            counters.count(response.status(), started.elapsed());
        }
        if let Some(entry) = &mut entry {
            entry.set_status(response.status());
        }
        if self.is_draining.load(Relaxed) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response::close_after(&mut response);
        }
        response.map(|content| ResponseBody {
            content: if is_head { Content::Empty } else { content },
            entry,
            request: open,
        })
    }
}

/// The state of a request until its response begins.
struct Exchange<'a> {
    connection: &'a Arc<ClientConnection>,
    origin: Origin,
    entry: Option<Box<AccessEntry>>,
    counters: Option<Arc<RouteCounters>>,
}

impl Exchange<'_> {
    async fn respond(
        &mut self,
        config: Arc<Config>,
        mut head: Parts,
        body: Incoming,
    ) -> Result<Response<Content>, Refusal> {
        self.validate(&head)?;
        if let Some(response) = well_known(&config, head.uri.path()) {
            return Ok(response);
        }
        let authority = headers::authority(&head)?;
        let PathMatch { route, guards } = self.find_route(&config, &authority, head.uri.path())?;
        if !self.origin.is_https && guards.iter().chain([&route]).any(|route| !route.spec.plain_http) {
            return redirect(&route.spec.host, config.https_port, &head.uri);
        }
        if !guards.is_empty() {
            Box::pin(self.check_access(&guards, &head.headers)).await?;
        }
        // A slow task must not keep an old snapshot in memory.
        let route = route.clone();
        drop(config);

        let upgrade = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| headers::is_websocket(&head) && body.is_end_stream());
        let transport = self.rewrite(&mut head, authority, &body, upgrade.is_some())?;
        let body = RequestBody::new(body, self.connection, transport == Transport::Grpc);
        let response = forward(
            &route,
            transport,
            Request::from_parts(head, body),
            self.entry.as_deref_mut(),
        )
        .await?;
        relay(response, upgrade)
    }

    fn validate(&self, head: &Parts) -> Result<(), Refusal> {
        if headers::is_length_ambiguous(&head.headers, self.connection.has_two_lengths.load(Relaxed)) {
            Err(Refusal::AmbiguousLength)
        } else if head.method == Method::CONNECT {
            Err(Refusal::Connect)
        } else if !self.origin.is_peer_trusted && self.connection.client.has_too_many_requests() {
            Err(Refusal::TooManyRequests)
        } else {
            Ok(())
        }
    }

    fn find_route<'c>(
        &mut self,
        config: &'c Config,
        authority: &HeaderValue,
        path: &str,
    ) -> Result<PathMatch<'c, Arc<ServedRoute>>, Refusal> {
        let host = host_name(authority.to_str().unwrap_or_default())?;
        if let Some(entry) = &mut self.entry {
            entry.set("host", &host);
        }
        let found = config.hosts.get(&*host).ok_or(Refusal::NoRoute)?.find(path)?;
        if let Some(entry) = &mut self.entry {
            entry.set("service", &found.route.service);
        }
        self.counters = Some(found.route.counters.clone());
        Ok(found)
    }

    async fn check_access(&self, guards: &[&Arc<ServedRoute>], headers: &HeaderMap) -> Result<(), Refusal> {
        if guards
            .iter()
            .any(|route| !route.spec.allow.is_empty() && !route.allowed.contains(self.origin.address))
        {
            return Err(Refusal::AddressNotAllowed);
        }
        for route in guards {
            if route.spec.basic_auth.is_some() {
                let passwords = route.passwords.as_ref().ok_or(Refusal::NoPasswordFile)?;
                passwords.check(headers, &self.connection.client).await?;
            }
        }
        Ok(())
    }

    /// Turns the client's request head into the one for the task, and returns the transport that it needs.
    fn rewrite(
        &self,
        head: &mut Parts,
        authority: HeaderValue,
        body: &Incoming,
        is_websocket: bool,
    ) -> Result<Transport, Refusal> {
        let target = origin_form(&head.uri)?;
        let fields = &mut head.headers;
        headers::remove_hop_by_hop(fields);
        headers::join_cookies(fields);
        // hyper sends `100 Continue` when the task's connection first reads the body.
        fields.remove(EXPECT);
        // Without this header hyper drops the trailers, which some servers would merge into the checked headers.
        fields.remove(TRAILER);
        self.origin
            .write(fields, &self.connection.peer, authority.clone());

        if !is_websocket && headers::is_grpc(fields) {
            fields.remove(HOST);
            fields.insert(TE, HeaderValue::from_static("trailers"));
            let uri = Uri::builder()
                .scheme("http")
                .authority(authority.as_bytes())
                .path_and_query(target);
            (head.uri, head.version) = (uri.build().map_err(|_| Refusal::InvalidHost)?, Version::HTTP_2);
            return Ok(Transport::Grpc);
        }
        (head.uri, head.version) = (target.into(), Version::HTTP_11);
        let length = if body.is_end_stream() {
            Some(0)
        } else {
            body.size_hint().exact()
        };
        if is_websocket {
            headers::set_websocket(fields);
        } else if length.is_none() {
            // hyper would otherwise drop the body of a GET.
            fields.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        } else if length <= Some(SMALL_BODY_BYTES) {
            return Ok(Transport::Small);
        }
        Ok(Transport::Streaming)
    }
}

/// Responds to health checks and ACME challenges for any host. An unknown token may be a task's own, and is routed.
fn well_known(config: &Config, path: &str) -> Option<Response<Content>> {
    if path == HEALTH_PATH {
        return Some(response::text(StatusCode::OK, "ok\n"));
    }
    let proof = config.challenges.get(path.strip_prefix(CHALLENGE_PREFIX)?)?;
    Some(response::text(StatusCode::OK, proof.clone()))
}

fn origin_form(uri: &Uri) -> Result<PathAndQuery, Refusal> {
    uri.path_and_query().cloned().ok_or(Refusal::InvalidPath)
}

fn redirect(host: &str, https_port: u16, uri: &Uri) -> Result<Response<Content>, Refusal> {
    let target = origin_form(uri)?;
    let location = match https_port {
        443 => format!("https://{host}{target}"),
        port => format!("https://{host}:{port}{target}"),
    };
    Response::builder()
        .status(StatusCode::PERMANENT_REDIRECT)
        .header(LOCATION, location)
        .body(Content::Empty)
        .map_err(|_| Refusal::InvalidPath)
}

/// Turns the task's response into the one for the client, and starts the tunnel if both sides agree on a WebSocket.
fn relay(mut response: Response<Content>, upgrade: Option<OnUpgrade>) -> Result<Response<Content>, Refusal> {
    let upgrade = upgrade.filter(|_| headers::has_item(response.headers(), &UPGRADE, "websocket"));
    headers::remove_hop_by_hop(response.headers_mut());
    // A task's HTTP/1.0 must not end the client's keep-alive.
    *response.version_mut() = Version::HTTP_11;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        tokio::spawn(tunnel(
            upgrade.ok_or(Refusal::TaskFailed)?,
            hyper::upgrade::on(&mut response),
        ));
        headers::set_websocket(response.headers_mut());
        *response.body_mut() = Content::Empty;
    }
    Ok(response)
}

async fn tunnel(client: OnUpgrade, task: OnUpgrade) {
    if let Ok((client, task)) = tokio::try_join!(client, task) {
        let mut client = StallGuard::new(TokioIo::new(client), STALL_TIMEOUT);
        let _ = tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(task)).await;
    }
}
