//! Where and when the proxy runs, and who may change that. Each scenario starts and ends without a route.

use shoal_bed::{Engine, Result};

use crate::deploys::{run, write};
use crate::exit_code::{CHECK_FAILED, DENIED, FAILURE, SUCCESS, assert_exit};
use crate::https::site::{REFUSED, Site, TIMEOUT};
use crate::operators::{add_operator, run_as};

const HOST: &str = "shop.example.com";
const URL: &str = "https://shop.example.com";
const HEALTH: &str = "http://any.test/.well-known/shoal/health";
const STACK: &str = "services:
  web:
    image: shoal/web:1
    deploy: {QUICK}
    x-shoal:
      routes: [shop.example.com:8000]
";

shoal_tests::scenarios!(
    two_nodes: Site,
    site,
    [
        proxy_and_keys_are_only_where_routes_are_served,
        ingress_and_published_ports_refuse_each_other,
        foreign_listener_is_a_problem_of_its_node,
        hostname_belongs_to_one_stack_and_needs_a_grant,
        serves_without_a_manager_after_restarts,
        https_stays_open_while_the_http_port_moves,
        plain_route_serves_after_a_reboot_without_a_manager,
        hung_proxy_is_reported_and_restarted,
        bans_of_ufw_and_fail2ban_apply,
        health_fails_before_a_node_closes_its_ports,
        agent_without_systemd_starts_the_proxy_itself,
        removal_ends_once_the_proxy_has_stopped,
    ]
);

fn site() -> Result<Site> {
    let site = Site::with_engines(&[Engine::V28, Engine::V26])?;
    site.add_wildcard()?;
    Ok(site)
}

fn create_web(site: &Site) -> Result<()> {
    site.create_backend(
        "web",
        &format!("--route {HOST}:8000 --constraint node.hostname==h1"),
    )
}

fn remove_web(site: &Site) -> Result<()> {
    site.cluster.ok("service rm web").map(drop)
}

/// Returns a command that lists the files of a node's agent and proxy that contain the wildcard's key.
fn find_key(site: &Site) -> String {
    format!(
        "grep -rlsF \"$(sed -n 3p {})\" /run/shoal* /var/lib/shoal /var/log | grep .",
        site.path("own.key")
    )
}

/// Waits until a node has no proxy process, no listener and no key.
fn wait_for_no_proxy(site: &Site, node: usize) -> Result<()> {
    let check = format!(
        "! pgrep -a -u shoal-ingress && ! ss -Hltn | grep -E ':(80|443) ' && ! {}",
        find_key(site)
    );
    site.host(node)
        .wait_sh("no trace of a proxy", TIMEOUT, &check)
        .map(drop)
}

fn proxy_and_keys_are_only_where_routes_are_served(site: &Site) -> Result<()> {
    wait_for_no_proxy(site, 1)?;
    site.cluster
        .ok("ingress update --constraint-add node.labels.edge==yes")?;
    site.cluster.ok("node update --label-add edge=yes h1")?;
    create_web(site)?;
    site.wait_for_response(1, URL, "status 200")?;
    wait_for_no_proxy(site, 2)?;

    site.cluster.ok("node update --label-add edge=yes h2")?;
    site.cluster.ok("node update --label-rm edge h1")?;
    site.wait_for_response(2, URL, "status 200")?;
    wait_for_no_proxy(site, 1)?;
    let edge = site.host(2);
    edge.wait_sh("the stored key", TIMEOUT, &find_key(site))?;
    let status = edge.exec("cat /proc/$(pgrep --newest -u shoal-ingress)/status")?;
    assert_exit(
        &status,
        SUCCESS,
        &["CapEff:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"],
    );

    // A new certificate of the same name replaces the old one. The request fails until then.
    site.sh("rm ca.pem")?;
    site.add_wildcard()?;
    site.wait_for_response(2, URL, "status 200")?;

    remove_web(site)?;
    wait_for_no_proxy(site, 2)?;
    site.cluster
        .ok("ingress update --constraint-rm node.labels.edge==yes")
        .map(drop)
}

