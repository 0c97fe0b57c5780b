//! The steps of one request: validation, the proxy's own paths, routing, redirects, access checks and forwarding.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use http::header::{EXPECT, HOST, LOCATION, SET_COOKIE, TE, TRAILER, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use shoal_proto::ingress::proxy::HEALTH_PATH;

use crate::backend::Transport;
use crate::client::{ClientConnection, OpenRequest};
use crate::config::{Config, ServedRoute};
use crate::forward::forward;
use crate::headers::{self, FORWARDED_PREFIX, Origin};
use crate::refusal::Refusal;
use crate::request_body::RequestBody;
use crate::response::{self, Content, ResponseBody};
use crate::routing::{PathMatch, host_name, strip_prefix};
use crate::stall::StallGuard;
use crate::traffic::AccessEntry;

const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
/// The largest body for [`Transport::Small`].
const SMALL_BODY_BYTES: u64 = 16 * 1024;

pub(crate) struct Handler {
    pub(crate) config: Arc<ArcSwap<Config>>,
    pub(crate) is_draining: AtomicBool,
    pub(crate) is_stale: Arc<AtomicBool>,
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
            is_stale: self.is_stale.load(Relaxed),
            route: None,
            cookie: None,
        };
        let mut response = exchange
            .respond(config, head, body)
            .await
            .unwrap_or_else(response::refused);
        let Exchange {
            mut entry,
            route,
            cookie,
            ..
        } = exchange;
        if let Some(route) = route {
            route.counters.count(response.status(), started.elapsed());
            route.response_headers.apply(response.headers_mut());
        }
        if let Some(cookie) = cookie {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        if let Some(entry) = &mut entry {
            entry.set_status(response.status());
        }
        if self.is_draining.load(Relaxed) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response::close_after(&mut response);
        }
        response.map(|content| ResponseBody {
            content: if is_head { Content::Empty } else { content },
            has_ended: false,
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
    is_stale: bool,
    route: Option<Arc<ServedRoute>>,
    /// The sticky cookie, if the client needs a new one.
    cookie: Option<HeaderValue>,
}

impl Exchange<'_> {
    async fn respond(
        &mut self,
        config: Arc<Config>,
        mut head: Parts,
        body: Incoming,
    ) -> Result<Response<Content>, Refusal> {
        self.validate(&head)?;
        if let Some(response) = self.well_known(&config, head.uri.path()) {
            return Ok(response);
        }
        let authority = headers::authority(&head)?;
        let authority_text = authority.to_str().unwrap_or_default();
        let host = host_name(authority_text)?;
        let PathMatch { route, guards } = self.find_route(&config, &host, head.uri.path())?;
        if !self.origin.is_https && guards.iter().chain([&route]).any(|route| !route.spec.plain_http) {
            let port = Some(config.https_port).filter(|port| *port != 443);
            return redirect(true, &route.spec.host, port, &head.uri);
        }
        if host != route.spec.host {
            let port = authority_text
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse().ok());
            return redirect(self.origin.is_https, &route.spec.host, port, &head.uri);
        }
        if !guards.is_empty() {
            Box::pin(self.check_access(&guards, &head.headers)).await?;
        }
        // A slow task must not keep an old snapshot in memory.
        let route = route.clone();
        drop(config);

        let affinity = route
            .cookie
            .as_ref()
            .and_then(|cookie| cookie.read(&head.headers));
        let upgrade = head.extensions.remove::<OnUpgrade>();
        let upgrade = upgrade.and_then(|client| Some((client, headers::requested_upgrade(&head)?)));
        let protocols = upgrade.as_ref().map(|(_, protocols)| protocols.clone());
        self.rewrite(&mut head, authority, &route)?;
        let client_version = head.version;
        let transport = frame(&mut head, &body, protocols)?;
        self.connection.allow_silence(route.timeout);
        let request = Request::from_parts(
            head,
            RequestBody::new(
                body,
                client_version,
                self.connection,
                transport == Transport::Grpc,
            ),
        );
        let (response, chosen) =
            forward(&route, (transport, affinity), request, self.entry.as_deref_mut()).await?;
        let cookie = route.cookie.as_ref().filter(|_| affinity != Some(chosen));
        self.cookie = cookie.map(|cookie| cookie.write(chosen, self.origin.is_https));
        relay(response, upgrade, route.timeout)
    }

    /// Responds to health checks and ACME challenges for any host. An unknown token may be a task's own, and is routed.
    fn well_known(&self, config: &Config, path: &str) -> Option<Response<Content>> {
        if path == HEALTH_PATH {
            return Some(match config.is_unfit || self.is_stale {
                true => response::refused(Refusal::NodeUnfit),
                false => response::text(StatusCode::OK, "ok\n"),
            });
        }
        let proof = config.challenges.get(path.strip_prefix(CHALLENGE_PREFIX)?)?;
        Some(response::text(StatusCode::OK, proof.clone()))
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
        host: &str,
        path: &str,
    ) -> Result<PathMatch<'c, Arc<ServedRoute>>, Refusal> {
        if let Some(entry) = &mut self.entry {
            entry.set("host", host);
        }
        let found = config.hosts.get(host).ok_or(Refusal::NoRoute)?.find(path)?;
        if let Some(entry) = &mut self.entry {
            entry.set("service", &found.route.service);
            // The id decides who may read the entry, because another stack may later have a service of this name.
            entry.set("service_id", &found.route.service_id.to_string());
        }
        self.route = Some(found.route.clone());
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

    /// Turns the client's path and headers into those for the task.
    fn rewrite(&self, head: &mut Parts, authority: HeaderValue, route: &ServedRoute) -> Result<(), Refusal> {
        let fields = &mut head.headers;
        headers::remove_hop_by_hop(fields);
        headers::join_cookies(fields);
        // hyper sends `100 Continue` when the task's connection first reads the body.
        fields.remove(EXPECT);
        // Without this header hyper drops the trailers, which some servers would merge into the checked headers.
        fields.remove(TRAILER);
        self.origin.write(fields, &self.connection.peer, authority);
        if route.spec.strip_prefix {
            let (target, prefix) = (origin_form(&head.uri)?, &route.spec.path);
            let stripped = strip_prefix(target.as_str(), prefix).parse::<PathAndQuery>();
            head.uri = stripped.map_err(|_| Refusal::InvalidPath)?.into();
            fields.insert(
                &FORWARDED_PREFIX,
                prefix.parse().map_err(|_| Refusal::InvalidPath)?,
            );
        }
        route.request_headers.apply(fields);
        Ok(())
    }
}

