//! Other servers than a healthy MinIO. The scenarios run on the host of `commands`.

use shoal_bed::Result;
use shoal_tests::s3::{PORT, SEAWEED_PORT};

use super::fixture::Offsite;
use super::proxy::{FaultyProxy, PASSING_FAULTS};
use crate::exit_code::{FAILURE, ROLLOUT_FAILED, SUCCESS, assert_exit};

/// Creates a target, and a service whose volume keeps one backup in it. All three have this name.
fn create_with_target(site: &Offsite, name: &str, bucket: &str, endpoint: &str) -> Result<()> {
    site.sh(&format!(
        "shoal backup target add {name} s3://{bucket}/{name} --endpoint {endpoint} --credentials offsite-keys \
         --recipient {} --cluster-schedule none --min-age 0",
        site.s3.recipient
    ))?;
    site.create_service_with(name, 1, &format!("to={name},live=true,keep=1"))
}

fn remove(site: &Offsite, name: &str) -> Result<()> {
    site.wait_sh(&format!("shoal service rm {name}; shoal backup target rm {name}"))
        .map(drop)
}

/// Checks that a new backup is readable and replaces the earlier one. Returns the output of `backup run`.
fn round_trip(site: &Offsite, name: &str) -> Result<String> {
    let output = site.sh(&format!("shoal backup run {name} 2>&1"))?;
    site.sh(&format!("shoal backup verify {name} --identity backup.key"))?;
    assert_eq!(site.sh(&format!("shoal backup ls -q {name} | wc -l"))?, "1");
    Ok(output)
}

pub(super) fn locked_bucket_works_through_the_providers_errors(site: &Offsite) -> Result<()> {
    let proxy = FaultyProxy::start(site, PORT, PASSING_FAULTS)?;
    site.sh("mc mb --with-lock bed/locked && mc retention set --default compliance 1d bed/locked")?;
    create_with_target(site, "worm", "locked", &proxy.url)?;
    for next_faults in ["no-checksums flip", "no-checksums opaque-etags"] {
        let output = round_trip(site, "worm")?;
        assert!(!output.contains("checksums"), "{output}");
        proxy.replace_faults(next_faults)?;
    }
    let unproved = site.exec("shoal backup run worm")?;
    assert_exit(
        &unproved,
        SUCCESS,
        &["takes no checksums", "shoal backup accept worm"],
    );
    assert_eq!(site.sh("shoal backup ls -q worm | wc -l")?, "2");
    assert_eq!(site.sh("shoal backup ls worm | grep -c 'protected$'")?, "1");
    let verified = site.exec("shoal backup verify worm --identity backup.key")?;
    assert_exit(&verified, SUCCESS, &["ended with a warning", "had no warning"]);
    site.sh("shoal backup accept worm")?;
    round_trip(site, "worm")?;

    proxy.replace_faults("part-limit")?;
    let refused = site.exec("shoal backup run worm")?;
    assert_exit(
        &refused,
        ROLLOUT_FAILED,
        &["between 1 and 1000", "split the volume"],
    );

    proxy.replace_faults("stuck-parts")?;
    site.sh(
        "shoal service update --no-resolve-image --backup-add volume=worm,to=worm,live=true,timeout=10s worm",
    )?;
    let late = site.exec("shoal backup run worm")?;
    assert_exit(&late, ROLLOUT_FAILED, &["reached its timeout", "RequestTimeout"]);
    remove(site, "worm")
}

pub(super) fn seaweedfs_works_through_the_providers_errors(site: &Offsite) -> Result<()> {
    let _server = site.s3.start_seaweed(&site.cluster.bed)?;
    let proxy = FaultyProxy::start(site, SEAWEED_PORT, "")?;
    create_with_target(site, "weed", "backups", &proxy.url)?;
    round_trip(site, "weed")?;
    proxy.replace_faults(PASSING_FAULTS)?;
    site.sh("shoal exec weed dd if=/dev/urandom of=/data/noise bs=1M count=17")?;
    round_trip(site, "weed")?;
    proxy.replace_faults("")?;
    remove(site, "weed")
}

/// Only the proxy serves the names in `.test`.
pub(super) fn daemons_and_the_cli_follow_the_proxy_variables(site: &Offsite) -> Result<()> {
    let bed = &site.cluster.bed;
    let certify = "openssl req -x509 -newkey ed25519 -nodes -keyout proxy.key -out proxy.pem -subj /CN=bucket.test \
                   -addext subjectAltName=DNS:bucket.test -addext basicConstraints=CA:FALSE";
    bed.at_switch(&site.s3.script(certify))?.ok()?;
    let proxy = FaultyProxy::start(site, PORT, "")?;
    let variable = format!("HTTPS_PROXY={}", proxy.url);
    site.sh(&format!(
        "mkdir -p /etc/shoal && echo {variable} | tee -a /etc/shoal/manager.env /etc/shoal/agent.env && \
         systemctl restart shoal-manager shoal-agent"
    ))?;
    site.wait_sh("shoal node ls")?;
    create_with_target(
        site,
        "tunnel",
        "backups",
        "https://bucket.test --ca-file proxy.pem",
    )?;
    site.sh(&format!(
        "shoal backup run tunnel && no_proxy= NO_PROXY= {variable} shoal backup verify tunnel --identity backup.key"
    ))?;
    for command in [
        "notify add hook",
        "ingress acme enable --accept-terms --directory",
    ] {
        let text = site.exec(&format!("shoal {command} https://other.test/"))?.text();
        assert!(
            text.contains("through the proxy") && text.contains("not from a trusted CA"),
            "{text}"
        );
    }
    remove(site, "tunnel")?;

    let list = format!(
        "HTTP_PROXY={} $(cat credentials) shoal backup ls --bucket s3://backups/tunnel --endpoint {}",
        proxy.url, site.s3.endpoint
    );
    drop(proxy);
    let list = |direct: &str| site.exec(&format!("env NO_PROXY={direct} {list}"));
    assert_exit(&list(&bed.switch_address())?, SUCCESS, &[]);
    assert_exit(
        &list("other.test")?,
        FAILURE,
        &["through the proxy", "was refused"],
    );
    Ok(())
}
