//! What the proxy does with a request. The service `web` has one task on h2, and names no network.

use serde_json::Value;
use shoal_bed::registry::{HASH, PASSWORD, USER};
use shoal_bed::{Engine, Result};

use super::peers::{
    haproxy_reports_its_clients_by_the_proxy_protocol, redirected_host_has_its_certificate,
    socket_io_on_gunicorn_works_with_a_sticky_route, traefik_treats_the_same_requests_alike,
};
use crate::deploys::{run, write};
use crate::exit_code::{DENIED, ROLLED_BACK, SUCCESS, assert_exit};
use crate::https::site::{Site, UNTRUSTED};
use crate::operators::{add_operator, run_as};

const HOST: &str = "web.example.com";
const URL: &str = "https://web.example.com";

shoal_tests::scenarios!(
    two_nodes: Site,
    site,
    [
        every_protocol_reaches_a_local_and_a_remote_task,
        http_redirects_unless_the_route_is_plain,
        longest_prefix_of_whole_segments_wins,
        client_address_is_believed_only_from_trusted_proxies,
        basic_auth_follows_its_secret,
        failed_deploy_leaves_its_restrictions_in_place,
        example_stack_serves_both_routes,
        unhealthy_task_gets_no_request,
        wrong_port_is_a_problem_of_the_route,
        proxy_reaches_only_the_routed_port_on_each_kind_of_network,
        metrics_and_the_access_log_record_requests,
        socket_io_on_gunicorn_works_with_a_sticky_route,
        haproxy_reports_its_clients_by_the_proxy_protocol,
        traefik_treats_the_same_requests_alike,
        redirected_host_has_its_certificate,
        restriction_applies_when_its_command_returns,
    ]
);

fn site() -> Result<Site> {
    let site = Site::with_engines(&[Engine::V20, Engine::V28])?;
    site.add_wildcard()?;
    let routes = format!("--route {HOST}:8000 --route {HOST}/socket:8001 --route {HOST}/test.Echo:8002");
    site.create_backend(
        "web",
        &format!("--constraint node.hostname==h2 --env STREAMS=1 {routes}"),
    )?;
    site.wait_on_every_node(URL, "h2 version 0")?;
    Ok(site)
}

/// Adds a route to port 8000 of `web`. `fields` starts with the host.
fn add_route(site: &Site, fields: &str) -> Result<()> {
    site.update("web", &format!("--route-add host={fields},port=8000"))?
        .ok()
        .map(drop)
}

/// A stuck response stays open throughout, and delays no other.
fn every_protocol_reaches_a_local_and_a_remote_task(site: &Site) -> Result<()> {
    let digest = site.sh("head -c 32M /dev/urandom | tee upload | sha256sum | cut -c 1-64")?;
    site.while_streaming(1, HOST, || {
        for (node, version) in [(1, "1.1"), (2, "2")] {
            let upload = format!("--http{version} -w '%{{http_version}}' --data-binary @upload {URL}/digest");
            assert_eq!(site.curl(node, &upload)?.ok()?, format!("{digest}\n{version}"));
            assert_eq!(site.status(node, &format!("--tls-max 1.2 {URL}"))?, "200");
            let address = site.host(node).address();
            site.sh(&format!("python3 client.py websocket {HOST} {address}"))?;
            site.sh(&format!("python3 client.py grpc {HOST} {address}"))?;
            let load = site.exec(&format!("h2load -n 200 -c 4 -m 5 --connect-to {address} {URL}"))?;
            assert_exit(&load, SUCCESS, &["Application protocol: h2", " 200 2xx"]);
        }
        Ok(())
    })
}

fn http_redirects_unless_the_route_is_plain(site: &Site) -> Result<()> {
    let redirect = format!("-o /dev/null -w '%{{http_code}} %{{redirect_url}}' 'http://{HOST}/cart?item=1'");
    assert_eq!(site.curl(1, &redirect)?.ok()?, format!("308 {URL}/cart?item=1"));
    add_route(site, "intranet.test,https=false")?;
    site.wait_on_every_node("http://intranet.test/request", "x-forwarded-proto: http\n")?;

    assert_eq!(site.status(1, "http://unknown.test/")?, "404");
    assert_eq!(
        site.status(1, "http://unknown.test/.well-known/shoal/health")?,
        "200"
    );
    assert_exit(&site.curl(1, "https://unknown.test/")?, UNTRUSTED, &[]);
    Ok(())
}

