//! The loss of a whole cluster. h1 is the cluster, and h2 is a spare host that gets only the bucket and the key.

use shoal_bed::{Bed, Result, image};
use shoal_tests::cluster::Cluster;

use super::fixture::{OLD_ID, Offsite};
use crate::exit_code::{FAILURE, assert_exit};
use crate::schedules::wait_past_next_minute;

#[test]
fn cluster_returns_from_the_bucket_and_runs_no_schedule_until_it_resumes() -> Result<()> {
    let bed = Bed::new(2)?;
    image::load(bed.hosts())?;
    let site = Offsite::new(Cluster::form_with(bed, 1, 1)?)?;
    site.create_service("files", 1, "live=true")?;
    site.back_up("files")?;
    site.sh(
        "shoal service create --name tick --no-resolve-image --mode replicated-job --schedule '* * * * *' \
         --mount type=bind,source=/root,target=/host --data /host=per-node shoal/idle:1 touch /host/ticked",
    )?;
    site.sh("shoal backup target update offsite --cluster-schedule '* * * * *' --cluster-keep 2")?;
    let (id, object) = site.back_up("--cluster")?;
    site.host(1).power_off()?;
    // Together with the real backup, these two exceed the retention.
    let expired = object.replace(&id, OLD_ID);
    let older = object.replace(&id, &OLD_ID.replace("2020", "2019"));
    site.sh(&format!("mc cp {object} {expired} && mc cp {object} {older}"))?;
    let objects = site.objects("/")?;

    let backups = objects.iter().filter(|key| !key.contains("/marks/")).count();
    assert_eq!(with_bucket(&site, "ls -q")?.lines().count(), backups);
    with_bucket(&site, "verify files --identity backup.key")?;
    with_bucket(&site, "download --cluster -o cluster.age")?;
    site.sh("shoal-manager restore --identity backup.key cluster.age")?;
    let token = site.wait_sh("shoal cluster join-token worker --quiet")?;
    site.sh(&format!(
        "shoal-agent join {} --token {token}",
        site.host(2).address()
    ))?;
    site.wait_sh("shoal node ls | grep ' h2 .*ready'")?;

    let history = || site.sh("shoal job history tick --format '{{.Trigger}}'");
    let runs = history()?;
    wait_past_next_minute()?;
    assert_exit(
        &site.exec("shoal backup run --cluster")?,
        FAILURE,
        &["shoal cluster resume"],
    );
    assert_eq!((history()?, site.objects("/")?), (runs, objects));
    site.sh("test ! -e /root/ticked")?;

    site.sh("shoal node rm --force h1 && shoal cluster resume")?;
    site.wait_sh("shoal why files | grep 'shoal backup restore files'")?;
    with_bucket(&site, "restore files --node h2 --identity backup.key")?;
    site.sh("shoal service update --no-resolve-image --constraint-rm node.hostname==h1 files")?;
    assert_eq!(site.read_file("files")?, "first");
    site.wait_sh("test -e /root/ticked")?;
    site.wait_sh(&format!(
        "mc find bed/backups >objects && ! grep {OLD_ID} objects"
    ))
    .map(drop)
}

/// Runs a `backup` command that reads the bucket without a target.
fn with_bucket(site: &Offsite, arguments: &str) -> Result<String> {
    let endpoint = &site.s3.endpoint;
    site.sh(&format!(
        "env $(cat credentials) shoal backup {arguments} --bucket s3://backups/offsite --endpoint {endpoint}"
    ))
}
