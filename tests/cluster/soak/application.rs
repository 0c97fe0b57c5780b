//! The application of the soak test: Flask behind a route, and PostgreSQL with a dump to a bucket every minute.

use std::collections::BTreeSet;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use shoal_bed::{Bed, Host, Options, Output, Result, rootfs, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::s3::S3Server;
use shoal_tests::stacks::copy_stack;

use crate::https::site::Site;
use crate::observer::{Version, ticks};

pub(super) const DATABASE_HOST: usize = 2;
const REPLICAS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(400);
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const URL: &str = "https://notes.example.com";

const STACK: &str = r#"
services:
  app:
    image: notes/app:1
    command: gunicorn --chdir /srv --bind 0.0.0.0:${PORT:-8000} --threads 8 --graceful-timeout 5 ${MODULE:-notes}:app
    environment: {VERSION: "${VERSION}"}
    secrets: [db_password]
    healthcheck: {test: "wget -q -O /dev/null http://127.0.0.1:8000/version", interval: 3s, timeout: 20s, start_period: 20s}
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}
    x-shoal: {routes: ["notes.example.com:8000"]}
  db:
    image: notes/postgres:1
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password, PGHOST: /tmp}
    secrets: [db_password]
    configs: [{source: schema, target: /docker-entrypoint-initdb.d/schema.sql}]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 5s, timeout: 20s, start_period: 120s}
    deploy: {placement: {constraints: [node.hostname == h2]}}
volumes:
  data: {x-shoal: {backup: {to: offsite, schedule: "* * * * *", keep: 3, command: pg_dump postgres}}}
secrets:
  db_password: {file: ./db_password.txt}
configs:
  schema: {file: ./schema.sql}
"#;

pub(super) struct Application {
    s3: S3Server,
    site: Site,
    /// The notes whose request succeeded.
    acknowledged: Mutex<BTreeSet<String>>,
}

impl Application {
    pub(super) fn start(version: &str) -> Result<Self> {
        let apps = rootfs::build("apps")?.join("apps");
        let bed = Bed::with(3, &Options::under_load())?;
        bed.on_all(|host| {
            copy_stack(host, "notes")?;
            host.put("/root/notes/soak.yaml", STACK)?;
            let build = format!("sh notes/build-images {} h{DATABASE_HOST}", apps.display());
            host.exec_with_timeout(TIMEOUT, &build)?.ok().map(drop)
        })?;
        let site = Site::new(Cluster::form(bed, 3)?)?;
        site.add_wildcard()?;
        site.cluster.ok("cluster update --rebalance-after 10s")?;
        let s3 = S3Server::start(&site.cluster.bed)?;
        s3.add_target(
            site.host(1),
            "offsite",
            "--cluster-schedule '* * * * *' --min-age 0",
        )?;
        let application = Self {
            s3,
            site,
            acknowledged: Mutex::default(),
        };
        application.deploy(version, "")?.ok()?;
        application
            .site
            .wait_on_every_node(&format!("{URL}/notes"), "status 200")?;
        Ok(application)
    }

    pub(super) fn bed(&self) -> &Bed {
        &self.site.cluster.bed
    }

    pub(super) fn host(&self, number: usize) -> &Host {
        self.site.host(number)
    }

    /// Runs an operator's shell command, in the directory that has `backup.key`.
    pub(super) fn exec(&self, command: &str) -> Result<Output> {
        self.host(1).exec_with_timeout(TIMEOUT, &self.s3.script(command))
    }

    pub(super) fn deploy(&self, version: &str, variables: &str) -> Result<Output> {
        self.exec(&format!(
            "VERSION={version} {variables} shoal stack deploy --resolve-image never -c /root/notes/soak.yaml notes"
        ))
    }

    fn request(&self, host: &Host, arguments: &str) -> std::result::Result<String, String> {
        let arguments = format!("--fail --connect-timeout 5 -m 30 {arguments}");
        let output = self.site.curl(host.number(), &arguments).expect("curl starts");
        let error = output.text();
        output.ok().map_err(|_| error)
    }

