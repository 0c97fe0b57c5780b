//! Tests Shoal's Docker API with the docker CLI 29 from conda-forge. Earlier versions decode addresses and subnets as
//! text. This one parses them, so one malformed value fails a whole listing.
//!
//! The scenario shares the cluster of `docker_api.rs`: the managers h1 to h3, and the worker h4.

use serde_json::json;
use shoal_bed::{Result, rootfs};
use shoal_tests::cluster::Cluster;

use super::sockets::{assert_contains, curl};
use super::{TIMEOUT, through_shoal};

const STACK: &str = r#"
services:
  web:
    image: shoal/web:1
    dns: [192.0.2.53, "2001:db8::53"]
    dns_search: [example.test]
    dns_opt: ["ndots:2"]
    ports: ["8095:8000", {target: 8000, published: 8096, mode: host}]
    networks: [front, back]
    deploy: {placement: {constraints: [node.hostname==h1]}}
networks:
  front:
    ipam: {config: [{subnet: 10.229.0.0/24, gateway: 10.229.0.1}]}
  back:
"#;

/// Each read command, with a template and a line that the command prints with that template.
const READS: [(&str, &str, &str); 12] = [
    ("version", "{{slice .Client.Version 0 2}}", "29"),
    ("info", "{{.Name}} {{.Swarm.Nodes}} {{.Swarm.Managers}}", "h1 4 3"),
    (
        "service ls",
        "{{.Name}} {{.Replicas}} {{.Ports}}",
        "typed_web 1/1 *:8095->8000/tcp",
    ),
    (
        "service ps typed_web",
        "{{.Name}} {{.Node}} {{.DesiredState}}",
        "typed_web.1 h1 Running",
    ),
    (
        "service inspect typed_web",
        "{{json .Spec.TaskTemplate.ContainerSpec.DNSConfig}}",
        r#"{"Nameservers":["192.0.2.53","2001:db8::53"],"Search":["example.test"],"Options":["ndots:2"]}"#,
    ),
    (
        "node ls",
        "{{.Hostname}} {{.Status}} {{.Availability}}",
        "h4 Ready Active",
    ),
    (
        "node inspect self",
        "{{.Description.Hostname}} {{.Spec.Role}}",
        "h1 manager",
    ),
    (
        "network ls",
        "{{.Name}} {{.Driver}} {{.Scope}}",
        "typed_back overlay swarm",
    ),
    (
        "network inspect typed_front",
        "{{range .IPAM.Config}}{{.Subnet}} {{slice (print .Gateway) 0 9}}{{end}}",
        "10.229.0.0/24 10.229.0.",
    ),
    ("network inspect ingress", "{{.Ingress}}", "true"),
    ("stack ls", "{{.Name}} {{.Services}}", "typed 1"),
    ("stack services typed", "{{.Name}} {{.Replicas}}", "typed_web 1/1"),
];

pub(super) fn docker_29_reads_the_cluster_after_a_refused_nameserver(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let program = rootfs::clients("docker29")?.join("docker29/bin/docker");
    let docker = |arguments: &str| host.sh(&through_shoal(&format!("{} {arguments}", program.display())));
    host.put("/root/typed.yaml", STACK)?;
    let deploy = "shoal stack deploy --resolve-image never -c /root/typed.yaml typed";
    host.exec_with_timeout(TIMEOUT, deploy)?.ok()?;

    // docker 29 cannot send this value, but other clients can.
    let container = json!({"Image": "shoal/idle:1", "DNSConfig": {"Nameservers": ["resolver"]}});
    let service = json!({"Name": "untyped", "TaskTemplate": {"ContainerSpec": container}});
    let response = curl(host, &format!("-d '{service}'"), "/services/create")?;
    assert_contains(&response, "use an IP address\"}\n400");
    assert_eq!(docker("service ls --quiet --filter name=untyped")?.trim(), "");

    for (command, template, expected) in READS {
        docker(command)?;
        let output = docker(&format!("{command} --format '{template}'"))?;
        assert!(
            output.lines().any(|line| line == expected),
            "`docker {command}` did not print {expected:?}:\n{output}"
        );
    }
    assert_contains(
        &docker("service inspect --pretty typed_web")?,
        "PublishedPort = 8096",
    );
    cluster.ok("stack rm typed").map(drop)
}
