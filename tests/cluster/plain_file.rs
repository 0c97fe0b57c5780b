//! Releases a Flask application from a file without `deploy` or `x-shoal`, on three hosts and under a client's requests.
//!
//! The stack is in `stacks/plain/`. Each version is named after its behaviour.

use std::thread;
use std::time::Duration;

use shoal_bed::{Host, Output, Result, rootfs, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::stacks::copy_stack;

use crate::exit_code::{ROLLED_BACK, ROLLOUT_FAILED, assert_exit};
use crate::observer::{Observer, Step, Version};

/// Exceeds the default progress deadline.
const TIMEOUT: Duration = Duration::from_secs(900);

const UPLOADS: &str = r#"
services:
  web:
    image: shoal/idle:1
    command: [sh, -c, "mkdir -p /www; echo up >/www/index.html; $SCRIPT"]
    healthcheck: {test: "wget -qO- 127.0.0.1:8000 && touch /tmp/checked", interval: 10s, retries: 2}
    ports: ["8002:8000"]
    volumes: ["./uploads:/uploads"]
    stop_grace_period: 1s
"#;

#[test]
fn releases_fail_no_request_and_bad_ones_are_rolled_back() -> Result<()> {
    let cluster = cluster_with_flask()?;
    thread::scope(|scope| {
        let checked = scope.spawn(|| {
            Stack::new(&cluster, "checked", 8001).watch(|stack| {
                stack.good_and_crashing_releases()?;
                stack.roll_back("unhealthy", "unhealthy")?.assert_no_failure();
                stack.roll_back("silent", "unhealthy")?.assert_no_failure();
                Ok(())
            })
        });
        Stack::new(&cluster, "plain", 8000).watch(Stack::good_and_crashing_releases)?;
        bad_releases_of_a_service_with_uploads(cluster.bed.host(1))?;
        checked.join().expect("the checks of the second stack pass")
    })
}

/// A service with data stops first. Its old version returns by itself unless the new one has changed that data.
fn bad_releases_of_a_service_with_uploads(host: &Host) -> Result<()> {
    host.put("/root/compose.yaml", UPLOADS)?;
    let deploy = |script: &str| {
        let deploy = format!("SCRIPT='{script}' shoal stack deploy --resolve-image never uploads");
        host.exec_with_timeout(TIMEOUT, &deploy)
    };
    deploy("httpd -f -p 8000 -h /www")?.ok()?;
    // The second version passes its check once, and the Engine notices only after the monitor period that it is broken.
    let fading =
        "httpd -p 8000 -h /www; until [ -e /tmp/checked ]; do sleep 0.1; done; rm -r /www/*; sleep 1d";
    for broken in ["exit 1", fading] {
        assert_exit(&deploy(broken)?, ROLLED_BACK, &["uploads_web was rolled back"]);
        host.sh("curl -fsS 127.0.0.1:8002")?;
    }
    let paused = deploy("touch /uploads/migrated; exit 1")?;
    assert_exit(&paused, ROLLOUT_FAILED, &["shoal service rollback uploads_web"]);
    host.sh("shoal stack rm uploads").map(drop)
}

/// Takes the ten minutes of the progress deadline.
#[test]
fn deadline_rolls_back_a_version_that_never_listens() -> Result<()> {
    let cluster = cluster_with_flask()?;
    Stack::new(&cluster, "plain", 8000).watch(|stack| {
        stack.roll_back("silent", "8000")?.assert_no_failure();
        Ok(())
    })
}

fn cluster_with_flask() -> Result<Cluster> {
    let image = rootfs::build("apps")?.join("apps/flask.tar");
    let cluster = Cluster::new(3, 1)?;
    // All nodes share one machine's cores, so allow for a node that is merely slow.
    cluster.ok("cluster update --ack-timeout 20s")?;
    let import = format!("docker import {} debian/flask", image.display());
    (cluster.bed).on_all(|host| host.exec_with_timeout(TIMEOUT, &import)?.ok().map(drop))?;
    copy_stack(cluster.bed.host(1), "plain")?;
    Ok(cluster)
}

/// One deployment of the application, and its client. The stack `checked` has a health check with the default interval.
struct Stack<'c> {
    cluster: &'c Cluster,
    name: &'static str,
    port: u16,
    observer: Observer,
}

impl<'c> Stack<'c> {
    fn new(cluster: &'c Cluster, name: &'static str, port: u16) -> Self {
        let observer = Observer::default();
        Self {
            cluster,
            name,
            port,
            observer,
        }
    }

    /// Deploys the version `original`, and runs `steps` under the client's requests.
    fn watch(&self, steps: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        self.deploy("original")?.ok()?;
        for host in self.cluster.bed.hosts() {
            wait_for("the published port", TIMEOUT, || self.request(host))?;
        }
        (self.observer).watch(&self.cluster.bed, |host| self.request(host), || steps(self))
    }

    fn good_and_crashing_releases(&self) -> Result<()> {
        let step = self.observer.step("good", || self.deploy("good"))?;
        step.assert_no_failure();
        step.assert_converged_to("good");
        self.assert_worker_never_ran_twice()?;
        // The requests that reach the new task as it exits fail.
        self.roll_back("crashing", "exit code 1")?.assert_no_outage();
        Ok(())
    }

    /// Deploys a bad version. It must be rolled back for `cause`, while the old container keeps running.
    fn roll_back(&self, version: &str, cause: &str) -> Result<Step> {
        let web = format!("{}_web", self.name);
        let old = (
            self.cluster.running(&web),
            self.request(self.cluster.bed.host(1)).ok(),
        );
        let step = self.observer.step(version, || self.deploy(version))?;
        assert_exit(&step.output, ROLLED_BACK, &[cause]);
        assert_eq!(step.final_versions(), [old.1.as_deref()].into());
        assert_eq!(self.cluster.running(&web), old.0);
        Ok(step)
    }

    /// Compares the times of the worker's containers. The hosts share one clock.
    fn assert_worker_never_ran_twice(&self) -> Result<()> {
        let list = format!(
            "docker ps -aq -f name={}_worker | xargs -r docker inspect -f '{{{{.State.StartedAt}}}} {{{{.State.FinishedAt}}}}' |
             while read -r start end; do echo $(date -d $start +%s%3N) $(date -d $end +%s%3N); done",
            self.name
        );
        let mut runs = Vec::new();
        for host in self.cluster.bed.hosts() {
            let times = host.sh(&list)?;
            let times: Vec<i64> = times
                .split_whitespace()
                .map(|ms| ms.parse().expect("a time"))
                .collect();
            runs.extend(times.chunks(2).map(|run| (run[0], run[1])));
        }
        runs.sort_unstable();
        let [(start, end), (next_start, _)] = runs[..] else {
            panic!("expected one container of each version: {runs:?}");
        };
        assert!(start < end && end <= next_start, "{runs:?}");
        Ok(())
    }

    fn deploy(&self, version: &str) -> Result<Output> {
        let Self { name, port, .. } = self;
        let check = if *name == "checked" { "-c checked.yaml" } else { "" };
        let deploy = format!(
            "cd plain && VERSION={version} PORT={port} shoal stack deploy --resolve-image never -c compose.yaml {check} {name}"
        );
        self.cluster.bed.host(1).exec_with_timeout(TIMEOUT, &deploy)
    }

    fn request(&self, host: &Host) -> Version {
        let curl = format!("curl -fsS -m 30 --noproxy '*' {}:{}", host.address(), self.port);
        let output = self.cluster.bed.at_switch(&curl).expect("curl starts");
        match output.success() {
            true => Ok(output.stdout),
            false => Err(output.text()),
        }
    }
}