/// Follows an operator who moves from another proxy, the service `traefik`.
fn ingress_and_published_ports_refuse_each_other(site: &Site) -> Result<()> {
    let publish =
        "service create --name traefik -p 80:8000 --update-monitor 0s --no-resolve-image shoal/web:2";
    let default_ports = "ingress update --http-port 80 --https-port 443";
    let conflict = "service traefik publishes port 80, which the ingress needs for the routes of service web";
    let add_route = format!("--route-add {HOST}:8000");
    site.cluster.ok(publish)?;
    site.create_backend("web", "")?;
    assert_exit(&site.update("web", &add_route)?, FAILURE, &[conflict]);

    site.cluster
        .ok("ingress update --http-port 8080 --https-port 8443")?;
    site.update("web", &add_route)?.ok()?;
    site.wait_on_every_node(&format!("--location http://{HOST}:8080"), "version 0")?;
    site.wait_on_every_node(&format!("http://{HOST}"), "version 2")?;
    site.route(&format!("{URL}:8443"))?;
    assert_exit(&site.cluster.shoal(default_ports)?, FAILURE, &[conflict]);

    site.cluster.ok("service rm traefik")?;
    site.cluster.ok(default_ports)?;
    site.wait_on_every_node(&format!("--location http://{HOST}"), "version 0")?;
    site.wait_on_every_node(&format!("{URL}:8443"), &format!("curl: ({REFUSED})"))?;
    assert_exit(&site.cluster.shoal(publish)?, FAILURE, &[conflict]);
    remove_web(site)
}

fn foreign_listener_is_a_problem_of_its_node(site: &Site) -> Result<()> {
    wait_for_no_proxy(site, 2)?;
    site.cluster
        .ok("ingress update --constraint-add node.labels.edge!=no")?;
    site.cluster.ok("node update --label-add edge=no h2")?;
    create_web(site)?;
    let host = site.host(2);
    host.sh("systemd-run --unit foreign --service-type forking busybox httpd -p 443 -h /srv")?;
    site.cluster.ok("node update --label-rm edge h2")?;
    site.wait_for_shoal("cluster status", "port 443/tcp is taken by process busybox")?;
    assert_exit(
        &site.cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["h2"],
    );
    site.wait_for_response(1, URL, "status 200")?;

    host.sh("systemctl stop foreign")?;
    site.wait_for_response(2, URL, "status 200")?;
    site.host(1)
        .wait_sh("a healthy cluster", TIMEOUT, "shoal cluster status --check")?;
    site.cluster
        .ok("ingress update --constraint-rm node.labels.edge!=no")?;
    remove_web(site)
}

fn hostname_belongs_to_one_stack_and_needs_a_grant(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    write(cluster, "shop", STACK)?;
    assert_exit(
        &run(cluster, "shop", "deploy --dry-run")?,
        SUCCESS,
        &[&format!("{URL} to port 8000")],
    );
    add_operator(cluster, "ann", "--role deployer --stack shop")?;
    let deploy = "shoal stack deploy --resolve-image never -c shop/compose.yaml shop";
    assert_exit(
        &run_as(cluster, "ann", deploy)?,
        DENIED,
        &["host:shop.example.com"],
    );
    cluster.ok("operator update ann --allow 'host:*.example.com'")?;
    assert_exit(
        &run_as(cluster, "ann", deploy)?,
        SUCCESS,
        &[&format!("shop_web is at {URL}")],
    );
    site.wait_on_every_node(URL, "version 1")?;
    let row = site.route(URL)?;
    assert_eq!(row["Stack"], "shop");
    assert_eq!(row["Tasks"].as_array().map(Vec::len), Some(1), "{row}");
    assert_eq!(row["Certificate"]["Name"], "*.example.com");

    write(cluster, "blog", &STACK.replace(":8000", "/blog:8000"))?;
    assert_exit(
        &run(cluster, "blog", "deploy")?,
        FAILURE,
        &["compose.yaml:6:", HOST, "stack shop"],
    );

    add_operator(cluster, "vic", "--role viewer")?;
    let read = run_as(
        cluster,
        "vic",
        "shoal route ls && shoal cert ls && shoal ingress status",
    )?;
    assert_exit(&read, SUCCESS, &[URL, "*.example.com", "443 (HTTPS)"]);
    let add = format!("cert add --cert {0}.pem --key {0}.key", site.path("own"));
    for command in [
        &add,
        "cert rm '*.example.com'",
        "cert renew shop.example.com",
        "ingress update --access-log on",
    ] {
        for operator in ["ann", "vic"] {
            assert_exit(
                &run_as(cluster, operator, &format!("shoal {command}"))?,
                DENIED,
                &["admin role"],
            );
        }
    }
    cluster.ok("stack rm shop").map(drop)
}

