//! Certificates from an ACME CA. Pebble's log is the record of what the cluster requested.

use shoal_bed::{Bed, Result, image, wait_for};
use shoal_tests::cluster::Cluster;

use super::pebble::{self, Pebble};
use super::site::{Site, TIMEOUT, UNTRUSTED};
use crate::exit_code::{CHECK_FAILED, ROLLOUT_FAILED, SUCCESS, assert_exit};
use crate::operators::{add_operator, run_as};

const LONG_LIFETIME_S: u64 = 90 * 24 * 3_600;
const SHORT_LIFETIME_S: u64 = 120;
const SHOP: &str = "shop.example.com";
const SECOND_ADDRESS: &str = "10.99.0.111";
const BLOG: &str = "blog.example.com";

fn wait_until_served(site: &Site, host: &str) -> Result<()> {
    site.wait_on_every_node(&format!("https://{host}/"), "status 200")
}

/// Creates the service `web` with a route, before ACME is enabled. The route stays, although its command fails.
fn create_web_without_a_certificate(site: &Site, flags: &str) -> Result<()> {
    site.create_backend("web", flags)?;
    let routed = site.update("web", &format!("--crash-timeout 1s --route-add {SHOP}:8000"))?;
    assert_exit(&routed, ROLLOUT_FAILED, &["it has no certificate"]);
    Ok(())
}

/// Adds a route to the service `web`.
fn add_route(site: &Site, host: &str) -> Result<()> {
    site.update("web", &format!("--detach --route-add {host}:8000"))?
        .ok()
        .map(drop)
}

/// Drops the CA's packets to port 80 of every node, as a provider's firewall would.
fn block_port_80(site: &Site) -> Result<()> {
    let chain = "type filter hook output priority 0; tcp dport 80 drop;";
    site.sh(&format!(
        "nft 'table inet firewall {{ chain output {{ {chain} }}; }}'"
    ))
    .map(drop)
}

fn unblock_port_80(site: &Site) -> Result<()> {
    site.sh("nft delete table inet firewall").map(drop)
}

#[test]
fn each_host_is_ordered_once_even_if_the_leader_fails() -> Result<()> {
    let site = Site::new(Cluster::new(3, 3)?)?;
    let ca = Pebble::start(&site, LONG_LIFETIME_S)?;
    create_web_without_a_certificate(&site, "--mode global")?;
    contacts_no_ca_without_consent(&site, &ca)?;
    every_node_serves_the_issued_certificate(&site, &ca)?;
    // These hosts resolve, so an order for one would add to the next step's count.
    for host in ["unknown.example.com", "plain.example.com"] {
        ca.set_record(host, site.host(1).address())?;
        assert_exit(&site.curl(1, &format!("https://{host}/"))?, UNTRUSTED, &[]);
        assert_eq!(site.status(1, &format!("http://{host}/"))?, "404");
    }
    site.update("web", "--route-add host=plain.example.com,port=8000,https=false")?
        .ok()?;
    new_leader_continues_the_order(&site, &ca)
}

fn contacts_no_ca_without_consent(site: &Site, ca: &Pebble<'_>) -> Result<()> {
    let refusal = site
        .host(1)
        .expect_failure(&format!("shoal {}", ca.enable_command()))?;
    assert!(refusal.contains("--accept-terms"), "{refusal}");
    site.wait_on_every_node(&format!("http://{SHOP}/.well-known/shoal/health"), "status 200")?;
    site.wait_for_shoal(&format!("why {SHOP}"), "shoal ingress acme enable")?;
    assert_eq!(ca.requests()?, 0);
    Ok(())
}

fn every_node_serves_the_issued_certificate(site: &Site, ca: &Pebble<'_>) -> Result<()> {
    let follower = site.cluster.leader()? % 3 + 1;
    ca.set_record(SHOP, site.host(follower).address())?;
    ca.enable()?;
    wait_until_served(site, SHOP)?;
    assert_exit(&site.cluster.shoal("cert ls")?, SUCCESS, &[SHOP, "Pebble"]);
    assert_eq!(ca.orders()?, 1);
    Ok(())
}

/// The firewall holds the order at its validation until the leader is gone. The CA's TCP then retransmits.
fn new_leader_continues_the_order(site: &Site, ca: &Pebble<'_>) -> Result<()> {
    let leader = site.cluster.leader()?;
    ca.set_record(BLOG, site.host((leader + 1) % 3 + 1).address())?;
    block_port_80(site)?;
    add_route(site, BLOG)?;
    site.wait_for_log(pebble::LOG, &format!("http://{BLOG}"))?;
    // A power cut takes its time, and the CA does not wait long.
    site.host(leader).unplug()?;
    unblock_port_80(site)?;
    site.host(leader).power_off()?;
    wait_until_served(site, BLOG)?;
    assert_eq!((ca.accounts()?, ca.orders()?), (1, 2));
    Ok(())
}

