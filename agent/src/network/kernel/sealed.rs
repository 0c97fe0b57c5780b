//! Creates and configures the WireGuard device, using kernel WireGuard if available and the userspace process
//! otherwise. The current state is read first, so that only differences are applied.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

use shoal_proto::service::Protocol;

use super::generic::Generic;
use super::linux::{Linux, lacks};
use super::looking::underlay_mtu;
use super::program::{ProgramError, TUN};
use super::{KernelError, links, messages};
use crate::network::desired::wireguard_mtu;
use crate::network::features::Feature;
use crate::network::holder;
use crate::network::ours::WIREGUARD_DEVICE;
use crate::network::wireguard::{Change, Means, Seen, State, Wish, ask, change};

/// Impact of running without WireGuard, for error messages.
const NEED: &str = "what encrypted networks send stays on this node";

/// Failure to set up WireGuard.
#[derive(Debug, thiserror::Error)]
enum SealError {
    /// The device cannot be created or configured.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// A request to kernel WireGuard failed.
    #[error("the kernel's wireguard")]
    Generic(#[source] io::Error),
    /// The userspace process cannot be started, configured or stopped.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// Another process holds the UDP port.
    #[error(
        "UDP port {port}, on which sealed packets come, is taken by {holder}: stop it, or let it use another port"
    )]
    Port {
        port: u16,
        /// Description of that process.
        holder: String,
    },
    /// Neither kernel nor userspace WireGuard is available.
    #[error("this kernel has neither wireguard nor {TUN} (tun): {NEED}")]
    Nothing,
}

/// Observed state of the WireGuard device.
struct There {
    index: u32,
    means: Means,
    mtu: u32,
    up: bool,
}

impl Linux {
    /// Configures the device, or removes it if the configuration is `None`. If that fails, encrypted networks
    /// send no traffic.
    pub(super) async fn sealed(&self, wish: Option<&Wish>, before: Option<&Wish>) -> State {
        let mut drift = None;
        let done = match wish {
            Some(wish) => self.seal_with(wish, before, &mut drift).await.map(Some),
            None => self.unseal().await.map(|()| None),
        };
        State {
            means: done.as_ref().ok().copied().flatten(),
            problem: done
                .err()
                .map(|error| format!("encrypted networks: {}", words(&error))),
            repaired: drift
                .filter(|_| wish == before)
                .map(|part| format!("{part} {WIREGUARD_DEVICE}")),
        }
    }

    async fn unseal(&self) -> Result<(), SealError> {
        // The userspace device disappears with its process.
        self.program.end().await?;
        let Some(there) = self.wireguard().await? else {
            return Ok(());
        };
        let what = "removal of the wireguard device";
        Ok(self.remove_link(there.index, what).await?)
    }

    /// Configures the device. Sets `drift` to the first part that differed from `wish`, also on failure.
    async fn seal_with(
        &self,
        wish: &Wish,
        before: Option<&Wish>,
        drift: &mut Option<&str>,
    ) -> Result<Means, SealError> {
        let mut there = self.wireguard().await?;
        if there.as_ref().is_none_or(|there| !there.up) {
            *drift = Some("device");
        }
        if there.as_ref().is_some_and(|there| there.means == Means::Program)
            && ask(&self.program.socket, None).await.is_err()
        {
            // The process behind the device is hung or gone.
            drift.get_or_insert("userspace WireGuard process of");
            self.unseal().await?;
            there = None;
        }
        let there = match there {
            Some(there) => there,
            None => self.make(wish.port).await?,
        };
        let (there, seen) = self.renewed(there, wish).await?;
        let means = there.means;
        let before = before.filter(|_| there.up);
        if let Some(change) = change(wish, &seen, before) {
            drift.get_or_insert("keys and peers of");
            let done = self.settings(means, Some(change)).await;
            if done.is_err() && means == Means::Program {
                // After a failed change, the process would still report the requested configuration as
                // applied.
                self.unseal().await?;
            }
            done?;
        }
        self.raise(&there, wish, drift).await?;
        Ok(means)
    }