fn longest_prefix_of_whole_segments_wins(site: &Site) -> Result<()> {
    site.create_backend(
        "api",
        &format!("--constraint node.hostname==h1 --route {HOST}/api:8000"),
    )?;
    site.wait_for_response(2, &format!("{URL}/api"), "h1 version")?;
    for (path, expected) in [
        ("/api/orders?page=2", "h1 version"),
        ("/apiary", "h2 version"),
        ("/api/request", "/api/request\n"),
    ] {
        let response = site.curl(2, &format!("-H 'Host: WEB.example.com:443' '{URL}{path}'"))?;
        assert_exit(&response, SUCCESS, &[expected]);
    }
    site.update("api", &format!("--route-rm {HOST}/api"))?.ok()?;
    site.wait_for_response(2, &format!("{URL}/api"), "h2 version")?;
    site.cluster.ok("service rm api").map(drop)
}

fn client_address_is_believed_only_from_trusted_proxies(site: &Site) -> Result<()> {
    let client = site.cluster.bed.switch_address();
    add_route(site, &format!("near.example.com,allow={client}"))?;
    add_route(site, "far.example.com,allow=192.0.2.0/24")?;
    let forwarded =
        |name: &str| format!("-H 'X-Forwarded-For: 192.0.2.7' https://{name}.example.com/request");
    site.wait_for_response(1, &forwarded("far"), "status 403")?;
    let response = site.curl(1, &forwarded("near"))?;
    let header = format!("x-forwarded-for: {client}\n");
    assert_exit(
        &response,
        SUCCESS,
        &[
            &header,
            "x-forwarded-proto: https\n",
            "\nhost: near.example.com\n",
        ],
    );
    assert!(!response.stdout.contains("192.0.2.7"), "{}", response.stdout);

    site.cluster
        .ok(&format!("ingress update --trusted-proxy-add {client}/32"))?;
    site.wait_for_response(1, &forwarded("far"), "x-forwarded-for: 192.0.2.7")?;
    assert_eq!(site.status(1, &forwarded("near"))?, "403");
    site.cluster
        .ok(&format!("ingress update --trusted-proxy-rm {client}/32"))
        .map(drop)
}

fn basic_auth_follows_its_secret(site: &Site) -> Result<()> {
    const HASH_OF_ROTATED: &str = "$2b$05$abcdefghijklmnopqrstuua6F24UssnnXeyPXvJlLDMh9NzaVhdeu";
    let file = "
services:
  web:
    image: shoal/web:1
    healthcheck: {disable: true}
    deploy: {QUICK}
    x-shoal: {routes: [{host: admin.example.com, port: 8000, basic_auth: admins}]}
secrets: {admins: {file: htpasswd}}
";
    write(&site.cluster, "admin", file)?;
    let deploy = |hash: &str| {
        run(
            &site.cluster,
            "admin",
            &format!("echo '{USER}:{hash}' >htpasswd && deploy"),
        )?
        .ok()
    };
    let login = |password: &str| format!("-u {USER}:{password} https://admin.example.com");
    deploy(HASH)?;
    site.wait_for_response(2, &login(PASSWORD), "status 200")?;
    site.wait_for_response(
        2,
        "--include https://admin.example.com",
        "www-authenticate: Basic",
    )?;
    assert_eq!(site.status(2, &login("rotated"))?, "401");

    assert_exit(&site.cluster.shoal("secret ls")?, SUCCESS, &["admin_web"]);
    assert_exit(
        &site.cluster.shoal("route ls -f stack=admin")?,
        SUCCESS,
        &["password"],
    );
    let tasks = site.cluster.running("admin_web");
    deploy(HASH_OF_ROTATED)?;
    site.wait_for_response(2, &login("rotated"), "status 200")?;
    assert_eq!(site.status(2, &login(PASSWORD))?, "401");
    assert_eq!(site.cluster.running("admin_web"), tasks);
    site.cluster.ok("stack rm admin").map(drop)
}

fn failed_deploy_leaves_its_restrictions_in_place(site: &Site) -> Result<()> {
    let deploy = |keys: &str| {
        let file =
            format!("services: {{web: {{image: 'shoal/web:1', healthcheck: {{disable: true}}, {keys}}}}}");
        write(&site.cluster, "kept", &file)?;
        run(&site.cluster, "kept", "deploy")
    };
    deploy("x-shoal: {routes: ['one.example.com:8000', 'two.example.com:8000']}")?.ok()?;
    site.wait_on_every_node("https://one.example.com", "status 200")?;
    let failed = deploy(
        "entrypoint: 'false', x-shoal: {routes: [{host: one.example.com, port: 8000, allow: 192.0.2.1}, \
         'two.example.com:8000', {host: two.example.com, path: /admin, port: 8000, allow: 192.0.2.1}]}",
    )?;
    assert_exit(&failed, ROLLED_BACK, &["route one.example.com stays restricted"]);
    for node in [1, 2] {
        assert_eq!(site.status(node, "https://one.example.com")?, "403");
        assert_eq!(site.status(node, "https://two.example.com/admin")?, "403");
        assert_eq!(site.status(node, "https://two.example.com")?, "200");
    }
    site.cluster.ok("stack rm kept").map(drop)
}

