//! The proxy with real programs around it: socket.io and gunicorn behind it, HAProxy before it, and Traefik beside it. The
//! scenarios share the cluster of `requests`.

use shoal_bed::{Result, rootfs};

use crate::deploys::{run, write};
use crate::exit_code::{SUCCESS, assert_exit};
use crate::https::site::{Site, TIMEOUT};

pub(super) fn socket_io_on_gunicorn_works_with_a_sticky_route(site: &Site) -> Result<()> {
    site.put("chat.py", include_str!("../chat.py"))?;
    // The library `requests` reads this file when it is imported.
    let roots = format!(
        "--mount type=bind,source={},target=/etc/ssl/certs/ca-certificates.crt",
        site.path("roots.pem")
    );
    site.create_python(
        "chat",
        &format!("--replicas 2 --stop-grace-period 0s {roots} --route host=chat.test,port=8000,https=false,sticky=true"),
        "-m gunicorn --chdir /app --worker-tmp-dir /dev/shm --bind 0.0.0.0:8000 --threads 8 chat:app",
    )?;
    for host in site.cluster.bed.hosts() {
        let listens = "docker logs $(docker ps -q -f name=chat) 2>&1 | grep 'Booting worker'";
        host.wait_sh("gunicorn", TIMEOUT, listens)?;
    }
    let addresses = [1, 2].map(|node| site.host(node).address()).join(" ");
    let chat = site.exec(&format!("python3 chat.py chat.test {addresses}"))?;
    assert!(
        chat.code == Some(0),
        "{}\n{}",
        chat.text(),
        site.cluster.shoal("service logs chat")?.text()
    );

    // gunicorn closes the connection without reading the body.
    site.sh("head -c 4M /dev/zero >refused")?;
    let uploads = "-H 'Expect: 100-continue' --data-binary @refused 'http://chat.test/?[1-30]'";
    assert_eq!(site.status(1, uploads)?, "401".repeat(30));
    site.cluster.ok("service rm chat").map(drop)
}

/// HAProxy runs on the switch, and its clients connect from loopback addresses.
pub(super) fn haproxy_reports_its_clients_by_the_proxy_protocol(site: &Site) -> Result<()> {
    let (balancer, node) = (site.cluster.bed.switch_address(), site.host(1).address());
    site.update(
        "web",
        "--route-add host=office.example.com,port=8000,allow=127.0.0.2",
    )?
    .ok()?;
    site.cluster.ok(&format!(
        "ingress update --proxy-protocol-add {balancer} --default-certificate '*.example.com'"
    ))?;
    let config = format!(
        "defaults\n timeout connect 60s\n timeout client 60s\n timeout server 60s\n\
         listen tcp\n bind :8443\n server h1 {node}:443 send-proxy-v2\n\
         listen without-sni\n mode http\n bind :8080\n server h1 {node}:443 send-proxy ssl verify required ca-file roots.pem\n"
    );
    site.put("haproxy.cfg", &config)?;
    let _haproxy = site.spawn("haproxy.log", "exec haproxy -f haproxy.cfg")?;
    for url in [
        "https://office.example.com:8443",
        "http://office.example.com:8080",
    ] {
        let get = |client: &str| {
            let flags =
                "-sS -m 20 --cacert roots.pem --connect-to ::127.0.0.1: -H 'X-Forwarded-For: 127.0.0.2'";
            site.exec(&format!("curl {flags} --interface {client} {url}/request"))
        };
        site.wait_for_text("x-forwarded-for: 127.0.0.2\n", || get("127.0.0.2"))?;
        assert_exit(&get("127.0.0.3")?, SUCCESS, &["not allowed"]);
    }
    site.cluster.ok(&format!(
        "ingress update --proxy-protocol-rm {balancer} --default-certificate self-signed"
    ))?;
    site.wait_on_every_node("https://office.example.com", "status 403")
}

