//! Creates and configures the WireGuard device, using kernel WireGuard if available and the userspace process
//! otherwise. The current state is read first, so that only differences are applied.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo};

use shoal_proto::object::service::Protocol;

use super::features::KernelFeature;
use super::inspect::underlay_mtu;
use super::links::Links;
use super::linux::{CREATE, LinuxKernel, or_missing_feature};
use super::userspace::{TUN, UserspaceProcessError};
use super::wireguard_netlink::WireguardNetlink;
use super::{KernelError, links, messages};
use crate::network::host::port_owner;
use crate::network::model::mtu::wireguard_mtu;
use crate::network::model::naming::WIREGUARD_DEVICE;
use crate::network::util::error_chain;
use crate::network::wireguard::{
    ObservedWireguard, WireguardBackend, WireguardChange, WireguardConfig, WireguardOutcome, apply_and_get,
    change,
};

/// Failure to set up WireGuard.
#[derive(Debug, thiserror::Error)]
enum WireguardError {
    /// The device cannot be created or configured.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error("kernel WireGuard request failed")]
    Netlink(#[source] io::Error),
    /// The userspace process cannot be started, configured or stopped.
    #[error(transparent)]
    Userspace(#[from] UserspaceProcessError),
    #[error("WireGuard's UDP port {port} is in use by {owner}; stop that process or move it to another port")]
    PortInUse {
        port: u16,
        /// Description of that process.
        owner: String,
    },
    /// Neither kernel nor userspace WireGuard is available.
    #[error("this kernel has neither wireguard nor {TUN} (tun): encrypted traffic cannot leave this node")]
    Unsupported,
}

/// Observed state of the WireGuard device.
struct WireguardLink {
    index: u32,
    backend: WireguardBackend,
    mtu: u32,
    up: bool,
}

impl LinuxKernel {
    /// Configures the device, or removes it if the configuration is `None`. If that fails, encrypted networks
    /// send no traffic. `before` is the last configuration that was applied.
    pub(super) async fn reconcile_wireguard(
        &self,
        config: Option<&WireguardConfig>,
        before: Option<&WireguardConfig>,
    ) -> WireguardOutcome {
        let mut drift = None;
        let result = match config {
            Some(config) => self
                .configure_wireguard(config, before, &mut drift)
                .await
                .map(Some),
            None => self.remove_wireguard().await.map(|()| None),
        };
        // A difference counts as drift only if the desired configuration has not changed.
        let drift = drift.filter(|_| config == before);
        let problem = result.as_ref().err();
        WireguardOutcome {
            problem: problem.map(|error| format!("encryption: {}", error_chain(error))),
            backend: result.ok().flatten(),
            repaired: drift.map(|part| format!("{part} {WIREGUARD_DEVICE}")),
        }
    }

    async fn remove_wireguard(&self) -> Result<(), WireguardError> {
        // The userspace device disappears with its process.
        self.userspace.stop().await?;
        let Some(device) = self.wireguard_link().await? else {
            return Ok(());
        };
        let description = "delete the WireGuard device";
        Ok(self.remove_link(device.index, description).await?)
    }

    /// Configures the device and returns its backend. Sets `drift` to the first part that differed from
    /// `config`, also on failure. The text precedes the device name in a message, as in `address of shlwg`.
    async fn configure_wireguard(
        &self,
        config: &WireguardConfig,
        before: Option<&WireguardConfig>,
        drift: &mut Option<&str>,
    ) -> Result<WireguardBackend, WireguardError> {
        // Make sure that a working device exists.
        let mut device = self.wireguard_link().await?;
        if device.as_ref().is_none_or(|device| !device.up) {
            *drift = Some("device");
        }
        let backend = device.as_ref().map(|device| device.backend);
        if backend == Some(WireguardBackend::Userspace)
            && apply_and_get(&self.userspace.socket, None).await.is_err()
        {
            // The process behind the device is hung or gone.
            drift.get_or_insert("userspace WireGuard process of");
            self.remove_wireguard().await?;
            device = None;
        }
        let device = match device {
            Some(device) => device,
            None => self.create_wireguard(config.port).await?,
        };
        let (device, observed) = self.restart_if_needed(device, config).await?;
        let backend = device.backend;

        // Update the key, the port and the peers. Peers keep the endpoints that they roamed to only if the
        // device is up.
        let before = before.filter(|_| device.up);
        if let Some(change) = change(config, &observed, before) {
            drift.get_or_insert("keys and peers of");
            let result = self.exchange_config(backend, Some(change)).await;
            if result.is_err() && backend == WireguardBackend::Userspace {
                // After a failed change, the process would still report the requested configuration as
                // applied.
                self.remove_wireguard().await?;
            }
            result?;
        }
        self.configure_link(&device, config, drift).await?;
        Ok(backend)
    }

    /// Reads the configuration, after restarting the userspace process if its key or port has to change.
    ///
    /// gotatun 0.10 cannot change either in place. It binds a new socket while the old one still holds the
    /// port, and then exits or continues without a socket.
    async fn restart_if_needed(
        &self,
        device: WireguardLink,
        config: &WireguardConfig,
    ) -> Result<(WireguardLink, ObservedWireguard), WireguardError> {
        let observed = self.exchange_config(device.backend, None).await?;
        // A process without a key has just started, and accepts its first configuration without a restart.
        let differs =
            observed.key.is_some_and(|key| key != config.key.public()) || observed.port != config.port;
        if device.backend == WireguardBackend::Kernel || observed.key.is_none() || !differs {
            return Ok((device, observed));
        }
        self.remove_wireguard().await?;
        let device = self.create_wireguard(config.port).await?;
        let observed = self.exchange_config(device.backend, None).await?;
        Ok((device, observed))
    }

    /// Applies the change, if there is one, and returns the resulting configuration.
    async fn exchange_config(
        &self,
        backend: WireguardBackend,
        change: Option<WireguardChange>,
    ) -> Result<ObservedWireguard, WireguardError> {
        if backend == WireguardBackend::Userspace {
            let response = apply_and_get(&self.userspace.socket, change.as_ref()).await;
            return Ok(response.map_err(UserspaceProcessError::from)?);
        }
        let response = tokio::task::spawn_blocking(move || {
            let kernel = WireguardNetlink::open()?;
            if let Some(change) = change {
                kernel.set(&change)?;
            }
            kernel.get()
        });
        let observed = response.await.map_err(io::Error::other).flatten();
        observed.map_err(WireguardError::Netlink)
    }

    /// Creates the device in the kernel, or starts the userspace process if the kernel has no WireGuard.
    async fn create_wireguard(&self, port: u16) -> Result<WireguardLink, WireguardError> {
        // After its device is deleted, the process keeps running for a moment and still holds the port.
        self.userspace.stop().await?;
        // Check the port first, because the userspace process would keep running without it.
        if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_err() {
            let owner = port_owner(Protocol::Udp, port);
            return Err(WireguardError::PortInUse { port, owner });
        }
        let mut link = links::named(WIREGUARD_DEVICE);
        let kind = LinkInfo::Kind(InfoKind::Wireguard);
        link.attributes.push(LinkAttribute::LinkInfo(vec![kind]));
        let description = "create the WireGuard device";
        let result = self.change(Message::NewLink(link), CREATE, description).await;
        match result.map_err(|error| or_missing_feature(error, KernelFeature::Wireguard)) {
            Ok(()) => {}
            Err(KernelError::MissingFeature(_)) if !Path::new(TUN).exists() => {
                return Err(WireguardError::Unsupported);
            }
            Err(KernelError::MissingFeature(_)) => self.userspace.start().await?,
            Err(error) => return Err(error.into()),
        }

        let device = self.wireguard_link().await?;
        Ok(device.ok_or_else(|| KernelError::Missing(format!("device {WIREGUARD_DEVICE}")))?)
    }

    /// Sets the device's MTU and address, and brings it up.
    async fn configure_link(
        &self,
        device: &WireguardLink,
        config: &WireguardConfig,
        drift: &mut Option<&str>,
    ) -> Result<(), WireguardError> {
        let all_links = Links::parse(&self.links().await?);
        let all_addresses = self.addresses().await?;
        let host_device = all_addresses.devices_by_address.get(&config.host.into());
        let mtu = wireguard_mtu(underlay_mtu(&all_links, host_device.copied()));
        if device.mtu != mtu {
            let message = Message::SetLink(links::set_mtu(device.index, mtu));
            self.change(message, 0, "set the MTU of the WireGuard device")
                .await?;
        }
        let addresses = all_addresses
            .all
            .iter()
            .filter(|(index, address)| *index == device.index && address.addr().is_ipv4());
        let addresses: BTreeSet<_> = addresses.map(|(_, address)| *address).collect();
        for other in addresses.iter().filter(|other| **other != config.address) {
            let message = Message::DelAddress(messages::address(device.index, *other));
            self.change(message, 0, "delete an address of the WireGuard device")
                .await?;
        }
        if !addresses.contains(&config.address) {
            drift.get_or_insert("address of");
            let message = Message::NewAddress(messages::address(device.index, config.address));

            self.change(message, CREATE, "add an address to the WireGuard device")
                .await?;
        }
        if !device.up {
            let message = Message::SetLink(links::set_up(device.index));
            self.change(message, 0, "bring up the WireGuard device").await?;
        }
        Ok(())
    }

    async fn wireguard_link(&self) -> Result<Option<WireguardLink>, KernelError> {
        let mut all_links = self.links().await?.into_iter();
        let link = all_links.find(|link| links::name(link) == Some(WIREGUARD_DEVICE));
        Ok(link.map(|link| WireguardLink {
            index: link.header.index,
            backend: match links::kind(&link) {
                Some(InfoKind::Wireguard) => WireguardBackend::Kernel,
                _ => WireguardBackend::Userspace,
            },
            mtu: links::mtu(&link),
            up: link.header.flags.contains(LinkFlags::Up),
        }))
    }
}
