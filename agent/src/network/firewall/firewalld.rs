//! firewalld integration. From version 2.2 firewalld owns its nftables table and the kernel rejects rules
//! from other programs, so the agent configures firewalld instead:
//!
//! | object | effect |
//! | --- | --- |
//! | zone `shoal` | holds the `shl*` devices; lets tasks reach the agent's DNS server |
//! | policy `shoal-forward` | forwards packets that come from that zone |
//! | zone `shoal-tunnel`, policy `shoal-from-tunnel` | the same for the tunnels, ahead of any zone that holds a client's address |
//! | policy `shoal-nodes` | opens the UDP ports that nodes use between each other |
//! | policy `shoal-ingress` | opens the ports of the ingress proxy, after the rules of the zones |
//! | policy `shoal-denied` | comes before that, and drops the sources that the operator binds to the zone `drop` or `block` |
//!
//! The objects are permanent, so they survive reloads and reboots. They do not depend on the cluster's
//! members, because each change needs a reload, which discards the operator's runtime settings. The proxy's
//! ports change without one. Shoal's own table limits the tunnel ports to members and keeps networks apart.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use shoal_proto::net::overlay::{ENCRYPTED_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::FirewallStatus;
use super::allow_rules::AllowRules;
use super::exec::{self, FirewallCommandError};
use crate::atomic_file;
use crate::network::model::naming::{DNS_PORT, VXLAN_DEVICE};

/// The name of firewalld's nftables table.
pub(super) const TABLE: &str = "firewalld";
const CONFIG_DIR: &str = "/etc/firewalld";
const FILES: [&str; 7] = [
    "zones/shoal.xml",
    TUNNEL_ZONE_FILE,
    TUNNEL_POLICY_FILE,
    "policies/shoal-forward.xml",
    "policies/shoal-nodes.xml",
    INGRESS_FILE,
    DENIED_FILE,
];
const TUNNEL_ZONE_FILE: &str = "zones/shoal-tunnel.xml";
const TUNNEL_POLICY_FILE: &str = "policies/shoal-from-tunnel.xml";
const INGRESS_FILE: &str = "policies/shoal-ingress.xml";
const DENIED_FILE: &str = "policies/shoal-denied.xml";
/// Minimum time between reloads while firewalld does not load the zone.
const RELOAD_RETRY: Duration = Duration::from_secs(60);

/// Why firewalld could not be configured.
#[derive(Debug, thiserror::Error)]
pub(super) enum FirewalldError {
    #[error("cannot update {path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Reload(#[from] FirewallCommandError),
}

/// Maintains Shoal's zone and policies in firewalld.
#[derive(Debug, Default)]
pub struct Firewalld {
    last_reload: Mutex<Option<Instant>>,
}

/// Returns whether the text listing of a table shows that a running process owns it.
pub(super) fn is_owned(listing: &str) -> bool {
    let flags = listing
        .lines()
        .nth(1)
        .and_then(|line| line.trim().strip_prefix("flags "));
    flags.is_some_and(|flags| flags.split(',').any(|flag| flag.trim() == "owner"))
}

impl Firewalld {
    /// Installs the zone and the policies. `listing` is firewalld's table as text.
    pub(super) async fn configure(&self, allow_rules: &AllowRules, listing: &str) -> FirewallStatus {
        let mut status = FirewallStatus::default();
        match self.install(allow_rules, listing).await {
            Ok(true) => status.installed.push("firewalld: zone shoal, and its policies".to_owned()),
            Ok(false) => status.problems.push(
                "firewalld blocks traffic to the tasks on this node because it has not loaded the zone shoal; run \
                 `firewall-cmd --check-config` and `firewall-cmd --reload`"
                    .to_owned(),
            ),
            Err(error) => status.problems.push(format!(
                "firewalld blocks traffic to the tasks on this node: {error}; fix that, or set NftablesTableOwner=no in \
                 {CONFIG_DIR}/firewalld.conf and restart firewalld"
            )),
        }
        // An IPv6 client of a published port arrives on the tunnel, but the route to that client leads
        // elsewhere, so strict reverse-path filtering drops it.
        if allow_rules.has_ipv6 && listing.contains("fib saddr . mark . iif") {
            status.warnings.push(format!(
                "firewalld drops IPv6 clients that reach this node's tasks through another node; set \
                 IPv6_rpfilter=loose in {CONFIG_DIR}/firewalld.conf and restart firewalld"
            ));
        }
        status
    }