const STACK: &str = "services:
  web:
    image: shoal/web:1
    deploy: {QUICK}
    x-shoal:
      routes: [{host: shop.example.com, port: 8000, redirect_from: www.example.com}]
";

/// The options of [`OPTIONS`], for Traefik. `TASK` is a published port of the same task.
const TRAEFIK: &str = r"http:
  routers:
    api: {rule: 'Host(`api.test`) && PathPrefix(`/v1`)', service: web, middlewares: [strip, headers]}
    old: {rule: 'Host(`old.test`) && PathPrefix(`/v1`)', service: web, middlewares: [headers, redirect]}
  middlewares:
    strip: {stripPrefix: {prefixes: [/v1]}}
    headers:
      headers:
        customRequestHeaders: {X-Tenant: shop, X-Debug: ''}
        customResponseHeaders: {X-Frame-Options: DENY, Server: ''}
    redirect: {redirectRegex: {regex: '^http://old.test(.*)', replacement: 'http://api.test$1', permanent: true}}
  services:
    web: {loadBalancer: {servers: [{url: 'http://TASK'}]}}
";
const OPTIONS: &str = "host=api.test,path=/v1,port=8000,https=false,strip-prefix=true,redirect-from=old.test,\
    request-header=X-Tenant:shop,request-header=X-Debug,response-header=X-Frame-Options:DENY,response-header=Server";

pub(super) fn traefik_treats_the_same_requests_alike(site: &Site) -> Result<()> {
    site.update("web", &format!("--publish-add 8100:8000 --route-add {OPTIONS}"))?
        .ok()?;
    let node = site.host(1).address();
    site.put("routers.yaml", &TRAEFIK.replace("TASK", &format!("{node}:8100")))?;
    let program = rootfs::clients("traefik")?.join("traefik3/bin/traefik");
    let flags = "--entrypoints.web.address=127.0.0.1:8090 --providers.file.filename=routers.yaml --global.checknewversion=false";
    let _traefik = site.spawn("traefik.log", &format!("exec {} {flags}", program.display()))?;
    let send = |proxy: &str, url: &str| {
        let report = "'%{http_code} %{redirect_url} [%header{x-frame-options}] [%header{server}]\\n'";
        let request = format!(
            "-sS -m 20 -X POST -H 'X-Tenant: other' -H 'X-Debug: 1' -w {report} --connect-to ::{proxy} '{url}'"
        );
        site.exec(&format!("curl {request} | grep -Eo '^(/|x-tenant|x-debug|x-forwarded-(prefix|host|proto)).*|[0-9]{{3}} \\S* \\[.*' | sort"))
    };
    let proxies = ["127.0.0.1:8090".to_owned(), format!("{node}:80")];
    for proxy in &proxies {
        site.wait_for_text("x-tenant: shop", || send(proxy, "http://api.test/v1/request"))?;
    }
    for url in [
        "api.test/v1/a%20b/request",
        "api.test/v1/v1/?next=/request",
        "api.test/v1",
        "api.test/",
        "old.test/v1/a?b=1",
        "old.test/",
    ] {
        let [expected, actual] = proxies
            .each_ref()
            .map(|proxy| send(proxy, &format!("http://{url}")));
        assert_eq!(actual?.ok()?, expected?.ok()?, "{url}");
    }
    site.update("web", "--publish-rm 8000 --route-rm api.test/v1")?
        .ok()
        .map(drop)
}

pub(super) fn redirected_host_has_its_certificate(site: &Site) -> Result<()> {
    write(&site.cluster, "redirects", STACK)?;
    run(&site.cluster, "redirects", "deploy")?.ok()?;
    site.wait_on_every_node(
        "--location -w '%{url_effective}' https://www.example.com/?a",
        "https://shop.example.com/?a",
    )?;
    assert_exit(
        &site.cluster.shoal("why www.example.com")?,
        SUCCESS,
        &["route shop.example.com"],
    );
    site.cluster.ok("stack rm redirects").map(drop)
}
