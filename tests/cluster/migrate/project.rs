//! Moves a running Compose project on h1 into a cluster of two hosts, back, and in again.

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;
use shoal_tests::guide;
use shoal_tests::stacks::copy_stack;

use super::{containers, migrate};
use crate::setup::assert_output;

const FILES: &str = "-c compose.yaml -c blog.shoal.yaml blog";

#[test]
fn compose_project_keeps_its_volume_and_its_data_directory() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let host = cluster.bed.host(1);
    host.apt_install("docker-compose")?;
    copy_stack(host, "migrate")?;
    host.sh(
        "cp migrate/blog.yaml compose.yaml && echo PASSWORD=x >.env && docker compose -p blog up -d --wait",
    )?;
    cluster.bed.host(2).sh("docker volume create blog_uploads")?;
    incomplete_files_are_refused(&cluster)?;

    guide::run_section(&cluster.bed, "start/from-swarm.md", "Move a Compose project")?;
    assert_eq!(
        host.sh("shoal exec blog_web cat /uploads/file && shoal exec blog_db cat /var/lib/mysql/table")?,
        "photo\nrows"
    );
    host.sh(&format!(
        "curl -sf {}:8000 && shoal stack diff --exit-code {FILES}",
        cluster.bed.host(2).address()
    ))?;
    assert_output(
        &host.exec("shoal stack deploy -c compose.yaml blog")?,
        2,
        &["write `/root/data:/var/lib/mysql`"],
    );
    let policy = || {
        host.sh("docker inspect --format '{{.State.Status}} {{.HostConfig.RestartPolicy.Name}}' blog-db-1")
    };
    assert_eq!(policy()?, "exited no");

    host.sh("shoal exec blog_web sh -c 'echo second >>/sessions/file'")?;
    assert_output(&migrate(host, "undo blog")?, 0, &["Compose runs blog again"]);
    assert_eq!(policy()?, "running always");
    host.sh("curl -sf 127.0.0.1:8000 && docker exec blog-db-1 wget -qO- web:8000")?;

    assert_eq!(
        host.sh("docker exec blog-web-1 cat /sessions/file")?,
        "first\nsecond"
    );

    migrate(host, &format!("move {FILES}"))?.ok()?;
    assert_output(&migrate(host, "finish")?, 2, &["pass --force"]);
    migrate(host, "finish --force")?.ok()?;
    assert_eq!(
        host.sh("docker ps --all --quiet --filter name=blog- && shoal exec blog_web cat /uploads/file")?,
        "photo"
    );
    cluster.ok("service restart blog_web")?;
    assert_eq!(
        host.sh("shoal exec blog_web cat /sessions/file")?,
        "first\nsecond"
    );
    Ok(())
}

/// Also writes the project's data.
fn incomplete_files_are_refused(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let on_compose = containers(&cluster.bed)?;
    let offer = [
        "/root/data:/var/lib/mysql",
        "node.hostname==h1",
        "-c blog.shoal.yaml",
    ];
    assert_output(&migrate(host, "report")?, 0, &offer);
    assert_output(&migrate(host, "report -c compose.yaml blog")?, 8, &offer);
    host.sh(
        "touch empty && echo rows >data/table && docker exec blog-web-1 sh -c 'echo photo >/uploads/file; echo first >/sessions/file'",
    )?;
    assert_output(&migrate(host, "report -c compose.yaml blog")?, 8, &offer);
    assert_output(
        &migrate(host, "move -c compose.yaml blog")?,
        1,
        &["would lose that directory"],
    );
    assert_output(
        &migrate(host, "move -c compose.yaml blob")?,
        1,
        &["has no Compose project blob"],
    );
    assert_output(
        &migrate(host, "move --env-file empty -c compose.yaml blog")?,
        1,
        &["would lose the value of PASSWORD"],
    );
    host.sh("grep -v environment compose.yaml >part.yaml")?;
    assert_output(
        &migrate(host, "report -c part.yaml blog")?,
        8,
        &[
            "would lose the value of PASSWORD",
            "was started with /root/compose.yaml",
        ],
    );
    assert_eq!(containers(&cluster.bed)?, on_compose);
    Ok(())
}