    /// Writes the configuration and reloads firewalld if needed. Returns whether firewalld has loaded the
    /// configuration.
    async fn install(&self, allow_rules: &AllowRules, listing: &str) -> Result<bool, FirewalldError> {
        let is_loaded = |listing: &str| listing.contains("shoal-ingress");
        let (dir, ports) = (Path::new(CONFIG_DIR), allow_rules.proxy_ports);
        let documents = documents(allow_rules.tunnel_port, ports, listing);
        let outdated = outdated_files(dir, documents);
        if is_loaded(listing) && outdated.iter().any(|(file, _)| *file == INGRESS_FILE) {
            exec::set_firewalld_ports("shoal-ingress", ports.as_ref().map_or(&[], |ports| ports)).await?;
        }
        write_files(dir, &outdated)?;
        // A change of these files is not worth the operator's runtime settings.
        let can_wait = [INGRESS_FILE, DENIED_FILE, TUNNEL_ZONE_FILE, TUNNEL_POLICY_FILE];
        let changed = outdated.iter().any(|(file, _)| !can_wait.contains(file));
        let mut last_reload = self.last_reload.lock().await;
        let may_retry = last_reload.is_none_or(|last| last.elapsed() >= RELOAD_RETRY);
        if !changed && (is_loaded(listing) || !may_retry) {
            return Ok(is_loaded(listing));
        }
        *last_reload = Some(Instant::now());
        exec::reload_firewalld().await?;
        Ok(is_loaded(&exec::firewalld_table().await?))
    }
}

/// Removes the zone and the policies, also while firewalld is stopped.
pub(super) async fn remove(is_running: bool) -> Result<(), FirewalldError> {
    if remove_files(Path::new(CONFIG_DIR))? && is_running {
        exec::reload_firewalld().await?;
    }
    Ok(())
}

/// Returns the contents of [`FILES`].
fn documents(tunnel_port: u16, proxy_ports: Option<[u16; 2]>, listing: &str) -> [String; 7] {
    let port = |protocol: &str, port: u16| format!("  <port port=\"{port}\" protocol=\"{protocol}\"/>\n");
    let zones =
        |from: &str, to: &str| format!("  <ingress-zone name=\"{from}\"/>\n  <egress-zone name=\"{to}\"/>\n");
    let document = |element: &str, attributes: &str, body: &[String]| {
        format!(
            "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<{element}{attributes}>\n  \
             <description>Managed by shoal-agent, which overwrites changes.</description>\n{}</{element}>\n",
            body.concat()
        )
    };
    let zone = [
        "  <interface name=\"shl+\"/>\n".to_owned(),
        port("tcp", DNS_PORT),
        port("udp", DNS_PORT),
        port("udp", ENCRYPTED_PORT),
    ];
    let nodes = [
        zones("ANY", "HOST"),
        port("udp", tunnel_port),
        port("udp", WIREGUARD_PORT),
        port("udp", PROBE_PORT),
    ];
    let proxy_ports = proxy_ports.iter().flatten().map(|number| port("tcp", *number));
    let ingress = [zones("ANY", "HOST"), proxy_ports.collect()];
    // A zone that holds an interface, or is the default, is a denial by default and not a ban.
    let is_for_bans = |zone: &&str| {
        let dispatch = format!(" filter_IN_{zone}");
        listing
            .lines()
            .all(|line| !line.ends_with(&dispatch) || line.contains("saddr"))
    };
    let banned = ["drop", "block"].into_iter().filter(is_for_bans);
    let denied = [
        banned
            .map(|zone| format!("  <ingress-zone name=\"{zone}\"/>\n"))
            .collect(),
        "  <egress-zone name=\"HOST\"/>\n".to_owned(),
    ];
    [
        document("zone", "", &zone),
        document(
            "zone",
            " ingress-priority=\"-1000\"",
            &[format!("  <interface name=\"{VXLAN_DEVICE}+\"/>\n")],
        ),
        document("policy", " target=\"ACCEPT\"", &[zones("shoal-tunnel", "ANY")]),
        document("policy", " target=\"ACCEPT\"", &[zones("shoal", "ANY")]),
        document("policy", " target=\"CONTINUE\"", &nodes),
        // A positive priority follows the zone's rules, and precedes its target.
        document("policy", " priority=\"32001\" target=\"CONTINUE\"", &ingress),
        document("policy", " priority=\"32000\" target=\"DROP\"", &denied),
    ]
}

