//! Starts the proxy, acts as its agent, and provides clients.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use shoal_proto::ingress::proxy::{ProxyCommand, ProxyEvent, RoutedService};
use shoal_proto::ingress::{IngressUpdate, ServedCertificate};
use shoal_proto::object::certificate::CertificatePem;
use shoal_proto::object::ingress::{IngressSettings, ProxySettings};
use shoal_proto::sensitive::Sensitive;
use shoal_proto::spec::route::Route;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::task;

/// The task whose port is bound but does not listen.
pub(crate) const REFUSING_TASK: u8 = 3;

/// Fails a test that would otherwise hang.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future)
        .await
        .expect("the test hangs")
}

/// A proxy with the routes `plain.test` and `tls.test`, which lead to task 1. Task 2 runs too.
pub(crate) struct Rig {
    pub(crate) update: IngressUpdate,
    pub(crate) service: RoutedService,
    pub(crate) process: Child,
    pub(crate) control: BufReader<UnixStream>,
    /// The number of connections to task 1.
    pub(crate) connections: watch::Receiver<usize>,
    agent: UnixListener,
    listeners: [std::net::TcpListener; 2],
    roots: RootCertStore,
    _held: (tempfile::TempDir, TcpSocket),
}

fn spawn(agent: &UnixListener, listeners: &[std::net::TcpListener; 2]) -> Child {
    let (channel, stdin) = std::os::unix::net::UnixStream::pair().unwrap();
    let sockets = listeners.each_ref().map(AsFd::as_fd);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&sockets));
    rustix::net::sendmsg(channel, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty()).unwrap();
    Command::new(env!("CARGO_BIN_EXE_shoal-ingress"))
        .args(["--sockets-from-stdin", "--control"])
        .arg(agent.local_addr().unwrap().as_pathname().unwrap())
        .env_remove("SHOAL_LOG")
        .env_remove("NOTIFY_SOCKET")
        .stdin(OwnedFd::from(stdin))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

impl Rig {
    pub(crate) async fn start() -> Self {
        let first = TcpListener::bind((task::routed(1).address, 0)).await.unwrap();
        let port = first.local_addr().unwrap().port();
        task::start(
            TcpListener::bind((task::routed(2).address, port)).await.unwrap(),
            2,
        );
        let refusing = TcpSocket::new_v4().unwrap();
        refusing
            .bind((task::routed(REFUSING_TASK).address, port).into())
            .unwrap();
        let directory = tempfile::tempdir().unwrap();
        let agent = UnixListener::bind(directory.path().join("control.sock")).unwrap();
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [http_port, https_port] = listeners
            .each_ref()
            .map(|listener| listener.local_addr().unwrap().port());
        let service = RoutedService {
            id: "0".repeat(25).parse().unwrap(),
            name: "web".into(),
            routes: vec![
                Route {
                    plain_http: true,
                    ..Route::new("plain.test", port)
                },
                Route::new("tls.test", port),
            ],
            live: vec![task::routed(1)],
            preview: Vec::new(),
            preview_weight: 0,
            earlier_ports: Vec::new(),
        };
        let mut rig = Self {
            update: IngressUpdate {
                settings: Some(ProxySettings {
                    http_port,
                    https_port,
                    ..IngressSettings::DEFAULT.proxy
                }),
                watched_services: vec![service.id],
                ..IngressUpdate::default()
            },
            service,
            process: spawn(&agent, &listeners),
            control: BufReader::new(soon(agent.accept()).await.unwrap().0),
            connections: task::start(first, 1),
            agent,
            listeners,
            roots: RootCertStore::empty(),
            _held: (directory, refusing),
        };
        rig.renew_certificate().await;
        rig
    }

    /// Sends a new certificate, which is the only one that later connectors trust.
    pub(crate) async fn renew_certificate(&mut self) {
        let issued = rcgen::generate_simple_self_signed(["tls.test".into(), "other.test".into()]).unwrap();
        self.roots = RootCertStore::empty();
        self.roots.add(issued.cert.der().clone()).unwrap();
        self.update.certificates = vec![ServedCertificate {
            name: "tls.test".into(),
            hosts: vec!["tls.test".into()],
            pem: Some(CertificatePem {
                chain: issued.cert.pem(),
                key: Sensitive(issued.signing_key.serialize_pem()),
            }),
        }];
        self.apply().await;
    }

