//! A file written for Compose keeps every kind of data through the life of its stack. It has no `deploy` key, so the
//! services may run on any of the three hosts.

use std::time::Duration;

use shoal_bed::{Bed, Host, Result, image, rootfs};
use shoal_tests::cluster::Cluster;
use shoal_tests::stacks::copy_stack;

use crate::deploys;
use crate::exit_code::{SUCCESS, TIMED_OUT, USAGE, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(180);

/// `db` and `cache` keep their data in a `VOLUME` of the image. Like Redis, `cache` writes there only when it stops. The
/// hosts have no `/etc/timezone`.
const STACK: &str = r#"
services:
  db:
    image: notes/db:${V}
    environment: {PGHOST: /tmp, POSTGRES_PASSWORD_FILE: /password}
    volumes: ['./db_password.txt:/password:ro', './schema.sql:/docker-entrypoint-initdb.d/schema.sql']
    healthcheck: {test: pg_isready}
  web:
    image: notes/files:${V}
    volumes: ['./data:/data', '/etc/timezone:/etc/timezone:ro']
  media:
    image: notes/files:${V}
    volumes: ['/srv/media:/data']
  cache:
    image: notes/files:${V}
    command: [sh, -c, "cp /data/rows /memory; trap 'cp /memory /data/rows; exit' TERM; sleep 9999 & wait"]
"#;
const BUILD_IMAGES: &str = r"export DOCKER_BUILDKIT=0; for v in 1 2; do
  printf 'FROM notes/postgres:1\nVOLUME /var/lib/postgresql/data\nENV V=%s\n' $v | docker build -qt notes/db:$v - &&
  printf 'FROM shoal/idle:1\nVOLUME /data\nENV V=%s\n' $v | docker build -qt notes/files:$v - || exit
done";
/// The services that keep their rows in a file, each with that file.
const FILES: [(&str, &str); 3] = [
    ("web", "/data/rows"),
    ("media", "/data/rows"),
    ("cache", "/memory"),
];

#[test]
fn every_kind_of_data_survives_the_life_of_a_stack() -> Result<()> {
    let cluster = cluster()?;
    let shell = |line: &str| deploys::run(&cluster, "notes", line)?.ok().map(drop);
    let mut rows = Rows {
        host: cluster.bed.host(1),
        written: Vec::new(),
    };
    deploys::write(&cluster, "notes", STACK)?;
    shell("chmod 644 db_password.txt; mkdir data; echo photo >data/old; V=1 shoal up --resolve-image never")?;
    assert!(
        cluster
            .ok("volume ls -q -f service=notes_web")?
            .contains("notes_dir.data")
    );
    rows.check_and_add("deploy")?;

    // The drain comes first, so that it finds a cache that has written nothing yet.
    for host in cluster.bed.hosts() {
        let drain = cluster.shoal(&format!(
            "node update --timeout 15s --availability drain {}",
            host.name()
        ))?;
        match drain.success() {
            true => assert_exit(&drain, SUCCESS, &["drained"]),
            false => assert_exit(&drain, TIMED_OUT, &["shoal why"]),
        }
        cluster.wait_running("notes_cache", 1, TIMEOUT)?;
        cluster.ok(&format!("node update --availability active {}", host.name()))?;
    }
    rows.check_and_add("drain")?;

    shell("V=2 deploy")?;
    assert_eq!(cluster.ok("exec notes_db sh -c 'echo $V'")?, "2");
    rows.check_and_add("release")?;

    shell("V=2 shoal restart")?;
    rows.check_and_add("restart")?;

    cluster.bed.on_all(Host::reboot_cleanly)?;
    rows.check_and_add("reboot")?;

    // Under Compose, `./data` would follow a renamed directory.
    let renamed =
        "export V=2; shoal down && mv ../notes ../memos && cd ../memos && shoal up --resolve-image never";
    assert_exit(
        &deploys::run(&cluster, "notes", renamed)?,
        USAGE,
        &["add `-p notes`"],
    );
    cluster.bed.host(1).sh("mv memos notes")?;
    shell("V=2 deploy")?;
    rows.check_and_add("down")?;
    assert_eq!(cluster.ok("exec notes_web cat /data/old")?, "photo");
    assert_eq!(cluster.bed.host(1).sh("ls notes/data")?, "old");
    second_copy_of_the_stack_takes_turns_on_the_host_path(&cluster)
}

fn second_copy_of_the_stack_takes_turns_on_the_host_path(cluster: &Cluster) -> Result<()> {
    let deploy = "V=2 shoal stack deploy --resolve-image never --only media --timeout 10s copy";
    let output = deploys::run(cluster, "notes", deploy)?;
    assert_exit(&output, TIMED_OUT, &["service notes_media writes to it"]);
    cluster.ok("stack stop notes media")?;
    cluster.wait_running("copy_media", 1, TIMEOUT)?;
    let output = cluster.shoal("stack start --timeout 10s notes media")?;
    assert_exit(&output, TIMED_OUT, &["service copy_media writes to it"]);
    Ok(())
}

fn cluster() -> Result<Cluster> {
    let apps = rootfs::build("apps")?.join("apps");
    let bed = Bed::new(3)?;
    image::load(bed.hosts())?;
    bed.on_all(|host| {
        copy_stack(host, "notes")?;
        let build = format!(
            "test ! -e /etc/timezone && sh notes/build-postgres {} 'h[123]' || exit; {BUILD_IMAGES}",
            apps.display()
        );
        host.exec_with_timeout(TIMEOUT, &build)?.ok().map(drop)
    })?;
    let cluster = Cluster::form(bed, 1)?;
    cluster.ok("cluster update --ack-timeout 20s --heartbeat-misses 8")?;
    Ok(cluster)
}

/// The rows that every service has been given.
struct Rows<'c> {
    host: &'c Host,
    written: Vec<&'static str>,
}

impl Rows<'_> {
    /// Checks that every service has all rows, and gives it another.
    fn check_and_add(&mut self, row: &'static str) -> Result<()> {
        let (host, expected) = (self.host, self.written.join("\n"));
        let read = |service: &str, command: &str| {
            host.wait_sh(service, TIMEOUT, &format!("shoal exec notes_{service} {command}"))
        };
        let stored = read("db", "psql -Atc 'SELECT body FROM notes ORDER BY id'")?;
        assert_eq!(stored, expected, "db after the {row}");
        host.sh(&format!(
            "shoal exec notes_db psql -c \"INSERT INTO notes (body) VALUES ('{row}')\""
        ))?;
        for (service, file) in FILES {
            let stored = read(service, &format!("sh -c 'touch {file}; cat {file}'"))?;
            assert_eq!(stored, expected, "{service} after the {row}");
            host.sh(&format!("shoal exec notes_{service} sh -c 'echo {row} >>{file}'"))?;
        }
        self.written.push(row);
        Ok(())
    }
}
