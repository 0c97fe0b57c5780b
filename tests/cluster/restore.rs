//! Restores a cluster that changed after its backup. `applications.rs` covers the guide's disaster recovery
//! procedure.
//!
//! The lost cluster has its manager on h1 and a worker on h2. After the backup, h3 joins, services change and
//! the CA is rotated. Each scenario restores the same backup file on h4.

use std::time::Duration;

use shoal_bed::{Bed, Host, Result, image};
use shoal_tests::cluster::{Cluster, RunningContainer};

const TIMEOUT: Duration = Duration::from_secs(120);
const RESTORE: &str = "shoal-manager restore --passphrase-file passphrase";
/// The services that run when the manager is lost. After the backup, `steady` is unchanged, `db` is updated
/// and `late` is created.
const SERVICES: [&str; 3] = ["steady", "db", "late"];

/// The fixture: a cluster whose only manager is powered off, with its backups on h4.
struct LostCluster {
    cluster: Cluster,
    /// The containers of each of [`SERVICES`] when the manager was lost.
    containers: [Vec<RunningContainer>; 3],
}

shoal_tests::scenarios!(
    after_later_changes: LostCluster,
    lost_cluster,
    [
        failed_restore_leaves_the_host_unchanged,
        restore_keeps_containers_and_lists_differences_from_the_backup,
        old_tokens_and_operators_are_locked_out,
        agents_accept_a_second_restore_of_the_same_backup,
        returning_old_manager_does_not_disrupt_the_restored_cluster,
        resumed_tasks_wait_for_held_and_missing_volumes,
    ]
);

/// Creates an idle service that is pinned to `node`, by running `shoal` on `host`.
fn create(host: &Host, name: &str, node: &str, options: &str) -> Result<String> {
    host.sh(&format!(
        "shoal service create --name {name} --no-resolve-image --update-monitor 0s --restart-delay 0s \
         --constraint node.hostname=={node} {options} shoal/idle:1"
    ))
}

fn lost_cluster() -> Result<LostCluster> {
    let bed = Bed::new(4)?;
    image::load(&bed.hosts()[1..3])?;
    let cluster = Cluster::form_with(bed, 1, 2)?;
    let (manager, spare) = (cluster.bed.host(1), cluster.bed.host(4));
    manager.sh("echo hush | shoal secret create key - && shoal node update --label-add zone=a h2")?;
    manager.sh("echo hush | shoal registry login --username ci --password-stdin registry.example")?;
    create(manager, "steady", "h2", "--secret key")?;
    create(manager, "db", "h2", "--mount source=data,target=/data")?;
    create(manager, "files", "h2", "--mount source=files,target=/data")?;
    cluster.ok(
        "service create --name moved --no-resolve-image --update-monitor 0s --restart-delay 0s \
         --constraint node.role==worker --mount source=moved,target=/data shoal/idle:1",
    )?;
    manager.sh(
        "shoal exec files sh -c 'echo kept >/data/file' && shoal volume backup --live -o files.tar.gz files",
    )?;
    manager.sh(
        "for name in ann bob; do shoal operator add $name --role admin --credential --quiet >$name; done && \
         shoal operator add eve --role admin --quiet >eve && \
         shoal cluster join-token worker --one-use --quiet >once && shoal cluster join-token worker --quiet >worker",
    )?;
    manager.sh(
        "echo 'a passphrase' >passphrase && shoal cluster backup --passphrase-file passphrase -o cluster.age",
    )?;

    // Change the cluster after the backup.
    manager.sh("shoal operator revoke bob && shoal cluster join-token --rotate worker --quiet >rotated")?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    cluster
        .bed
        .host(3)
        .sh(&format!("shoal-agent join {} --token {token}", manager.address()))?;
    cluster.wait_ready(3)?;
    create(manager, "late", "h3", "")?;
    manager.sh("shoal volume move --to h3 moved && shoal exec moved sh -c 'echo newer >/data/file'")?;
    manager.sh("shoal service update --env-add AFTER=backup db && shoal service rm files")?;
    manager.wait_sh(
        "the volume to be unused",
        TIMEOUT,
        "shoal volume rm --force files",
    )?;
    cluster.ok("cluster ca --rotate --force")?;

    // Copy the backups to h4, and lose the manager.
    for file in [
        "passphrase",
        "cluster.age",
        "files.tar.gz",
        "ann",
        "bob",
        "eve",
        "once",
        "worker",
        "rotated",
    ] {
        manager.copy_to(spare, file)?;
    }
    manager.power_off()?;
    let containers = SERVICES.map(|service| cluster.running(service));
    assert!(
        containers.iter().all(|running| running.len() == 1),
        "{containers:?}"
    );
    Ok(LostCluster { cluster, containers })
}