fn serves_without_a_manager_after_restarts(site: &Site) -> Result<()> {
    create_web(site)?;
    site.wait_on_every_node(URL, "status 200")?;
    site.host(1).sh("systemctl stop shoal-manager")?;
    let worker = site.host(2);
    site.while_streaming(2, HOST, || {
        for command in ["stop shoal-agent", "start shoal-agent"] {
            worker.sh(&format!("systemctl {command}"))?;
            assert_eq!(site.status(2, URL)?, "200", "{command}");
        }
        Ok(())
    })?;
    // Each new proxy gets its routes and its key from the restarted agent. Until then, connections queue.
    for command in [
        "systemctl restart shoal-ingress",
        "kill -9 $(pgrep --newest -u shoal-ingress)",
    ] {
        site.replace_proxy(2, || worker.sh(command).map(drop))?;
        assert_eq!(site.status(2, URL)?, "200", "{command}");
    }
    site.host(1).sh("systemctl start shoal-manager")?;
    site.cluster.wait_ready(2)?;
    remove_web(site)
}

fn https_stays_open_while_the_http_port_moves(site: &Site) -> Result<()> {
    create_web(site)?;
    site.wait_on_every_node(URL, "status 200")?;
    let curl = site.curl_command(2, &format!("--fail -o /dev/null {URL}"));
    let _client = site.spawn(
        "moves.log",
        &format!("until [ -e moved ]; do {curl}; done; echo ended"),
    )?;
    for port in [8080, 80] {
        site.cluster.ok(&format!("ingress update --http-port {port}"))?;
        site.wait_on_every_node(&format!("http://{HOST}:{port}"), "status 308")?;
    }
    let taken = site.cluster.shoal("ingress update --https-port 4600")?;
    assert_exit(&taken, FAILURE, &["node h1: ", "4600"]);
    site.sh("touch moved")?;
    site.wait_for_log("moves.log", "ended")?;
    assert_eq!(site.sh("cat moves.log")?, "ended");
    remove_web(site)
}

fn plain_route_serves_after_a_reboot_without_a_manager(site: &Site) -> Result<()> {
    create_web(site)?;
    site.update("web", "--route-add host=plain.test,port=8000,https=false")?
        .ok()?;
    site.wait_on_every_node("http://plain.test", "status 200")?;
    let (manager, worker) = (site.host(1), site.host(2));
    // A drain and a lost quorum leave the node fit, and a stopped agent does not.
    site.cluster.ok("node update --availability drain h2")?;
    manager.sh("systemctl stop shoal-manager")?;
    assert_eq!(site.status(2, HEALTH)?, "200");
    worker.sh("systemctl stop shoal-agent")?;
    site.wait_for_response(2, HEALTH, "status 503")?;
    assert_eq!(site.status(1, HEALTH)?, "200");

    worker.power_off()?;
    worker.boot()?;
    site.wait_for_response(2, "http://plain.test", "h1 version")?;
    assert_eq!(site.status(2, HEALTH)?, "503");
    manager.sh("systemctl start shoal-manager")?;
    site.wait_for_response(2, URL, "status 200")?;
    assert_eq!(site.status(2, HEALTH)?, "200");
    site.cluster.ok("node update --availability active h2")?;
    remove_web(site)
}

/// The clients are the switch, which gets banned, and h1. The task is on h1 too, so a request to h2 crosses the tunnel.
fn bans_of_ufw_and_fail2ban_apply(site: &Site) -> Result<()> {
    create_web(site)?;
    let (edge, client) = (site.host(2), site.cluster.bed.switch_address());
    edge.apt_install("ufw fail2ban")?;
    let jail = |action: &str| {
        format!(
            "[{action}]\nenabled = true\nfilter = nginx-http-auth\nlogpath = /dev/null\nbackend = polling\nport = 80,443\nbanaction = {action}\n"
        )
    };
    let jails = ["iptables-multiport", "nftables", "ufw"];
    edge.put(
        "/etc/fail2ban/jail.local",
        format!("[sshd]\nenabled = false\n{}", jails.map(jail).concat()),
    )?;
    edge.sh("ufw logging off && ufw --force enable && systemctl restart fail2ban")?;
    edge.wait_sh("fail2ban", TIMEOUT, "fail2ban-client status ufw")?;
    let by_fail2ban =
        |jail| ["banip", "unbanip"].map(|verb| format!("fail2ban-client set {jail} {verb} {client}"));
    let by_ufw = |rule: String| [format!("ufw {rule}"), format!("ufw delete {rule}")];
    let only_h1 = format!("allow from {} to any port 443 proto tcp", site.host(1).address());
    let from_h1 = site
        .curl_command(2, &format!("--fail --insecure {URL}"))
        .replace("--cacert roots.pem", "");
    for [ban, lift] in jails
        .map(by_fail2ban)
        .into_iter()
        .chain([by_ufw(format!("deny from {client}")), by_ufw(only_h1)])
    {
        site.wait_for_response(2, URL, "status 200")?;
        edge.sh(&ban)?;
        // The agent restores a rule of its own in the pass in which it would also outrank the ban.
        edge.sh("iptables -D INPUT -m comment --comment shoal -j SHOAL-INPUT")?;
        edge.wait_sh(
            "the agent's pass",
            TIMEOUT,
            "iptables -S INPUT | grep SHOAL-INPUT",
        )?;
        site.wait_for_text("curl: (", || site.curl(2, &format!("-m 1 {URL}")))?;
        site.host(1).sh(&from_h1)?;
        edge.sh(&lift)?;
    }
    site.cluster.ok("ingress update --firewall manual")?;
    edge.wait_sh(
        "no rule for the proxy",
        TIMEOUT,
        "! iptables -S | grep SHOAL-INGRESS",
    )?;
    edge.sh("ufw allow 443/tcp")?;
    site.wait_for_response(2, URL, "status 200")?;
    edge.sh("systemctl stop fail2ban && ufw disable")?;
    site.cluster.ok("ingress update --firewall auto")?;
    remove_web(site)
}

