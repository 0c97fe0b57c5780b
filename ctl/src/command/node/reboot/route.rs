//! Finds the managers' addresses that work without a login to a rebooted host.
//!
//! A node is drained until the command sees it return, and a drained node restarts no task with a local volume. The
//! command must therefore not depend on a person who may have left the terminal.

use shoal_client::api::is_ssh;
use shoal_client::ssh::{Destination, SshTunnel};

/// A host that is about to reboot.
pub(super) struct RebootingHost {
    /// Its names and IP addresses.
    pub(super) names: Vec<String>,
    /// Whether its manager is locked after the reboot.
    pub(super) is_locked: bool,
}

impl RebootingHost {
    /// Returns whether a manager's address works again only after a login to this host.
    pub(super) fn blocks(&self, address: &str) -> bool {
        let tunnel = address.parse::<SshTunnel>().ok().filter(|_| is_ssh(address));
        let manager = tunnel.as_ref().map_or(address, SshTunnel::manager);
        let has_manager = manager
            .parse::<Destination>()
            .is_ok_and(|manager| self.has_name(&manager.host));
        (self.is_locked && has_manager) || tunnel.is_some_and(|tunnel| self.has_name(tunnel.server()))
    }

    fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }
}

#[cfg(test)]
mod tests {
    use super::RebootingHost;

    #[test]
    fn blocks_its_tunnels_and_its_locked_manager() {
        for (address, expected) in [
            ("ssh://ops@h1", [true, true]),
            ("ssh://h1:2222/10.0.0.12", [true, true]),
            ("ssh://bastion/10.0.0.11", [false, true]),
            ("10.0.0.11:4600", [false, true]),
            ("ssh://ops@h2", [false, false]),
            ("10.0.0.12:4600", [false, false]),
        ] {
            let blocks = [false, true].map(|is_locked| {
                let names = vec!["h1".to_owned(), "10.0.0.11".to_owned()];
                RebootingHost { names, is_locked }.blocks(address)
            });
            assert_eq!(blocks, expected, "{address}");
        }
    }
}