#[test]
fn short_certificate_renews_and_a_failing_renewal_degrades_the_cluster() -> Result<()> {
    let site = Site::new(Cluster::new(2, 1)?)?;
    let ca = Pebble::start(&site, SHORT_LIFETIME_S)?;
    ca.set_record(SHOP, site.host(2).address())?;
    create_web_without_a_certificate(&site, "")?;
    ca.enable()?;
    wait_until_served(&site, SHOP)?;
    let first = site.serial(1, SHOP)?;
    for node in [1, 2] {
        // A failed handshake ends the wait with an error, so the renewal must come before the expiry.
        wait_for("a renewed certificate", TIMEOUT, || {
            match site.serial(node, SHOP) {
                Ok(serial) if serial == first => Err(serial),
                other => Ok(other),
            }
        })??;
    }
    site.wait_for_log(pebble::LOG, "is a replacement of")?;
    assert_exit(&site.cluster.shoal("cluster status --check")?, SUCCESS, &[]);

    let elsewhere = site.cluster.bed.switch_address();
    ca.set_record(SHOP, &elsewhere)?;
    site.wait_for_shoal("cluster status", &format!("points to {elsewhere}"))?;
    wait_until_served(&site, SHOP)?;
    assert_exit(
        &site.cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["degraded", SHOP],
    );
    Ok(())
}

/// h1 is the whole cluster, and h2 is a spare host.
#[test]
fn failed_orders_are_explained_and_a_restore_keeps_the_certificate() -> Result<()> {
    let bed = Bed::new(2)?;
    image::load(bed.hosts())?;
    let site = Site::new(Cluster::form_with(bed, 1, 1)?)?;
    site.host(1).sh(&format!(
        "ip address add {SECOND_ADDRESS}/32 dev eth0 && systemctl restart shoal-agent"
    ))?;
    let ca = Pebble::start(&site, LONG_LIFETIME_S)?;
    create_web_without_a_certificate(&site, "")?;
    ca.enable()?;
    why_names_each_obstacle(&site, &ca)?;
    restore_reuses_the_certificate_and_the_account(&site, &ca)
}

fn why_names_each_obstacle(site: &Site, ca: &Pebble<'_>) -> Result<()> {
    let retry = || site.cluster.ok(&format!("cert renew --detach {SHOP}"));
    let why = format!("why {SHOP}");
    site.wait_for_shoal(&why, "has no DNS record")?;
    site.wait_for_shoal("events --since 1h --until 0s -f type=route", "is down")?;

    let elsewhere = site.cluster.bed.switch_address();
    ca.set_record(SHOP, &elsewhere)?;
    retry()?;
    site.wait_for_shoal("why web", &format!("points to {elsewhere}"))?;

    block_port_80(site)?;
    ca.set_record(SHOP, SECOND_ADDRESS)?;
    retry()?;
    site.wait_for_shoal(&why, "cannot connect to port 80")?;
    add_operator(&site.cluster, "ann", "--role deployer --stack shop")?;
    let advice = run_as(&site.cluster, "ann", &format!("shoal {why}"))?.text();
    assert!(
        advice.contains("have an admin") && !advice.contains("shoal cert renew"),
        "{advice}"
    );

    unblock_port_80(site)?;
    assert_exit(
        &site.cluster.shoal(&format!("cert renew {SHOP}"))?,
        SUCCESS,
        &["issued"],
    );
    site.wait_for_response(1, &format!("https://{SHOP}/"), "status 200")
}

/// The spare host never had the key, so it can only get it from the backup.
fn restore_reuses_the_certificate_and_the_account(site: &Site, ca: &Pebble<'_>) -> Result<()> {
    let (serial, orders) = (site.serial(1, SHOP)?, ca.orders()?);
    let (passphrase, backup) = (site.path("passphrase"), site.path("cluster.age"));
    site.put("passphrase", "a passphrase")?;
    site.cluster.ok(&format!(
        "cluster backup --passphrase-file {passphrase} -o {backup}"
    ))?;
    site.host(1).power_off()?;

    let spare = site.host(2);
    spare.sh(&format!(
        "shoal-manager restore --passphrase-file {passphrase} {backup}"
    ))?;
    let token = spare.wait_sh("a leader", TIMEOUT, "shoal cluster join-token worker --quiet")?;
    spare.sh(&format!("shoal-agent join {} --token {token}", spare.address()))?;
    spare.wait_sh("the new node", TIMEOUT, "shoal node ls | grep ' h2 .*ready'")?;
    spare.sh("shoal node rm --force h1 && shoal cluster resume")?;
    // The order for another host shows that the restored leader has been looking for work.
    ca.set_record(BLOG, spare.address())?;
    spare.sh(&format!(
        "shoal service update --no-resolve-image --route-add {BLOG}:8000 web"
    ))?;
    wait_until_served(site, BLOG)?;
    assert_eq!(site.serial(2, SHOP)?, serial);
    assert_eq!((ca.accounts()?, ca.orders()?), (1, orders + 1));
    Ok(())
}
