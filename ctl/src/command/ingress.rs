//! `shoal ingress`: shows and changes the settings of the ingress proxy, and reads its access log. The submodules
//! also hold `shoal route` and `shoal cert`.

pub mod cert;
mod logs;
pub mod route;
mod status;

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::{Args, Subcommand};
use shoal_client::api::ConflictRetry;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_compose::read::FileCache;
use shoal_proto::limits::TEXT_BYTES_MAX;
use shoal_proto::object::ingress::{AcmeSettings, IngressSettings, LETS_ENCRYPT};
use shoal_proto::spec::constraint::{self, ConstraintError};
use shoal_proto::spec::route::parse_address_range;
use shoal_terminal::render::output::{FormatArgs, write_stdout};
use shoal_text::values::route::{parse_address, parse_port};

use super::warn;

/// Stands for the default certificate that each proxy generates.
const SELF_SIGNED: &str = "self-signed";

/// Subcommands of `shoal ingress`.
#[derive(Debug, Subcommand)]
pub enum IngressCommand {
    /// Show the proxy's settings, and its state on each node
    Status(FormatArgs),
    /// Show the newest requests in the access logs of all nodes
    #[command(after_help = logs::HELP)]
    Logs(logs::AccessLogArgs),
    /// Change the proxy's ports, nodes, load balancers, default certificate or access log
    #[command(
        after_help = "Examples:\n  shoal ingress update --http-port 8080 --https-port 8443\n  shoal ingress update \
        --constraint-add node.labels.edge==true"
    )]
    Update(IngressUpdateArgs),
    /// Turn automatic certificates on or off
    #[command(subcommand)]
    Acme(AcmeCommand),
}

/// Arguments of `ingress update`.
#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true)]
pub struct IngressUpdateArgs {
    /// Port for HTTP; a CA's requests to port 80 must reach it
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    http_port: Option<u16>,
    /// Port for HTTPS
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    https_port: Option<u16>,
    /// Run the proxy only on the nodes that meet this constraint (repeatable)
    #[arg(long, value_name = "CONSTRAINT", value_parser = parse_constraint)]
    constraint_add: Vec<String>,
    /// Remove a constraint (repeatable)
    #[arg(long, value_name = "CONSTRAINT", value_parser = parse_constraint)]
    constraint_rm: Vec<String>,
    /// Accept X-Forwarded-* headers from an HTTP load balancer or CDN at this address or subnet; never a TCP one (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = parse_address)]
    trusted_proxy_add: Vec<String>,
    /// Remove a trusted address or subnet (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = parse_address)]
    trusted_proxy_rm: Vec<String>,
    /// Require a PROXY protocol header from a TCP load balancer at this address or subnet (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = parse_address)]
    proxy_protocol_add: Vec<String>,
    /// Remove an address or subnet that sends the PROXY protocol (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = parse_address)]
    proxy_protocol_rm: Vec<String>,
    /// Certificate for clients that send no hostname or one without a certificate: a name in `shoal cert ls`, or self-signed
    #[arg(long, value_name = "NAME")]
    default_certificate: Option<String>,
    /// Whether the agents open the two ports in a firewall that denies by default; your explicit rules always apply
    #[arg(long, value_name = "MODE", value_parser = ["auto", "manual"])]
    firewall: Option<String>,
    /// Log each request to the journal of its node, for `shoal ingress logs`
    #[arg(long, value_name = "STATE", value_parser = ["on", "off"])]
    access_log: Option<String>,
}

/// Subcommands of `shoal ingress acme`.
#[derive(Debug, Subcommand)]
pub enum AcmeCommand {
    /// Order and renew certificates for the routes' hostnames; replaces all earlier ACME settings
    #[command(after_help = "Example:\n  shoal ingress acme enable --directory letsencrypt --accept-terms")]
    Enable(AcmeEnableArgs),
    /// Stop ordering and renewing certificates; the issued ones stay in use
    Disable,
}

/// Arguments of `ingress acme enable`.
#[derive(Debug, Args)]
pub struct AcmeEnableArgs {
    /// URL of the CA's ACME directory, or letsencrypt
    #[arg(long, value_name = "URL", value_parser = parse_directory)]
    directory: String,
    /// Accept the CA's terms of service
    #[arg(long, required = true)]
    accept_terms: bool,
    /// Contact address for the account with the CA
    #[arg(long)]
    email: Option<String>,
    /// PEM file with the root certificate of a private CA's HTTPS server
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl IngressCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Status(output) => status::run(session, output.format).await,
            Self::Logs(args) => logs::run(session, args).await,
            Self::Update(args) => update(session, false, |settings| args.clone().apply(settings)).await,
            Self::Acme(AcmeCommand::Enable(args)) => {
                let acme = Some(AcmeSettings {
                    directory: args.directory,
                    email: args.email,
                    roots_pem: args.ca_file.as_deref().map(read_roots).transpose()?,
                });
                update(session, args.accept_terms, |settings| {
                    Ok(IngressSettings {
                        acme: acme.clone(),
                        ..settings
                    })
                })
                .await
            }
            Self::Acme(AcmeCommand::Disable) => {
                update(session, false, |settings| {
                    Ok(IngressSettings {
                        acme: None,
                        ..settings
                    })
                })
                .await
            }
        }
    }
}