/// Gives the request the form of the transport that it needs, and returns that. `upgrade` has the protocols that it requests.
fn frame(head: &mut Parts, body: &Incoming, upgrade: Option<HeaderValue>) -> Result<Transport, Refusal> {
    let (target, fields) = (origin_form(&head.uri)?, &mut head.headers);
    if upgrade.is_none() && headers::is_grpc(fields) {
        let authority = fields.remove(HOST).ok_or(Refusal::InvalidHost)?;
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
    if length.is_none() {
        // hyper would otherwise drop the body of a GET.
        fields.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if let Some(protocols) = upgrade {
        headers::set_upgrade(fields, protocols);
    } else if length.is_some_and(|length| length <= SMALL_BODY_BYTES) {
        return Ok(Transport::Small);
    }
    Ok(Transport::Streaming)
}

fn origin_form(uri: &Uri) -> Result<PathAndQuery, Refusal> {
    uri.path_and_query().cloned().ok_or(Refusal::InvalidPath)
}

fn redirect(is_https: bool, host: &str, port: Option<u16>, uri: &Uri) -> Result<Response<Content>, Refusal> {
    let (scheme, target) = (if is_https { "https" } else { "http" }, origin_form(uri)?);
    let location = match port {
        None => format!("{scheme}://{host}{target}"),
        Some(port) => format!("{scheme}://{host}:{port}{target}"),
    };
    Response::builder()
        .status(StatusCode::PERMANENT_REDIRECT)
        .header(LOCATION, location.into_bytes())
        .body(Content::Empty)
        .map_err(|_| Refusal::InvalidPath)
}

/// Turns the task's response into the one for the client, and starts the tunnel if both sides agree on an upgrade.
fn relay(
    mut response: Response<Content>,
    upgrade: Option<(OnUpgrade, HeaderValue)>,
    timeout: Duration,
) -> Result<Response<Content>, Refusal> {
    let upgrade = upgrade.and_then(|(client, requested)| {
        Some((client, headers::accepted_upgrade(response.headers(), &requested)?))
    });
    headers::remove_hop_by_hop(response.headers_mut());
    // A task's HTTP/1.0 must not end the client's keep-alive.
    *response.version_mut() = Version::HTTP_11;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let (client, protocol) = upgrade.ok_or(Refusal::TaskFailed)?;
        tokio::spawn(tunnel(client, hyper::upgrade::on(&mut response), timeout));
        headers::set_upgrade(response.headers_mut(), protocol);
        *response.body_mut() = Content::Empty;
    }
    Ok(response)
}

async fn tunnel(client: OnUpgrade, task: OnUpgrade, timeout: Duration) {
    if let Ok((client, task)) = tokio::try_join!(client, task) {
        let mut client = StallGuard::new(TokioIo::new(client), timeout);
        let _ = tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(task)).await;
    }
}
