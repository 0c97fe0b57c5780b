//! Normalizes manager addresses that users enter, without DNS lookups.

use std::net::{IpAddr, SocketAddr};

/// The default port of a manager.
pub const DEFAULT_PORT: u16 = 4600;

/// Appends the default port to an address that has none.
pub fn with_default_port(address: &str) -> String {
    if address.parse::<SocketAddr>().is_ok() {
        return address.to_owned();
    }
    if let Ok(ip) = address.parse::<IpAddr>() {
        return SocketAddr::new(ip, DEFAULT_PORT).to_string();
    }
    match address.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => address.to_owned(),
        _ => format!("{address}:{DEFAULT_PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::with_default_port;

    #[test]
    fn appends_the_default_port() {
        assert_eq!(with_default_port("10.0.0.1"), "10.0.0.1:4600");
        assert_eq!(with_default_port("10.0.0.1:1"), "10.0.0.1:1");
        assert_eq!(with_default_port("host"), "host:4600");
        assert_eq!(with_default_port("host:9"), "host:9");
        assert_eq!(with_default_port("fd00::1"), "[fd00::1]:4600");
        assert_eq!(with_default_port("[fd00::1]:7"), "[fd00::1]:7");
    }
}
