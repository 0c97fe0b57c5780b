//! PostgreSQL is backed up on a schedule while it takes writes, and then loses its host. As in the guide, h1 is the
//! manager, h2 is lost, and h3 takes over. The bucket is slow and fails, during the backup and the restore.

use shoal_bed::{Bed, Result, rootfs};
use shoal_tests::cluster::Cluster;
use shoal_tests::guide;
use shoal_tests::s3::PORT;
use shoal_tests::stacks::copy_stack;

use super::fixture::{Offsite, TIMEOUT};
use super::proxy::FaultyProxy;
use crate::deploys;
use crate::notifications::receiver::Receiver;
use crate::schedules::cron_for_one_instant_soon;

const STACK: &str = r"
services:
  db:
    image: notes/postgres:1
    stop_grace_period: 1m
    environment: {PGHOST: /tmp, PGPASSWORD: made-up-password, POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    configs: [{source: schema, target: /docker-entrypoint-initdb.d/schema.sql}]
    volumes: ['data:/var/lib/postgresql/data']
    deploy: {QUICK}
  writer:
    image: notes/postgres:1
    environment: {PGHOST: db, PGPASSWORD: made-up-password}
    configs: [{source: writes, target: /writes.sql}]
    command: sh -c 'while sleep 1; do psql -q -f /writes.sql; done'
    deploy: {QUICK, ON_H2}
volumes:
  data: {x-shoal: {backup: {to: offsite, FIELDS}}}
secrets:
  password: {file: ./db_password.txt}
configs:
  schema: {file: ./schema.sql}
  writes: {content: 'INSERT INTO notes (body) VALUES (random()) \watch 0.1'}
";
/// Prints the rows, and fails if there are none.
const READ_ROWS: &str = "shoal exec notes_db psql -Atc 'SELECT * FROM notes ORDER BY id' | grep .";
const READ_ROWS_FROM_OUTSIDE: &str = "timeout 60 shoal port-forward notes_db 15432:5432 | { read -r _ && \
    docker run --rm --network host -e PGPASSWORD=made-up-password notes/postgres:1 \
    psql -h localhost -p 15432 -U postgres -Atc 'SELECT * FROM notes ORDER BY id' && pkill -x shoal; }";
/// A table with `COUNT` rows of 2 kB that compress badly. A dump ends with its constraints.
const CREATE_PAGES: &str = "shoal exec notes_db psql -c 'CREATE TABLE pages AS \
    SELECT id, (SELECT min(id) FROM notes) AS note, \
    (SELECT string_agg(md5((id * 64 + n)::text), NULL) FROM generate_series(1, 64) n) AS body \
    FROM generate_series(1, COUNT) id; ALTER TABLE pages ADD PRIMARY KEY (id), ADD UNIQUE (note, id), \
    ADD FOREIGN KEY (note) REFERENCES notes, ADD CHECK (id > 0)'";
/// Prints a digest of that table, and the constraints of both tables.
const READ_PAGES: &str = "shoal exec notes_db psql -At \
    -c 'SELECT count(*), md5(string_agg(md5(pages::text), NULL ORDER BY id)) FROM pages' \
    -c 'SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint \
    WHERE connamespace = to_regnamespace(current_schema) ORDER BY 1'";

#[test]
fn command_from_why_restores_the_files_on_another_node() -> Result<()> {
    survives_the_loss_of_its_host("stop: true", 100, |site, why| {
        let command = why
            .lines()
            .find_map(|line| line.find("shoal backup restore").map(|start| &line[start..]));
        let command = command.unwrap_or_else(|| panic!("no restore command in {why}"));
        assert!(
            guide::page("operate/backup.md").contains(command),
            "the guide lacks `{command}`"
        );
        site.sh(command)?;
        // After a copy of live files, PostgreSQL would log that it was interrupted.
        let rows = site.wait_sh(READ_ROWS)?;
        let forwarded = site.sh(READ_ROWS_FROM_OUTSIDE)?;
        assert!(forwarded.starts_with(&rows), "{forwarded}");
        let log = site
            .host(3)
            .sh("docker logs $(docker ps -q --filter volume=notes_data) 2>&1")?;
        assert!(log.contains("database system was shut down at"), "{log}");
        Ok(())
    })
}

#[test]
fn dump_loads_on_another_node_as_the_guide_shows() -> Result<()> {
    let method = "command: pg_dump -U postgres --clean --if-exists postgres";
    assert!(guide::page("operate/backup.md").contains(method));
    // The dump exceeds the two parts that the agent buffers, so a slow bucket blocks it.
    survives_the_loss_of_its_host(method, 20_000, |site, why| {
        assert!(why.contains("shoal backup download notes_data"), "{why}");
        guide::run_section(&site.cluster.bed, "operate/backup.md", "Load a dump")
    })
}

#[test]
fn command_from_why_loads_the_dump_when_pasted() -> Result<()> {
    survives_the_loss_of_its_host("command: pg_dump -U postgres -c --if-exists", 100, |site, why| {
        let command = why.lines().find(|line| line.contains("shoal backup download"));
        let command = command.unwrap_or_else(|| panic!("no download command in {why}"));
        assert!(!site.exec(&command.replace("backup.key", "absent.key"))?.success());
        site.sh("shoal node inspect h2")?;
        site.sh(command)?;
        let load = command
            .split(" && ")
            .find(|step| step.contains("psql"))
            .unwrap_or_default();
        let broken = site.exec(&format!(
            "echo 'DROP TABLE pages; BROKEN;' >notes_data.dump; {load}"
        ))?;
        assert!(
            !broken.success() && broken.text().contains("BROKEN"),
            "{broken:?}"
        );
        Ok(())
    })
}

/// `recover` receives the output of `shoal why`.
fn survives_the_loss_of_its_host(
    method: &str,
    page_count: u32,
    recover: fn(&Offsite, &str) -> Result<()>,
) -> Result<()> {
    let site = Offsite::new(cluster_with_image()?)?;
    site.sh("cp backup.key /root/")?;
    site.sh("shoal node update --availability drain h1 && shoal node update --availability pause h3")?;
    deploy(&site, method)?;
    site.sh("shoal node update --availability active h3")?;
    let before_backup = site.wait_sh(READ_ROWS)?;
    site.sh(&CREATE_PAGES.replace("COUNT", &page_count.to_string()))?;
    let pages = site.sh(READ_PAGES)?;
    assert!(
        pages.starts_with(&format!("{page_count}|")) && pages.contains("FOREIGN KEY"),
        "{pages}"
    );
    let proxy = FaultyProxy::start(&site, PORT, "slow lock busy flip lost-reply")?;
    site.sh(&format!(
        "shoal backup target update offsite --endpoint {}",
        proxy.url
    ))?;

    let receiver = Receiver::start(&site.cluster.bed)?;
    site.sh(&format!("shoal notify add ops {}", receiver.url("ops")))?;
    deploy(
        &site,
        &format!("{method}, schedule: '{}'", cron_for_one_instant_soon()?),
    )?;
    let status = site.wait_for_result("notes_data")?;
    assert!(status["LastFailure"].is_null(), "{status}");
    proxy.replace_faults("google busy cut")?;
    let after_backup = site.wait_sh(READ_ROWS)?;

    site.host(2).power_off()?;
    let message = receiver.wait_message("ops", "node.down")?;
    assert!(
        ["h2", "notes_db", "ago in target offsite", "--identity backup.key"]
            .iter()
            .all(|name| message.to_string().contains(name)),
        "{message}"
    );
    let why = site.exec("shoal why notes_db")?.text();
    assert!(why.contains("ago in target offsite"), "{why}");
    assert_eq!(receiver.messages("ops"), [message]);
    let refusal = site.exec("shoal node rm h2")?.text();
    assert!(refusal.contains("restore the backup"), "{refusal}");

    recover(&site, &why)?;
    let restored = site.wait_sh(READ_ROWS)?;
    assert!(
        restored.len() > before_backup.len() && after_backup.starts_with(&restored),
        "before the backup:\n{before_backup}\nafter it:\n{after_backup}\nrestored:\n{restored}"
    );
    assert_eq!(site.sh(READ_PAGES)?, pages);
    proxy.replace_faults("")?;
    guide::run_section(&site.cluster.bed, "operate/backup.md", "Check the backups")
}

fn cluster_with_image() -> Result<Cluster> {
    let apps = rootfs::build("apps")?.join("apps");
    let bed = Bed::new(3)?;
    bed.on_all(|host| {
        copy_stack(host, "notes")?;
        let build = format!("sh notes/build-postgres {} 'h[123]'", apps.display());
        host.exec_with_timeout(TIMEOUT, &build)?.ok().map(drop)
    })?;
    Cluster::form(bed, 1)
}

fn deploy(site: &Offsite, backup: &str) -> Result<()> {
    deploys::write(&site.cluster, "notes", &STACK.replace("FIELDS", backup))?;
    deploys::run(&site.cluster, "notes", "deploy")?.ok().map(drop)
}
