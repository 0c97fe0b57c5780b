//! Pebble, the test CA of Let's Encrypt, and a DNS server for it and for the hosts. Both run on the bed's switch.

use serde_json::json;
use shoal_bed::Result;
use shoal_bed::process::Process;
use shoal_tests::certificate;

use super::site::Site;

pub(crate) const LOG: &str = "pebble.log";

/// A running CA. The site's clients trust its root.
pub(crate) struct Pebble<'a> {
    site: &'a Site,
    _processes: [Process; 2],
}

impl<'a> Pebble<'a> {
    /// Starts a CA whose certificates last `lifetime_s` seconds. It validates every order, and no name resolves yet.
    pub(crate) fn start(site: &'a Site, lifetime_s: u64) -> Result<Self> {
        let address = site.cluster.bed.switch_address();
        certificate::issue(&site.directory, "pebble", &format!("IP:{address}"))?;
        let config = json!({"pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "certificate": "pebble.pem",
            "privateKey": "pebble.key",
            "httpPort": 80,
            "keyAlgorithm": "ecdsa",
            "retryAfter": {"authz": 1, "order": 1},
            "profiles": {"default": {"validityPeriod": lifetime_s}},
        }});
        site.put("pebble.json", &config.to_string())?;
        let dns = format!(
            "pebble-challtestsrv -dnsserver {address}:53 -management 127.0.0.1:8055 \
             -defaultIPv4= -defaultIPv6= -doh= -http01= -https01= -tlsalpn01="
        );
        let ca = format!(
            "PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 PEBBLE_WFE_NONCEREJECT=0 \
             pebble -config pebble.json -dnsserver {address}:53"
        );
        let _processes = [site.spawn("dns.log", &dns)?, site.spawn(LOG, &ca)?];
        let get_root = format!(
            "curl -sS 127.0.0.1:8055 && curl -sS --cacert ca.pem https://{address}:15000/roots/0 | tee roots.pem"
        );
        site.wait_for_text("END CERTIFICATE", || site.exec(&get_root))?;
        let resolver = format!("nameserver {address}\n");
        site.cluster
            .bed
            .on_all(|host| host.put("/etc/resolv.conf", &resolver))?;
        Ok(Self { site, _processes })
    }

    /// Returns the arguments of `shoal` that enable ACME with this CA, without the consent to its terms.
    pub(crate) fn enable_command(&self) -> String {
        let (address, roots) = (self.site.cluster.bed.switch_address(), self.site.path("ca.pem"));
        format!(
            "ingress acme enable --directory https://{address}:14000/dir --ca-file {roots} --email ops@example.com"
        )
    }

    pub(crate) fn enable(&self) -> Result<()> {
        self.site
            .cluster
            .ok(&format!("{} --accept-terms", self.enable_command()))
            .map(drop)
    }

    /// Sets the only A record of `host`.
    pub(crate) fn set_record(&self, host: &str, address: &str) -> Result<()> {
        let record = json!({"host": host, "addresses": [address]});
        self.site
            .sh(&format!(
                "curl -sSf -d '{record}' '127.0.0.1:8055/{{clear-a,add-a}}'"
            ))
            .map(drop)
    }

    pub(crate) fn requests(&self) -> Result<usize> {
        self.count_in_log("-> calling handler()")
    }

    pub(crate) fn accounts(&self) -> Result<usize> {
        self.count_in_log("accounts in memory")
    }

    pub(crate) fn orders(&self) -> Result<usize> {
        self.count_in_log("Added order")
    }

    pub(crate) fn count_in_log(&self, text: &str) -> Result<usize> {
        Ok(self.site.sh(&format!("cat {LOG}"))?.matches(text).count())
    }
}