impl LostCluster {
    /// Returns the host to restore on, after making its manager leave any previous cluster.
    fn reset_spare_host(&self) -> Result<&Host> {
        let spare = self.cluster.bed.host(4);
        spare.sh("shoal-manager status | grep -q waiting || shoal-manager leave --force")?;
        Ok(spare)
    }

    /// Restores the backup and reconnects h2 and h3. Returns the reconnect command.
    fn restore(&self) -> Result<String> {
        let output = self.reset_spare_host()?.exec(&format!("{RESTORE} cluster.age"))?;
        assert!(
            output.stderr.contains("shoal cluster ca --rotate"),
            "{}",
            output.text()
        );
        let output = output.ok()?;
        let reconnect = output
            .lines()
            .find(|line| line.contains("shoal-agent reconnect"))
            .expect("the command is printed");
        for host in [2, 3] {
            self.cluster.bed.host(host).sh(reconnect)?;
        }
        Ok(reconnect.to_owned())
    }

    /// Repeats `command` on h4 until its output matches the `grep` pattern `text`.
    fn wait_output(&self, command: &str, text: &str) -> Result<String> {
        let check =
            format!("output=$({command} 2>&1); echo \"$output\"; echo \"$output\" | grep -q '{text}'");
        self.cluster.bed.host(4).wait_sh(text, TIMEOUT, &check)
    }

    fn assert_containers_kept(&self) {
        assert_eq!(
            SERVICES.map(|service| self.cluster.running(service)),
            self.containers
        );
    }
}

