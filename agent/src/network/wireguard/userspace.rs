//! Userspace WireGuard (`shoal-agent tunnel`), for kernels without WireGuard.
//!
//! The agent starts this process, which outlives it. The arguments name the device and the control socket,
//! and all other configuration arrives over that socket. The process exits when its device is deleted.
//!
//! The process uses `gotatun` (MPL-2.0), Mullvad's maintained fork of boringtun, which batches datagrams per system
//! call. Version 0.10 cannot change its key or port in place: it may lose its socket and still report success. The
//! agent therefore replaces the process for such a change or after a failed one. Each key rotation interrupts traffic
//! for about a second.

use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gotatun::device::uapi::{UapiClient, UapiServer};
use gotatun::tun::tun_async_device;
use rustix::net::netdevice::name_to_index;
use tokio::net::UnixListener;

use super::gso::GsoSocketFactory;
use super::tun_device;

/// Socket buffer size, which absorbs bursts while the process is not scheduled.
const BUFFER_BYTES: usize = 4 << 20;

/// Interval for checking that the device still exists.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Failure to start userspace WireGuard.
#[derive(Debug, thiserror::Error)]
pub enum UserspaceError {
    /// The runtime of the data path cannot be created.
    #[error("cannot start the runtime of userspace WireGuard")]
    Runtime(#[source] io::Error),
    /// The TUN device cannot be created.
    #[error("cannot create device {name} (requires root, /dev/net/tun and the `tun` kernel module)")]
    Device {
        name: String,
        #[source]
        source: gotatun::device::Error,
    },
    /// The control socket cannot be created.
    #[error("cannot create control socket {path}")]
    Socket {
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

/// Runs WireGuard until the device is deleted.
///
/// Fails if the device or the control socket cannot be created.
///
/// gotatun passes each packet through three tasks. They share one thread here, so each handles a batch in its turn.
/// On several threads they would wake each other for single packets, and contend for the pool of buffers.
pub async fn run(name: &str, path: &Path) -> Result<(), UserspaceError> {
    let (name, path) = (name.to_owned(), path.to_owned());
    let thread = tokio::task::spawn_blocking(move || -> Result<(), UserspaceError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(UserspaceError::Runtime)?;
        runtime.block_on(run_device(&name, &path))
    });
    thread
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn run_device(name: &str, path: &Path) -> Result<(), UserspaceError> {
    let device_error = |source| UserspaceError::Device {
        name: name.to_owned(),
        source,
    };
    let (client, server) = UapiServer::new();
    let build = gotatun::device::build().with_udp(GsoSocketFactory::with_buffers(BUFFER_BYTES));
    let (writer, reader) = tun_device::create(name)
        .map_err(|error| device_error(tun_async_device::Error::OpenTun(error).into()))?;
    let build = build.with_uapi(server).with_ip_pair(writer, reader);
    let mut tunnel = build.build().await.map_err(device_error)?;
    // Bind the socket after creating the device, so that only the device's owner listens on it.
    let listener = listen(path).map_err(|source| UserspaceError::Socket {
        path: path.to_owned(),
        source,
    })?;
    tokio::select! {
        () = tunnel.wait() => tracing::info!(name, "TUN device failed; exiting"),
        () = wait_for_deletion(name) => tracing::info!(name, "TUN device was deleted; exiting"),
        () = serve_uapi(&listener, &client) => {}
    }
    tunnel.stop().await;
    Ok(())
}

/// Returns once the device is deleted. It polls, because tokio does not notice the way the kernel signals the
/// deletion.
async fn wait_for_deletion(name: &str) {
    let Ok(socket) = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)) else {
        return std::future::pending().await;
    };
    let initial_index = name_to_index(&socket, name);
    while initial_index.is_ok() && name_to_index(&socket, name) == initial_index {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Binds the control socket. Only root may access it, because private keys pass through it.
fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(folder)?;
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn serve_uapi(listener: &UnixListener, client: &UapiClient) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream.into_std(),
            Err(error) => Err(error),
        };
        match stream.and_then(|stream| stream.set_nonblocking(false).map(|()| stream)) {
            // A dedicated thread serves the connection until it closes.
            Ok(stream) => client.clone().wrap_read_write(stream),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a control connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
