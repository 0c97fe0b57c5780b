//! Checks the guarantees of `deploy/guide/run/guarantees.md` from a client's side, on three hosts.
//!
//! One stack goes through a series of steps while a client sends requests to its route. The service has two replicas,
//! stops first and starts slowly, so one wrong stop is an outage of seconds.

use std::time::Duration;

use shoal_bed::{Host, Output, Result, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::{ROLLOUT_FAILED, assert_exit};
use crate::observer::{Observer, Version};

const TIMEOUT: Duration = Duration::from_secs(400);

const SHOP: &str = r#"
services:
  web:
    image: shoal/web:1
    command:
      - sh
      - -c
      - trap 'exit 0' TERM; sleep 3; httpd -h /www -p $$PORT; sleep ${LIFETIME:-1d} & wait; exit 1
    environment: {VERSION: "${VERSION}", PORT: "${PORT:-8000}"}
    healthcheck: {interval: 2s, start_period: 1m}
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      update_config: {order: stop-first, failure_action: pause, monitor: 2s, delay: "${DELAY:-0s}"}
      rollback_config: {monitor: 2s}
    x-shoal:
      routes: [{host: shop.test, port: "${PORT:-8000}", https: false}]
"#;

#[test]
fn stack_keeps_serving_and_exit_codes_match_the_responses() -> Result<()> {
    let cluster = Cluster::under_load(3, 3)?;
    // All nodes share one machine's cores, so allow for a node that is merely slow.
    cluster.ok("cluster update --ack-timeout 20s")?;
    cluster.bed.on_all(|host| host.put("/root/shop.yaml", SHOP))?;
    let shop = Shop {
        cluster,
        observer: Observer::default(),
    };
    shop.deploy("VERSION=original")?.ok()?;
    for host in shop.cluster.bed.hosts() {
        wait_for("the route", TIMEOUT, || shop.request(host))?;
    }
    let request = |host: &Host| shop.request(host);
    shop.observer.watch(&shop.cluster.bed, request, || {
        crashing_release_and_its_retry_keep_a_good_replica(&shop)?;
        change_of_port_and_its_rollback_fail_no_request(&shop)?;
        drain_fails_no_request(&shop)?;
        update_just_after_a_power_cut_keeps_serving(&shop)
    })
}

/// The new version crashes after the monitor period, but within the update delay.
fn crashing_release_and_its_retry_keep_a_good_replica(shop: &Shop) -> Result<()> {
    let before = shop.cluster.running("shop_web");
    for name in ["crashing release", "retry"] {
        let step = shop
            .observer
            .step(name, || shop.deploy("VERSION=crashing LIFETIME=15 DELAY=10m"))?;
        step.assert_no_outage();
        assert_exit(&step.output, ROLLOUT_FAILED, &[]);
        assert!(step.final_versions().contains(&Some("original")));
        let running = shop.cluster.running("shop_web");
        assert_eq!(before.iter().filter(|old| running.contains(old)).count(), 1);
    }
    let step = shop.observer.step("fix", || shop.deploy("VERSION=fixed"))?;
    step.assert_no_outage();
    step.assert_converged_to("fixed");
    Ok(())
}

fn change_of_port_and_its_rollback_fail_no_request(shop: &Shop) -> Result<()> {
    let step = shop
        .observer
        .step("change of port", || shop.deploy("VERSION=moved PORT=9000"))?;
    step.assert_no_failure();
    step.assert_converged_to("moved");

    let step = shop
        .observer
        .step("rollback", || shop.exec("shoal stack rollback shop"))?;
    step.assert_no_failure();
    step.assert_converged_to("fixed");
    Ok(())
}

fn drain_fails_no_request(shop: &Shop) -> Result<()> {
    let host = shop.cluster.running("shop_web")[0].host;
    let set = |availability| {
        shop.exec(&format!(
            "shoal node update --availability {availability} h{host}"
        ))
    };
    let step = shop.observer.step("drain", || set("drain"))?;
    step.assert_no_failure();
    step.assert_converged_to("fixed");
    let running = shop.cluster.running("shop_web");
    assert!(
        running.len() == 2 && running.iter().all(|task| task.host != host),
        "{running:?}"
    );
    set("active")?.ok().map(drop)
}

/// The host of slot 2 dies. An update begins with slot 1, which is then the only one that serves.
fn update_just_after_a_power_cut_keeps_serving(shop: &Shop) -> Result<()> {
    let has_slot = |host: &&Host| host.sh("docker ps | grep -F shop_web.2.").is_ok();
    let host = shop
        .cluster
        .bed
        .hosts()
        .iter()
        .find(has_slot)
        .expect("slot 2 runs");
    let mut step = shop.observer.step("power cut and update", || {
        host.power_off()?;
        shop.deploy("VERSION=last")
    })?;
    step.ignore_host(host);
    step.assert_no_outage();
    step.assert_converged_to("last");
    Ok(())
}

/// The cluster with the stack, and its client.
struct Shop {
    cluster: Cluster,
    observer: Observer,
}

impl Shop {
    fn exec(&self, command: &str) -> Result<Output> {
        let host = self.cluster.bed.hosts().iter().find(|host| host.is_on());
        host.expect("a host is powered on")
            .exec_with_timeout(TIMEOUT, command)
    }

    fn deploy(&self, variables: &str) -> Result<Output> {
        self.exec(&format!(
            "{variables} shoal stack deploy --resolve-image never -c shop.yaml shop"
        ))
    }

    fn request(&self, host: &Host) -> Version {
        let curl = format!(
            "curl -fsS -m 30 --noproxy '*' -H 'Host: shop.test' {}",
            host.address()
        );
        let output = self.cluster.bed.at_switch(&curl).expect("curl starts");
        match output.stdout.trim().split_once(" version ") {
            Some((_, version)) if output.success() => Ok(version.to_owned()),
            _ => Err(output.text()),
        }
    }
}
