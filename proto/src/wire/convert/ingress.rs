//! Wire conversions for routes and the ingress proxy. `macros.rs` explains the syntax.

use super::InvalidField;
use super::checks::{Checked, ensure, nonzero_port};
use super::field::Convert;
use crate::ingress::{
    ClosedPort, IngressReport, IngressUpdate, PasswordFile, ServedCertificate, TaskResponses,
};
use crate::object::certificate::{AcmeChallenge, CertificatePem};
use crate::object::ingress::{AcmeSettings, IngressSettings, ProxySettings};
use crate::sensitive::Sensitive;
use crate::spec::constraint;
use crate::spec::route::{HeaderEdit, Route, parse_address_ranges};
use crate::wire;

messages! {
    Route = Route {
        host, path or("/".to_owned()), port, plain_http, basic_auth, allow, sticky, strip_prefix, redirect_from,
        request_headers, response_headers, timeout_ms,
    };
    HeaderEdit = HeaderEdit { name, value };
    IngressSettings = IngressSettings {
        proxy or(Self::DEFAULT.proxy), constraints where valid_constraints, acme,
    };
    ProxySettings = ProxySettings where distinct_ports {
        http_port where nonzero_port,
        https_port where nonzero_port,
        trusted_proxies where valid_ranges,
        access_log,
        proxy_protocol where valid_ranges,
        default_certificate,
        manual_firewall,
    };
    AcmeSettings = AcmeSettings { directory where https_url, email, roots_pem };
    CertificatePem = CertificatePem { chain, key };
    IngressUpdate = IngressUpdate {
        settings, certificates, challenges, password_files, watched_services, is_leaving as leaving,
    } withholding(lacks_keys);
    ServedCertificate = ServedCertificate { name, hosts, pem };
    AcmeChallenge = AcmeChallenge { token, response };
    PasswordFile = PasswordFile { secret, content };
    IngressReport = IngressReport { is_serving as serving, challenges, responses, closed_ports };
    ClosedPort = ClosedPort { task, port };
    TaskResponses = TaskResponses { task, total, errors };
}

impl Convert<String> for Sensitive {
    fn to_wire(&self) -> String {
        self.0.clone()
    }

    fn from_wire(text: String, field: &str) -> Result<Self, InvalidField> {
        String::from_wire(text, field).map(Self)
    }
}

fn valid_constraints(texts: &[String]) -> Checked {
    constraint::parse_all(texts)
        .map(drop)
        .map_err(|error| InvalidField::new("", error.to_string()))
}

fn valid_ranges(texts: &[String]) -> Checked {
    parse_address_ranges(texts)
        .map(drop)
        .map_err(|error| InvalidField::new("", error.to_string()))
}

fn distinct_ports(settings: &ProxySettings) -> Checked {
    let port = settings.http_port;
    ensure(port != settings.https_port, || {
        format!("HTTP and HTTPS cannot share port {port}: choose two ports")
    })
}

fn https_url(url: &str) -> Checked {
    ensure(url.starts_with("https://"), || {
        format!("{url:?} is not the URL of an ACME directory: it starts with https://")
    })
}