    /// Reads the configuration, after restarting the userspace process if its key or port has to change.
    ///
    /// gotatun 0.10 cannot change either in place. It binds a new socket while the old one still holds the
    /// port, and then exits or continues without a socket.
    async fn renewed(&self, there: There, wish: &Wish) -> Result<(There, Seen), SealError> {
        let seen = self.settings(there.means, None).await?;
        let other = seen.key.is_some_and(|key| key != wish.key.public()) || seen.port != wish.port;
        if there.means == Means::Kernel || seen.key.is_none() || !other {
            return Ok((there, seen));
        }
        self.unseal().await?;
        let there = self.make(wish.port).await?;
        let seen = self.settings(there.means, None).await?;
        Ok((there, seen))
    }

    /// Applies the change, if there is one, and returns the resulting configuration.
    async fn settings(&self, means: Means, said: Option<Change>) -> Result<Seen, SealError> {
        if means == Means::Program {
            let asked = ask(&self.program.socket, said.as_ref()).await;
            return Ok(asked.map_err(ProgramError::from)?);
        }
        let asked = tokio::task::spawn_blocking(move || {
            let kernel = Generic::open()?;
            said.map_or(Ok(()), |change| kernel.set(&change))?;
            kernel.look()
        });
        let seen = asked.await.map_err(io::Error::other).flatten();
        seen.map_err(SealError::Generic)
    }

    async fn make(&self, port: u16) -> Result<There, SealError> {
        // After its device is deleted, the process keeps running for a moment and still holds the port.
        self.program.end().await?;
        // Check the port first, because the userspace process would keep running without it.
        if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_err() {
            let holder = holder(Protocol::Udp, port);
            return Err(SealError::Port { port, holder });
        }
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(WIREGUARD_DEVICE.to_owned()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]),
        ];
        let flags = NLM_F_CREATE | NLM_F_EXCL;
        let made = self
            .change(Message::NewLink(message), flags, "a wireguard device")
            .await;
        match made.map_err(|error| lacks(error, Feature::Sealing)) {
            Ok(()) => {}
            Err(KernelError::Lacks(_)) if !Path::new(TUN).exists() => return Err(SealError::Nothing),
            Err(KernelError::Lacks(_)) => self.program.start().await?,
            Err(error) => return Err(error.into()),
        }
        let what = || format!("device {WIREGUARD_DEVICE}");
        let there = self.wireguard().await?;
        Ok(there.ok_or_else(|| KernelError::Missing { what: what() })?)
    }

    /// Sets the device's MTU and address, and brings it up.
    async fn raise(&self, there: &There, wish: &Wish, drift: &mut Option<&str>) -> Result<(), SealError> {
        let mtu = wireguard_mtu(self.underlay_mtu(wish.host).await?);
        if there.mtu != mtu {
            let message = Message::SetLink(links::sized(there.index, mtu));
            self.change(message, 0, "the wireguard device's largest packet")
                .await?;
        }
        let addresses = self.addresses_of(there.index).await?;
        for other in addresses.iter().filter(|other| **other != wish.address) {
            let message = Message::DelAddress(messages::address(there.index, *other));
            self.change(message, 0, "removal of the wireguard device's address")
                .await?;
        }
        if !addresses.contains(&wish.address) {
            drift.get_or_insert("address of");
            let message = Message::NewAddress(messages::address(there.index, wish.address));
            let flags = NLM_F_CREATE | NLM_F_EXCL;
            self.change(message, flags, "the wireguard device's address")
                .await?;
        }
        if !there.up {
            let message = Message::SetLink(links::raised(there.index));
            self.change(message, 0, "the wireguard device").await?;
        }
        Ok(())
    }

    async fn underlay_mtu(&self, host: Ipv4Addr) -> Result<u32, KernelError> {
        let links = self.links().await?;
        let addresses = self.addresses().await?;
        let holder = addresses.holders.get(&host.into());
        Ok(underlay_mtu(&links, holder.copied()))
    }

    async fn wireguard(&self) -> Result<Option<There>, KernelError> {
        let found = self
            .dump(Message::GetLink(LinkMessage::default()), "devices")
            .await?;
        Ok(found.into_iter().find_map(|message| match message {
            Message::NewLink(link) if links::name(&link) == Some(WIREGUARD_DEVICE) => Some(There {
                index: link.header.index,
                means: match links::kind(&link) {
                    Some(InfoKind::Wireguard) => Means::Kernel,
                    _ => Means::Program,
                },
                mtu: links::mtu(&link),
                up: link.header.flags.contains(LinkFlags::Up),
            }),
            _ => None,
        }))
    }
}

/// Formats an error and its causes on one line.
fn words(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