    pub(super) fn version(&self, host: &Host) -> Version {
        let mut body = self.request(host, &format!("{URL}/version"))?;
        body.truncate(body.find(' ').unwrap_or_default());
        Ok(body)
    }

    /// Adds notes through the hosts in turn, until the channel `stop` closes.
    pub(super) fn write_notes(&self, stop: mpsc::Receiver<()>) {
        for (note, host) in ticks(WRITE_INTERVAL, stop).zip(self.bed().hosts().iter().cycle()) {
            if self.request(host, &format!("-d body={note} {URL}/notes")).is_ok() {
                let mut acknowledged = self.acknowledged.lock().expect("no holder panics");
                acknowledged.insert(note.to_string());
            }
        }
    }

    fn acknowledged(&self) -> BTreeSet<String> {
        self.acknowledged.lock().expect("no holder panics").clone()
    }

    pub(super) fn wait_for_a_write(&self) -> Result<()> {
        let before = self.acknowledged().len();
        wait_for("a write", TIMEOUT, || {
            let has_grown = self.acknowledged().len() > before;
            has_grown.then_some(()).ok_or(format!("{before} notes"))
        })
    }

    /// Waits until the Engines of the other hosts run all replicas.
    pub(super) fn wait_for_replicas_without(&self, lost: &Host) -> Result<()> {
        wait_for("the replacements", TIMEOUT, || {
            let mut running = self.site.cluster.running("notes_app");
            running.retain(|container| container.host != lost.number());
            (running.len() >= REPLICAS)
                .then_some(())
                .ok_or(format!("{running:?}"))
        })
    }

    /// Waits until the cluster has reported no problem for 10 seconds, which is longer than it takes to detect a fault.
    pub(super) fn wait_until_healthy(&self) -> Result<Output> {
        self.exec(
            "n=0; while [ $n -lt 10 ]; do sleep 1; n=$((n + 1)); \
             shoal cluster status --check >status 2>&1 || { n=0; cp status problem; }; done; cat problem; : >problem",
        )
    }

    /// Waits for a scheduled backup that starts from now on, and loads it into another database.
    pub(super) fn check_that_the_next_backup_restores(&self) -> Result<()> {
        let expected = self.acknowledged();
        // The first new backup may have started already.
        let restore = "set -e; newest() { mc find bed/backups/offsite --name '*.age' | grep /notes_data/ | sort | tail -n 1; }
            for _ in 1 2; do last=$(newest); while [ \"$(newest)\" = \"$last\" ]; do sleep 2; done; done
            shoal backup verify --cluster --identity backup.key >&2
            shoal backup download notes_data --identity backup.key -o notes.sql >&2
            shoal exec notes_db createdb restored
            shoal exec -i notes_db psql -v ON_ERROR_STOP=1 restored <notes.sql >&2
            shoal exec notes_db psql -Atc 'SELECT body FROM notes' restored";
        assert_has_notes("the backup", &self.exec(restore)?.ok()?, &expected);
        Ok(())
    }

    pub(super) fn check_that_no_note_is_lost(&self) -> Result<()> {
        let stored = self.site.curl(1, &format!("--fail {URL}/notes"))?.ok()?;
        assert_has_notes("the database", &stored, &self.acknowledged());
        Ok(())
    }
}

#[track_caller]
fn assert_has_notes(place: &str, lines: &str, expected: &BTreeSet<String>) {
    let stored: BTreeSet<_> = lines.lines().map(str::to_owned).collect();
    let lost: Vec<_> = expected.difference(&stored).collect();
    assert!(lost.is_empty(), "{place} lacks the notes {lost:?}");
    assert_eq!(stored.len(), lines.lines().count(), "{place} has a note twice");
    println!("{place} has all {} acknowledged notes", expected.len());
}