/// Returns the files that differ from their document.
fn outdated_files(dir: &Path, documents: [String; 7]) -> Vec<(&'static str, String)> {
    let is_current = |file: &str, document: &String| {
        fs::read_to_string(dir.join(file)).is_ok_and(|text| text == *document)
    };
    FILES
        .into_iter()
        .zip(documents)
        .filter(|(file, document)| !is_current(file, document))
        .collect()
}

fn write_files(dir: &Path, files: &[(&str, String)]) -> Result<(), FirewalldError> {
    files.iter().try_for_each(|(file, document)| {
        let path = dir.join(file);
        // A truncated file would make firewalld fail at its next start.
        atomic_file::replace(&path, document.as_bytes())
            .map_err(|source| FirewalldError::File { path, source })
    })
}

/// Deletes the files, the policies before the zone that they refer to. Returns whether there were any.
fn remove_files(dir: &Path) -> Result<bool, FirewalldError> {
    let mut removed = false;
    for path in FILES
        .iter()
        .rev()
        .map(|file| dir.join(file))
        .filter(|path| path.exists())
    {
        fs::remove_file(&path).map_err(|source| FirewalldError::File { path, source })?;
        removed = true;
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::{FILES, INGRESS_FILE, documents, is_owned, outdated_files, remove_files, write_files};

    #[test]
    fn files_are_written_once_and_removed_once() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let write = |tunnel_port, proxy_ports| {
            let outdated = outdated_files(dir, documents(tunnel_port, proxy_ports, ""));
            write_files(dir, &outdated).map(|()| Vec::from_iter(outdated.into_iter().map(|(file, _)| file)))
        };
        let error = write(4_788, None).unwrap_err().to_string();
        assert!(error.contains("zones/shoal.xml"), "{error}");
        for folder in ["zones", "policies"] {
            std::fs::create_dir(dir.join(folder)).unwrap();
        }
        assert_eq!(write(4_788, None).unwrap(), FILES);
        assert!(write(4_788, None).unwrap().is_empty(), "no second reload");
        assert_eq!(write(4_790, None).unwrap(), ["policies/shoal-nodes.xml"]);
        assert_eq!(write(4_790, Some([80, 443])).unwrap(), [INGRESS_FILE]);
        assert!(remove_files(dir).unwrap());
        assert!(!remove_files(dir).unwrap());
        assert_eq!(std::fs::read_dir(dir.join("policies")).unwrap().count(), 0);
    }

    #[test]
    fn only_the_owner_flag_marks_a_table_as_owned() {
        let table = |line: &str| is_owned(&format!("table inet firewalld {{\n\t{line}\n}}\n"));
        assert!(table("flags owner") && table("flags owner,persist"));
        assert!(!table("flags persist") && !table("chain filter_INPUT {"));
    }
}
