//! Replays the tutorial and the README's first screen on three bare hosts.
//!
//! The hosts cannot reach the servers that the pages name. Pebble stands in for Let's Encrypt, MinIO for the bucket, and
//! a mirror on the switch for Docker Hub. Its images are made of Debian's packages.

use shoal_bed::registry::{Access, Registry};
use shoal_bed::{Bed, Engine, Host, IMPORT_TIMEOUT, Result, package, rootfs, ssh};
use shoal_tests::cluster::Cluster;
use shoal_tests::s3::S3Server;
use shoal_tests::stacks::copy_stack;
use shoal_tests::{guide, transcript};

use crate::https::pebble::Pebble;
use crate::https::site::Site;

const WORKSTATION: usize = 4;
const CA_LIFETIME_S: u64 = 90 * 24 * 3_600;

#[test]
fn pages_show_real_sessions() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::V26; WORKSTATION])?;
    package::install_cli(ssh::set_up(&bed)?)?;
    let mirror = start_mirror(&bed)?;
    let workstation = bed.host(WORKSTATION);
    push_nginx(&mirror, workstation)?;
    workstation.put("/root/Dockerfile", guide::page("../examples/notes/Dockerfile"))?;
    workstation.sh("cp notes/notes.py notes/schema.sql .")?;
    let tutorial = guide::page("start/tutorial.md");
    let (start, rest) = tutorial
        .split_once("\n## Add HTTPS")
        .expect("the tutorial has that section");
    transcript::replay(workstation, start)?;

    let site = Site::new(Cluster::existing(bed, 3))?;
    let (bed, workstation) = (&site.cluster.bed, site.host(WORKSTATION));
    let (ca, s3) = (Pebble::start(&site, CA_LIFETIME_S)?, S3Server::start(bed)?);
    ca.set_record("notes.example.com", site.host(1).address())?;
    workstation.put("/root/.curlrc", format!("cacert = {}\n", site.path("roots.pem")))?;
    workstation
        .sh(&s3.script("cp credentials /root/s3.env && ln -s $(command -v age-keygen) /usr/local/bin/"))?;
    let rest = rest
        .replace(
            "ingress acme enable --directory letsencrypt",
            &ca.enable_command(),
        )
        .replace("https://s3.example.com", &s3.endpoint);
    transcript::replay(workstation, &rest)?;

    let readme = guide::page("../../README.md");
    let (first_screen, _) = readme
        .split_once("\n## Limits")
        .expect("the README has that section");
    transcript::replay(workstation, first_screen)
}

/// Provides the base images of the tutorial's application: Python on the workstation, and PostgreSQL in a mirror.
pub(crate) fn start_mirror(bed: &Bed) -> Result<Registry> {
    let registry = Registry::start(bed, 5000, Access::Open)?;
    let (builder, mirror) = (super::workstation(bed), registry.address());
    let apps = rootfs::build("apps")?.join("apps");
    copy_stack(builder, "notes")?;
    let import = format!(
        "docker import {0}/flask.tar debian/flask && sh notes/build-postgres {0} {1}",
        apps.display(),
        builder.name()
    );
    builder.exec_with_timeout(IMPORT_TIMEOUT, &import)?.ok()?;
    // The image already has the packages that the tutorial's Dockerfile installs.
    build(
        builder,
        "python:3.13-slim",
        "FROM debian/flask\nRUN echo '#!/bin/sh' >/bin/pip && chmod +x /bin/pip",
    )?;
    let postgres = "library/postgres:17";
    build(builder, postgres, "FROM notes/postgres:1\nENV PGHOST=/tmp")?;
    registry.push(builder, postgres)?;
    bed.on_all(|host| {
        host.put(
            "/etc/docker/daemon.json",
            format!("{{\"registry-mirrors\": [\"http://{mirror}\"]}}"),
        )?;
        host.sh("systemctl restart docker").map(drop)
    })?;
    Ok(registry)
}

/// Adds the README's images to the mirror.
fn push_nginx(mirror: &Registry, builder: &Host) -> Result<()> {
    let archive = rootfs::build("apps")?.join("apps/nginx.tar");
    let import = format!("docker import {} debian/nginx", archive.display());
    builder.exec_with_timeout(IMPORT_TIMEOUT, &import)?.ok()?;
    for (image, port) in [
        ("library/nginx:1.29-alpine", 80),
        ("nginxinc/nginx-unprivileged:1.29-alpine", 8080),
    ] {
        build(builder, image, &nginx(port))?;
        mirror.push(builder, image)?;
    }
    Ok(())
}

fn nginx(port: u16) -> String {
    let config =
        format!("daemon off; events {{}} http {{ server {{ listen {port}; root /usr/share/nginx/html; }} }}");
    let start =
        format!("mkdir -p /var/lib/nginx /var/log/nginx; echo '{config}' >/etc/nginx/nginx.conf; exec nginx");
    format!("FROM debian/nginx\nCMD [\"sh\", \"-c\", \"{start}\"]")
}

fn build(builder: &Host, image: &str, dockerfile: &str) -> Result<()> {
    builder.put("/tmp/image/Dockerfile", dockerfile)?;
    builder
        .sh(&format!(
            "DOCKER_BUILDKIT=0 docker build -q -t {image} /tmp/image"
        ))
        .map(drop)
}
