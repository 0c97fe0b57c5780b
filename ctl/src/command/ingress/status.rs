//! `shoal ingress status`: prints the proxy's settings, and its state on each node.

use serde_json::{Value, json};
use shoal_client::api::ingress::{IngressNode, IngressStatus};
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_proto::object::ingress::{AcmeSettings, IngressSettings, ProxySettings};
use shoal_terminal::render::output::{Format, print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::escape;
use shoal_text::words::{natural_cmp, or_dash};

pub(super) async fn run(session: &Session, format: Format) -> anyhow::Result<Exit> {
    let mut status = session.cluster().await?.ingress().await?;
    status.nodes.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    if format == Format::Json {
        print_line(to_json(&status));
        return Ok(Exit::Success);
    }
    let row = |node: &IngressNode| [node.name.clone(), node.address.clone(), node.health.to_string()];
    let nodes = table::render(&["NODE", "ADDRESS", "STATUS"], status.nodes.iter().map(row));
    write_stdout(&format!("{}\n{nodes}", format_settings(&status.settings)));
    Ok(Exit::Success)
}

pub(super) fn format_settings(settings: &IngressSettings) -> String {
    let proxy = &settings.proxy;
    let acme = settings
        .acme
        .as_ref()
        .map_or("off".to_owned(), |acme| match &acme.email {
            Some(email) => format!("{}, as {email}", acme.directory),
            None => acme.directory.clone(),
        });
    let lines = [
        (
            "Ports:",
            format!("{} (HTTP), {} (HTTPS)", proxy.http_port, proxy.https_port),
        ),
        ("ACME:", acme),
        ("Constraints:", settings.constraints.join(", ")),
        ("Trusted proxies:", proxy.trusted_proxies.join(", ")),
        ("PROXY protocol:", proxy.proxy_protocol.join(", ")),
        (
            "Default cert:",
            proxy
                .default_certificate
                .as_deref()
                .unwrap_or(super::SELF_SIGNED)
                .to_owned(),
        ),
        ("Firewall:", firewall_mode(proxy).to_owned()),
        (
            "Access log:",
            if proxy.access_log { "on" } else { "off" }.to_owned(),
        ),
    ];
    lines
        .map(|(label, text)| format!("{label:<17}{}\n", escape::line(or_dash(&text))))
        .concat()
}

const fn firewall_mode(proxy: &ProxySettings) -> &'static str {
    if proxy.manual_firewall { "manual" } else { "auto" }
}

fn to_json(IngressStatus { settings, nodes }: &IngressStatus) -> Value {
    let acme = |acme: &AcmeSettings| json!({"Directory": acme.directory, "Email": acme.email, "Roots": acme.roots_pem});
    let node = |node: &IngressNode| {
        json!({
            "Hostname": node.name,
            "Addr": node.address,
            "Health": node.health.state.as_str(),
            "Reason": node.health.reason,
        })
    };
    json!({
        "HTTPPort": settings.proxy.http_port,
        "HTTPSPort": settings.proxy.https_port,
        "ACME": settings.acme.as_ref().map(acme),
        "Constraints": settings.constraints,
        "TrustedProxies": settings.proxy.trusted_proxies,
        "ProxyProtocol": settings.proxy.proxy_protocol,
        "DefaultCertificate": settings.proxy.default_certificate,
        "Firewall": firewall_mode(&settings.proxy),
        "AccessLog": settings.proxy.access_log,
        "Nodes": Value::from_iter(nodes.iter().map(node)),
    })
}