/// Runs `deploy/examples/https` with the bed's images.
fn example_stack_serves_both_routes(site: &Site) -> Result<()> {
    let url = "https://shop.example.com";
    let images = "
services:
  web: {image: shoal/web:1, environment: [PORT=80]}
  whoami: {image: shoal/idle:1, command: [sh, -c, 'echo private >/www/whoami && httpd -h /www && exec idle']}
";
    write(
        &site.cluster,
        "shop",
        include_str!("../../../../deploy/examples/https/compose.yaml"),
    )?;
    site.host(1).put("/root/shop/images.yaml", images)?;
    site.host(1).sh(&format!(
        "echo '{USER}:{HASH}' | shoal secret create shop_admins -"
    ))?;
    run(
        &site.cluster,
        "shop",
        "export DOMAIN=shop.example.com; deploy -c compose.yaml -c images.yaml",
    )?
    .ok()?;
    site.wait_on_every_node(url, "version 1")?;
    site.wait_on_every_node(&format!("-u {USER}:{PASSWORD} {url}/whoami"), "private")?;
    for path in ["/whoami", "/x/../whoami", "/%77hoami", "//whoami"] {
        let status = site.status(2, &format!("--location --path-as-is {url}{path}"))?;
        assert!(status == "400" || status == "401", "{path}: {status}");
    }
    site.cluster.ok("stack rm shop").map(drop)
}

fn unhealthy_task_gets_no_request(site: &Site) -> Result<()> {
    let url = "https://late.example.com";
    site.create_backend(
        "late",
        "--detach --route late.example.com:8000 --health-cmd 'test -e /app/ready' --health-interval 2s \
         --health-start-period 10m --health-start-interval 2s",
    )?;
    site.wait_for_shoal("exec late wget -q -O - 127.0.0.1:8000", "version 0")?;
    site.wait_on_every_node(url, "status 503")?;
    assert_ne!(site.route(url)?["Health"], "healthy");
    site.put("ready", "")?;
    site.wait_on_every_node(url, "status 200")?;
    site.cluster.ok("service rm late").map(drop)
}

fn wrong_port_is_a_problem_of_the_route(site: &Site) -> Result<()> {
    let url = "https://wrong.example.com";
    site.update("web", "--detach --route-add wrong.example.com:81")?
        .ok()?;
    site.wait_for_response(1, url, "status 502")?;
    for command in ["route ls", "why wrong.example.com", "cluster status"] {
        site.wait_for_shoal(command, "refuse connections on port 81")?;
    }
    site.wait_for_shoal("service ls --format json", "refuse connections on port 81")?;
    add_route(site, "wrong.example.com")?;
    assert_eq!(site.route(url)?["Health"], "healthy");
    Ok(())
}

/// Each task also listens on port 8001, which has no route.
fn proxy_reaches_only_the_routed_port_on_each_kind_of_network(site: &Site) -> Result<()> {
    for (name, flags) in [
        ("plain", ""),
        ("sealed", "--opt encrypted"),
        ("inner", "--internal"),
    ] {
        site.cluster.ok(&format!("network create {flags} {name}"))?;
        site.cluster.ok(&format!(
            "service create --name {name} --network {name} --route {name}.example.com:8000 --mode global \
             --hostname '{{{{.Node.Hostname}}}}' --no-healthcheck --update-monitor 0s --no-resolve-image \
             shoal/web:1 sh -c 'httpd -h /www -p 8001 && exec web'"
        ))?;
        for node in ["h1", "h2"] {
            site.wait_on_every_node(
                &format!("https://{name}.example.com"),
                &format!("{node} version 1"),
            )?;
        }
        // Routes use the network of the task's default route.
        let address = site.host(2).sh(&format!(
            "docker exec $(docker ps -q -f label=com.docker.swarm.service.name={name}) ip route get {} | \
             grep -oP 'src \\K\\S+'",
            site.cluster.bed.switch_address()
        ))?;
        let get = |user: &str, port: u16, seconds: u32| {
            format!("runuser -u {user} -- curl -sS --connect-timeout {seconds} {address}:{port}")
        };
        site.cluster.bed.on_all(|host| {
            host.sh(&get("shoal-ingress", 8000, 60))?;
            host.expect_failure(&get("shoal-ingress", 8001, 1)).map(drop)
        })?;
        site.host(2).sh(&get("root", 8001, 60))?;
    }
    site.cluster.ok("service rm plain sealed inner").map(drop)
}