/// Edits the stored settings, and prints the result.
async fn update(
    session: &Session,
    accept_terms: bool,
    edit: impl Fn(IngressSettings) -> anyhow::Result<IngressSettings>,
) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut retry = ConflictRetry::new("the ingress proxy");
    loop {
        let stored = cluster.ingress().await?.settings;
        let settings = edit(stored.clone()).map_err(usage_error)?;
        let written = cluster.update_ingress(&stored, &settings, accept_terms).await;
        if let Some(done) = retry.check(written).await? {
            warn(&done.warnings);
            write_stdout(&status::format_settings(&settings));
            return Ok(Exit::Success);
        }
    }
}

impl IngressUpdateArgs {
    fn apply(self, mut settings: IngressSettings) -> anyhow::Result<IngressSettings> {
        let IngressSettings {
            proxy, constraints, ..
        } = &mut settings;
        proxy.http_port = self.http_port.unwrap_or(proxy.http_port);
        proxy.https_port = self.https_port.unwrap_or(proxy.https_port);
        proxy.access_log = self.access_log.map_or(proxy.access_log, |state| state == "on");
        proxy.manual_firewall = self
            .firewall
            .map_or(proxy.manual_firewall, |mode| mode == "manual");
        if let Some(name) = self.default_certificate {
            proxy.default_certificate = (name != SELF_SIGNED).then(|| name.to_ascii_lowercase());
        }
        edit_list(
            &mut proxy.proxy_protocol,
            &self.proxy_protocol_rm,
            self.proxy_protocol_add,
            parse_address_range,
        )?;
        edit_list(
            constraints,
            &self.constraint_rm,
            self.constraint_add,
            constraint::parse,
        )?;
        edit_list(
            &mut proxy.trusted_proxies,
            &self.trusted_proxy_rm,
            self.trusted_proxy_add,
            parse_address_range,
        )?;
        Ok(settings)
    }
}

/// Removes and then adds entries. Two spellings are the same entry if they `parse` to equal values.
fn edit_list<T: PartialEq>(
    list: &mut Vec<String>,
    removed: &[String],
    added: Vec<String>,
    parse: fn(&str) -> T,
) -> anyhow::Result<()> {
    for text in removed {
        let count = list.extract_if(.., |entry| parse(entry) == parse(text)).count();
        ensure!(
            count > 0,
            "the ingress settings do not contain {text}: `shoal ingress status` lists them"
        );
    }
    for text in added {
        if list.iter().all(|entry| parse(entry) != parse(&text)) {
            list.push(text);
        }
    }
    Ok(())
}

fn parse_constraint(text: &str) -> Result<String, ConstraintError> {
    constraint::parse(text).map(|_| text.to_owned())
}

fn parse_directory(text: &str) -> Result<String, &'static str> {
    match text {
        "letsencrypt" => Ok(LETS_ENCRYPT.to_owned()),
        _ if text.starts_with("https://") => Ok(text.to_owned()),
        _ => Err("expected letsencrypt, or a URL that starts with https://"),
    }
}

/// Reads a CA's root certificates. Every viewer can read the settings, so the file must hold no key.
fn read_roots(path: &Path) -> anyhow::Result<String> {
    let roots = read_pem(path, "CERTIFICATE")?;
    if roots.contains("PRIVATE KEY-----") {
        return Err(usage_error(format!(
            "{} contains a private key: pass only the CA's certificate",
            path.display()
        )));
    }
    Ok(roots)
}

/// Reads a file that has a PEM section whose label ends with `label`. The managers validate the content.
pub(super) fn read_pem(path: &Path, label: &str) -> anyhow::Result<String> {
    let name = path.display();
    let bytes = FileCache::default().read(path, TEXT_BYTES_MAX);
    let bytes = bytes.map_err(|error| usage_error(format!("cannot read {name}: {error}")))?;
    match std::str::from_utf8(&bytes) {
        Ok(text) if text.contains(&format!("{label}-----")) => Ok(text.to_owned()),
        _ => Err(usage_error(format!(
            "{name} has no {}: expected a PEM file with a line such as -----BEGIN {label}-----",
            label.to_lowercase()
        ))),
    }
}