fn failed_restore_leaves_the_host_unchanged(lost: &LostCluster) -> Result<()> {
    let spare = lost.reset_spare_host()?;
    spare.sh("echo wrong >wrong; head -c -20 cluster.age >truncated.age
         cp cluster.age altered.age; printf xxxx | dd of=altered.age bs=1 seek=900 conv=notrunc")?;
    // The daemon has its own mount namespace, so it needs a restart to see the small disk.
    let mount_small_disk =
        "mount -t tmpfs -o size=1m tmpfs /var/lib/shoal/manager && systemctl restart shoal-manager";
    let unmount_small_disk =
        "systemctl stop shoal-manager && umount /var/lib/shoal/manager && systemctl start shoal-manager";
    for (command, message) in [
        (
            "shoal-manager restore --passphrase-file wrong cluster.age".to_owned(),
            "the passphrase is wrong",
        ),
        (format!("{RESTORE} truncated.age"), "truncated or was altered"),
        (format!("{RESTORE} altered.age"), "truncated or was altered"),
        (format!("{RESTORE} files.tar.gz"), "not a cluster backup"),
        (
            format!("{mount_small_disk} && {RESTORE} cluster.age"),
            "nothing was restored",
        ),
    ] {
        let refusal = spare.expect_failure(&command)?;
        assert!(refusal.contains(message), "{command}: {refusal}");
        assert_eq!(
            spare.sh("find /var/lib/shoal/manager /var/lib/shoal/identity -type f 2>/dev/null; true")?,
            ""
        );
    }
    spare.sh(unmount_small_disk)?;
    let dry_run = spare.sh(&format!("{RESTORE} --dry-run cluster.age"))?;
    for expected in ["services 4", "db: 1 task of shoal/idle:1", "nothing was changed"] {
        assert!(dry_run.contains(expected), "{dry_run}");
    }
    assert!(spare.sh("shoal-manager status")?.contains("waiting"));
    Ok(())
}

fn restore_keeps_containers_and_lists_differences_from_the_backup(lost: &LostCluster) -> Result<()> {
    lost.restore()?;
    for difference in [
        "h1 .*has not reconnected",
        "h2 .*task db.1.* no longer runs",
        "h2 .*container db.1.* is not in the backup",
        "h2 .*volume files is gone",
        "h2 .*volume moved is a stale copy, and node h3 has a newer one",
        "h3 .*is not in the backup, so",
        "h3 .*container late.1",
    ] {
        lost.wait_output("shoal cluster status", difference)?;
    }
    for (command, text) in [
        ("secret ls", "key"),
        ("registry ls", "registry.example"),
        ("node inspect h2", "zone"),
    ] {
        lost.wait_output(&format!("shoal {command}"), text)?;
    }
    let spare = lost.cluster.bed.host(4);
    let second_restore = spare.expect_failure(&format!("{RESTORE} cluster.age"))?;
    assert!(
        second_restore.contains("this host is a manager of cluster"),
        "{second_restore}"
    );
    let early_resume = spare.expect_failure("shoal cluster resume")?;
    assert!(
        early_resume.contains("these nodes have not reconnected: h1"),
        "{early_resume}"
    );
    let scale_while_paused = spare.expect_failure("shoal service scale steady=2")?;
    assert!(
        scale_while_paused.contains("scheduling is paused"),
        "{scale_while_paused}"
    );
    lost.assert_containers_kept();
    Ok(())
}

fn old_tokens_and_operators_are_locked_out(lost: &LostCluster) -> Result<()> {
    let spare = lost.cluster.bed.host(4);
    lost.restore()?;
    let address = spare.address();
    let join = |token| format!("shoal-agent join {address} --token-file {token}");
    let context = |token| format!("shoal context create old --manager {address} --token $(cat {token})");
    for command in [join("worker"), join("rotated"), join("once"), context("eve")] {
        let refusal = spare.expect_failure(&command)?;
        assert!(
            refusal.contains("invalid join token") || refusal.contains("has expired"),
            "{command}: {refusal}"
        );
    }
    let list_as = |name| format!("SHOAL_CREDENTIAL=$(cat {name}) shoal --host {address} node ls");
    let refusal = spare.expect_failure(&list_as("ann"))?;
    assert!(
        refusal.contains("shoal operator update ann --confirm"),
        "{refusal}"
    );
    lost.wait_output("shoal cluster status", "the restore has locked out ann and bob")?;
    spare.sh(&format!(
        "shoal operator update ann --confirm && {}",
        list_as("ann")
    ))?;
    spare.expect_failure(&list_as("bob"))?;
    spare.sh(&format!(
        "shoal operator token bob --credential --quiet >new && {}",
        list_as("new")
    ))?;
    spare.expect_failure(&list_as("bob")).map(drop)
}

fn agents_accept_a_second_restore_of_the_same_backup(lost: &LostCluster) -> Result<()> {
    lost.restore()?;
    // Advance the first restored cluster beyond the backup, as real use would.
    lost.cluster
        .bed
        .host(4)
        .sh("for n in $(seq 20); do shoal node update --label-add n=$n h2; done")?;
    lost.cluster
        .bed
        .host(4)
        .sh("shoal node update --availability pause h3")?;
    lost.restore()?;
    lost.wait_output("shoal cluster status", "h2 .*container db.1")?;
    let log = lost.cluster.bed.host(2).log("shoal-agent")?;
    assert!(!log.contains("assignment update rejected"), "{log}");
    lost.assert_containers_kept();
    Ok(())
}

fn returning_old_manager_does_not_disrupt_the_restored_cluster(lost: &LostCluster) -> Result<()> {
    let reconnect = lost.restore()?;
    let old = lost.cluster.bed.host(1);
    old.boot()?;
    old.wait_sh(
        "the old cluster to mark its workers down",
        TIMEOUT,
        "shoal node ls | grep ' h2 .*down'",
    )?;
    lost.wait_output("shoal node ls", "h2 .*ready")?;
    let refusal = old.expect_failure(&reconnect)?;
    assert!(refusal.contains("shoal-manager leave --force"), "{refusal}");
    old.sh(&format!("shoal-manager leave --force && {reconnect}"))?;
    lost.wait_output("shoal node ls", "h1 .*ready")?;
    lost.assert_containers_kept();
    old.power_off()
}

/// After `cluster resume`, `db` waits because its newer container, which is not in the backup, still uses the
/// volume. `files` waits because its volume was deleted after the backup, and `moved` because its copy is stale.
fn resumed_tasks_wait_for_held_and_missing_volumes(lost: &LostCluster) -> Result<()> {
    lost.restore()?;
    let spare = lost.cluster.bed.host(4);
    lost.wait_output("shoal cluster status", "h2 .*container db.1")?;
    spare.sh("shoal node rm --force h1 && shoal cluster resume")?;
    lost.wait_output("shoal why db", "waiting for volume data")?;
    lost.wait_output("shoal why files.1", "shoal volume restore --node h2 files FILE")?;
    lost.assert_containers_kept();

    // The purge removes the containers that are not in the backup, so `db` restarts with its old settings and
    // `late` stops.
    spare.sh("shoal volume restore files files.tar.gz && shoal cluster purge --force")?;
    lost.wait_output("shoal exec files cat /data/file", "^kept$")?;
    lost.wait_output("shoal exec db sh -c 'echo after=$AFTER'", "^after=$")?;
    assert_eq!(lost.cluster.running("db").len(), 1);
    lost.cluster.wait_running("late", 0, TIMEOUT)?;
    assert_eq!(lost.cluster.running("steady"), lost.containers[0]);

    lost.wait_output("shoal service ps --no-trunc moved", "is a stale copy")?;
    for node in ["h2", "h3"] {
        lost.wait_output(
            "shoal why moved",
            &format!("shoal volume use --node {node} moved"),
        )?;
    }
    assert_eq!(
        spare.sh("shoal volume use --node h3 moved >&2 && shoal exec moved cat /data/file")?,
        "newer"
    );

    spare.sh("shoal cluster join-token --rotate worker && shoal cluster ca --rotate --force")?;
    lost.wait_output("shoal exec steady cat /run/secrets/key", "^hush$")
        .map(drop)
}