/// Stops the worker on h1, and both processes on h2.
fn hung_proxy_is_reported_and_restarted(site: &Site) -> Result<()> {
    create_web(site)?;
    site.wait_on_every_node(URL, "status 200")?;
    site.host(1).sh("kill -STOP $(pgrep --newest -u shoal-ingress)")?;
    site.host(2).sh("kill -STOP $(pgrep -u shoal-ingress)")?;
    site.wait_for_shoal("cluster status", "the ingress proxy did not respond")?;
    site.wait_on_every_node(URL, "status 200")?;
    remove_web(site)?;
    (1..=2).try_for_each(|node| wait_for_no_proxy(site, node))
}

fn health_fails_before_a_node_closes_its_ports(site: &Site) -> Result<()> {
    create_web(site)?;
    let serves_with_notice = |command: &dyn Fn() -> Result<String>| {
        site.wait_for_response(2, HEALTH, "status 200")?;
        let probe = site.curl_command(
            2,
            &format!("-m 5 -o /dev/null -w '%{{http_code}} ' {HEALTH} -o /dev/null {URL}"),
        );
        let _balancer = site.spawn("health.log", &format!("while :; do {probe}; sleep 0.5; done"))?;
        command()?;
        site.wait_for_log("health.log", "503 200")
    };
    for (close, reopen) in [
        (
            "ingress update --constraint-add node.hostname==h1",
            "ingress update --constraint-rm node.hostname==h1",
        ),
        ("node rm --detach h2", "node update --availability active h2"),
    ] {
        site.wait_for_response(2, URL, "status 200")?;
        site.while_streaming(2, HOST, || {
            serves_with_notice(&|| site.cluster.ok(close))?;
            site.wait_for_response(2, HEALTH, "status 000")?;
            site.cluster.ok(reopen).map(drop)
        })?;
    }
    serves_with_notice(&|| site.host(2).sh("systemctl poweroff --no-block"))?;
    site.host(2).power_off()?;
    site.host(2).boot()?;
    site.cluster.wait_ready(2)?;
    remove_web(site)
}

/// Starts the agent of h2 by hand, as `deploy/quickstart` does.
fn agent_without_systemd_starts_the_proxy_itself(site: &Site) -> Result<()> {
    let worker = site.host(2);
    let start_agent = || worker.sh("setsid shoal-agent run >>agent.log 2>&1 </dev/null & echo $!");
    wait_for_no_proxy(site, 2)?;
    worker.sh("systemctl stop shoal-agent")?;
    let agent = start_agent()?;
    create_web(site)?;
    site.wait_for_response(2, URL, "h1 version")?;
    worker.sh("pgrep -u shoal-ingress && ! systemctl is-active shoal-ingress.socket")?;

    // The proxy outlives this agent, and the next one stops it.
    worker.sh(&format!("kill {agent}"))?;
    worker.wait_sh("the agent to exit", TIMEOUT, &format!("! ps -p {agent}"))?;
    assert_eq!(site.status(2, URL)?, "200");
    start_agent()?;
    remove_web(site)?;
    wait_for_no_proxy(site, 2)
}

fn removal_ends_once_the_proxy_has_stopped(site: &Site) -> Result<()> {
    create_web(site)?;
    site.wait_for_response(2, URL, "status 200")?;
    site.create_backend("everywhere", "--mode global")?;
    site.cluster.ok("node rm h2")?;
    assert_eq!(
        site.cluster
            .shoal("service logs --tail 0 everywhere")?
            .text()
            .trim(),
        ""
    );
    assert_eq!(site.cluster.list("node ls")?.len(), 1);
    wait_for_no_proxy(site, 2)
}
