//! Starts `shoal-ingress` as an agent without systemd does, and sends it its configuration.

use std::fs;
use std::io::{self, IoSlice, Write as _};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::ingress::proxy::{ProxyCommand, RoutedService, RoutedTask};
use shoal_proto::ingress::{IngressUpdate, ServedCertificate};
use shoal_proto::object::certificate::CertificatePem;
use shoal_proto::object::ingress::{IngressSettings, ProxySettings};
use shoal_proto::sensitive::Sensitive;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;
use shoal_tests::loopback::free_address;

use super::servers::{Server, Testbench, WILDCARD, hostname};

pub(super) fn start_proxy(bench: &Testbench, program: &Path, routes: usize) -> Result<Server> {
    let (http, https) = (free_address()?, free_address()?);
    let settings = ProxySettings {
        http_port: http.port(),
        https_port: https.port(),
        ..IngressSettings::DEFAULT.proxy
    };
    let line = serde_json::to_string(&configuration(bench, settings, routes)?)?;
    let path = bench.path(format!("control-{routes}.sock"));
    let control = UnixListener::bind(&path)?;
    // The thread discards the proxy's events, and ends when the proxy does.
    std::thread::spawn(move || {
        let (mut stream, _) = control.accept()?;
        writeln!(stream, "{line}")?;
        io::copy(&mut stream, &mut io::sink())
    });
    let stdin = socket_with(&[TcpListener::bind(http)?, TcpListener::bind(https)?])?;
    let mut command = Command::new(program);
    command.args(["--sockets-from-stdin", "--control"]).arg(path);
    bench.start("shoal", https, command.stdin(stdin))
}

/// Returns a Unix socket whose only message carries the listeners.
fn socket_with(listeners: &[TcpListener; 2]) -> Result<OwnedFd> {
    let (sender, receiver) = UnixStream::pair()?;
    let descriptors = listeners.each_ref().map(AsFd::as_fd);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut rights = SendAncillaryBuffer::new(&mut space);
    rights.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(sender, &[IoSlice::new(&[0])], &mut rights, SendFlags::empty())?;
    Ok(receiver.into())
}

/// Returns a command with a service for each route. The backend is the only task of each.
fn configuration(bench: &Testbench, settings: ProxySettings, routes: usize) -> Result<ProxyCommand> {
    let certificate = ServedCertificate {
        name: WILDCARD.to_owned(),
        hosts: (0..routes).map(hostname).collect(),
        pem: Some(CertificatePem {
            chain: fs::read_to_string(bench.path("site.pem"))?,
            key: Sensitive(fs::read_to_string(bench.path("site.key"))?),
        }),
    };
    let service = |route: usize| RoutedService {
        id: ServiceId::new(Timestamp::default(), route as u128),
        name: format!("site{route}"),
        routes: vec![Route::new(hostname(route), bench.backend.port())],
        live: vec![RoutedTask {
            id: TaskId::new(Timestamp::default(), route as u128),
            address: Ipv4Addr::LOCALHOST,
            earlier_ports: None,
        }],
        preview: Vec::new(),
        preview_weight: 0,
        earlier_ports: Vec::new(),
    };
    Ok(ProxyCommand {
        sequence: 1,
        update: Some(IngressUpdate {
            settings: Some(settings),
            certificates: vec![certificate],
            ..IngressUpdate::default()
        }),
        services: (0..routes).map(service).collect(),
    })
}
