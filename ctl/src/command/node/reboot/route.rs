//! Finds the managers' addresses that work without a login to a rebooted host.
//!
//! With such an address, the command continues with the next host although the person who typed the passwords has left.

use shoal_client::api::is_ssh;
use shoal_client::ssh::{Destination, SshTunnel};
use shoal_proto::level::PREVIOUS_VERSION;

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

/// Returns why the leader may not end a node's drain before a login to its host. `is_locked` is whether the node's manager
/// is locked after the reboot, and `versions` has the version of each manager.
pub(super) fn login_cause(is_locked: bool, versions: &[&str]) -> Option<&'static str> {
    if is_locked && versions.len() < 3 {
        return Some("the cluster has no quorum until its manager is unlocked");
    }
    let has_old_manager = versions.contains(&PREVIOUS_VERSION);
    has_old_manager.then_some("a manager still runs the previous release")
}

#[cfg(test)]
mod tests {
    use super::{PREVIOUS_VERSION, RebootingHost, login_cause};

    #[test]
    fn only_a_locked_quorum_or_an_old_manager_needs_a_login() {
        assert_eq!(login_cause(false, &["0.5.0"]), None);
        assert_eq!(login_cause(true, &["0.5.0"; 3]), None);
        assert!(login_cause(true, &["0.5.0"; 2]).is_some());
        assert!(login_cause(false, &["0.5.0", PREVIOUS_VERSION]).is_some());
    }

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