    pub(crate) fn settings(&mut self) -> &mut ProxySettings {
        self.update.settings.as_mut().unwrap()
    }

    pub(crate) fn add_plain_route(&mut self, path: &str) -> &mut Route {
        let routes = &mut self.service.routes;
        routes.push(Route {
            path: path.into(),
            ..routes[0].clone()
        });
        routes.last_mut().unwrap()
    }

    pub(crate) async fn apply(&mut self) {
        let command = ProxyCommand {
            sequence: 7,
            update: Some(self.update.clone()),
            services: vec![self.service.clone()],
        };
        send(
            &mut self.control,
            &(serde_json::to_string(&command).unwrap() + "\n"),
        )
        .await;
        while self.event().await.unwrap() != ProxyEvent::Applied(7) {}
    }

    /// Returns the next event that is not a heartbeat, or `None` after the worker has exited.
    pub(crate) async fn event(&mut self) -> Option<ProxyEvent> {
        soon(async {
            loop {
                let line = (&mut self.control).lines().next_line().await.unwrap()?;
                match serde_json::from_str(&line).unwrap() {
                    ProxyEvent::Heartbeat => {}
                    event => return Some(event),
                }
            }
        })
        .await
    }

    pub(crate) async fn accept_control(&mut self) {
        self.control = BufReader::new(soon(self.agent.accept()).await.unwrap().0);
    }

    /// Ends the supervisor, and returns the worker's messages up to the start of its drain.
    pub(crate) async fn terminate(&mut self) -> String {
        let pid = rustix::process::Pid::from_raw(self.process.id().unwrap() as i32).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        assert!(soon(self.process.wait()).await.unwrap().success());
        read_until(self.process.stderr.as_mut().unwrap(), "draining").await
    }

    /// Starts the next proxy, and returns the control connection of the previous one.
    pub(crate) async fn respawn(&mut self) -> BufReader<UnixStream> {
        self.process = spawn(&self.agent, &self.listeners);
        let control = BufReader::new(soon(self.agent.accept()).await.unwrap().0);
        std::mem::replace(&mut self.control, control)
    }

    pub(crate) async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.listeners[0].local_addr().unwrap())
            .await
            .unwrap()
    }

    pub(crate) fn connector(
        &self,
        version: &'static SupportedProtocolVersion,
        protocol: &str,
    ) -> TlsConnector {
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(self.roots.clone())
                .with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        Arc::new(config).into()
    }

    pub(crate) async fn connect_tls(
        &self,
        connector: &TlsConnector,
        host: &'static str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.listeners[1].local_addr()?).await?;
        soon(connector.connect(host.try_into().unwrap(), stream)).await
    }

    /// Sends `text` on a new connection, and returns the response's head.
    pub(crate) async fn raw(&self, text: &str) -> Head {
        exchange(&mut self.connect().await, text).await
    }

    pub(crate) async fn get(&self, path: &str, headers: &[&str]) -> Head {
        self.raw(&request("GET", path, headers)).await
    }
}

/// Returns the head of a request for `plain.test`.
pub(crate) fn request(method: &str, path: &str, headers: &[&str]) -> String {
    let headers: String = headers.iter().flat_map(|line| [line, "\r\n"]).collect();
    format!("{method} {path} HTTP/1.1\r\nHost: plain.test\r\n{headers}\r\n")
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), text: &str) {
    soon(stream.write_all(text.as_bytes())).await.unwrap();
}

pub(crate) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes()) {
        let byte = soon(stream.read_u8())
            .await
            .unwrap_or_else(|error| panic!("{error} after {}", bytes.escape_ascii()));
        bytes.push(byte);
    }
    String::from_utf8(bytes).unwrap()
}

pub(crate) async fn read_to_end(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut text = String::new();
    soon(stream.read_to_string(&mut text)).await.unwrap();
    text
}

pub(crate) async fn exchange(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), text: &str) -> Head {
    send(stream, text).await;
    Head(read_until(stream, "\r\n\r\n").await)
}

pub(crate) struct Head(pub(crate) String);

impl Head {
    pub(crate) fn status(&self) -> u16 {
        self.0.split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// Returns an empty string for a missing header.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
            .unwrap_or_default()
    }
}