fn metrics_and_the_access_log_record_requests(site: &Site) -> Result<()> {
    let host = site.host(1);
    add_route(site, "counted.example.com")?;
    site.wait_for_response(1, "https://counted.example.com/unlogged", "status 200")?;
    site.curl(1, "'https://counted.example.com/unlogged?[1-6]'")?
        .ok()?;
    let labels = r#"service="web",route="counted.example.com""#;
    for (port, sample) in [
        (
            4602,
            format!("shoal_ingress_requests_total{{{labels},code=\"2xx\"}} 7\n"),
        ),
        (
            4602,
            format!("shoal_ingress_request_duration_seconds_count{{{labels}}}"),
        ),
        (
            4601,
            r#"shoal_ingress_certificate_expiry_timestamp_seconds{name="*.example.com"}"#.to_owned(),
        ),
    ] {
        site.wait_for_text(&sample, || {
            host.exec(&format!("curl -sS 127.0.0.1:{port}/metrics | grep ingress"))
        })?;
    }

    site.cluster.ok("ingress update --access-log on")?;
    site.wait_for_text("/logged", || {
        site.curl(1, "https://counted.example.com/logged")?;
        host.exec("journalctl --output cat --unit shoal-ingress")
    })?;
    let log = host.log("shoal-ingress")?;
    assert!(!log.contains("/unlogged"), "{log}");
    let line = log
        .lines()
        .find(|line| line.contains("/logged"))
        .expect("the line stays");
    let entry: Value = serde_json::from_str(line).expect("JSON");
    assert_eq!(entry["status"], 200, "{entry}");
    assert_eq!(entry["client"], site.cluster.bed.switch_address(), "{entry}");
    check_ingress_logs(site)
}

/// `shoal ingress logs` reads the journals of both nodes. The access log must be on.
fn check_ingress_logs(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    site.wait_for_text("h2 404", || {
        site.curl(2, "http://uncounted.test/.well-known/shoal/health")?;
        site.curl(2, "http://uncounted.test/lost")?;
        cluster.shoal("ingress logs uncounted.test --status 4xx --until 0s --format '{{.Node}} {{.Status}}'")
    })?;
    let all = cluster.ok("ingress logs --since 1h")?;
    assert!(
        all.contains("web.1") && all.contains("counted.example.com/logged"),
        "{all}"
    );
    assert!(
        all.contains("uncounted.test/lost") && !all.contains("/shoal/health"),
        "{all}"
    );

    add_operator(cluster, "dee", "--role deployer")?;
    let routed = run_as(cluster, "dee", "shoal ingress logs")?.ok()?;
    assert!(
        routed.contains("/logged") && !routed.contains("/lost"),
        "{routed}"
    );
    cluster.ok("operator update dee --stack elsewhere")?;
    let foreign = run_as(cluster, "dee", "shoal ingress logs")?.ok()?;
    assert!(!foreign.contains("/logged"), "{foreign}");
    assert_exit(
        &run_as(cluster, "dee", "shoal ingress logs counted.example.com")?,
        DENIED,
        &["service web"],
    );
    Ok(())
}

/// The agent of h1 is frozen, so its proxy cannot learn of the change.
fn restriction_applies_when_its_command_returns(site: &Site) -> Result<()> {
    let restrict = |range: &str| {
        site.update(
            "web",
            &format!("--detach --route-add host=late.example.com,port=8000,allow={range}"),
        )
    };
    site.host(1).sh("pkill -STOP -x shoal-agent")?;
    let output = restrict("0.0.0.0/0")?;
    site.host(1).sh("pkill -CONT -x shoal-agent")?;
    assert_exit(&output, SUCCESS, &["the proxy of node h1 has not confirmed"]);
    site.wait_on_every_node("https://late.example.com", "status 200")?;
    let output = restrict("192.0.2.1")?.text();
    for node in [1, 2]
        .into_iter()
        .filter(|node| !output.contains(&format!("node h{node}")))
    {
        assert_eq!(site.status(node, "https://late.example.com")?, "403");
    }
    site.update("web", "--route-add host=late.example.com,port=8000,sticky=true")?
        .ok()?;
    site.wait_on_every_node("https://late.example.com", "status 403")?;
    let opened = site.update(
        "web",
        "--route-rm late.example.com --route-add late.example.com:8000",
    )?;
    assert_exit(&opened, SUCCESS, &["late.example.com has lost its list"]);
    Ok(())
}
