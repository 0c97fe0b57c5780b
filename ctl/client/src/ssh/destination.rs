//! The address of an SSH login, and the `ssh` command line for it.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use shoal_proto::value::InvalidValue;
use tokio::process::Command;

/// The prefix of a manager address that is reached through SSH.
pub(crate) const SCHEME: &str = "ssh://";

/// Options of every connection. They end it soon after a host dies, and undo settings for interactive logins.
const OPTIONS: [&str; 5] = [
    "ConnectTimeout=10",
    "ServerAliveInterval=10",
    "RequestTTY=no",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];
const NAME_LEN_MAX: usize = 255;

/// `[ssh://][USER@]HOST[:PORT]`. The host may be an alias from the user's SSH configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    user: Option<String>,
    /// A name or an IP address, without brackets.
    pub host: String,
    port: Option<u16>,
}

impl Destination {
    /// Returns the `ssh` command with `options`. Further arguments form the remote command.
    pub fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command
            .args(options)
            .args(OPTIONS.iter().flat_map(|option| ["-o", option]));
        if let Some(user) = &self.user {
            command.args(["-l", user]);
        }
        if let Some(port) = self.port {
            command.args(["-p", &port.to_string()]);
        }
        command.args(["--", &self.host]).kill_on_drop(true);
        command
    }

    pub fn url(&self) -> String {
        format!("{SCHEME}{self}")
    }
}

impl FromStr for Destination {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = || {
            InvalidValue(format!(
                "{text:?} is not an SSH address: expected [USER@]HOST[:PORT], with names of letters, digits, dots, dashes \
                 and underscores"
            ))
        };
        let address = text.strip_prefix(SCHEME).unwrap_or(text);
        let (user, address) = match address.rsplit_once('@') {
            // Directory services have user names such as `ann@example.com`.
            Some((user, address)) if user.split('@').all(is_name) => (Some(user.to_owned()), address),
            Some(_) => return Err(invalid()),
            None => (None, address),
        };
        let (host, port) = split_host_port(address).ok_or_else(invalid)?;
        let host = host.to_owned();
        Ok(Self { user, host, port })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

/// Splits and validates `HOST[:PORT]`. An IPv6 address needs brackets only if a port follows.
pub(crate) fn split_host_port(address: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (host, Some(port.parse().ok().filter(|port| *port != 0)?))
        }
        _ => (address, None),
    };
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    (is_name(host) || bare.parse::<Ipv6Addr>().is_ok()).then_some((bare, port))
}

/// `ssh` substitutes user and host names into the shell commands of its configuration, such as `ProxyCommand`.
fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=NAME_LEN_MAX).contains(&name.len()) && !name.starts_with('-') && name.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Destination;

    fn arguments(text: &str) -> Vec<String> {
        let command = text.parse::<Destination>().unwrap().command(&[]);
        let arguments = command.as_std().get_args().skip(2 * super::OPTIONS.len());
        arguments
            .map(|argument| argument.to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn passes_user_port_and_host_as_separate_arguments() {
        assert_eq!(arguments("web-1"), ["--", "web-1"]);
        assert_eq!(
            arguments("ssh://ann@corp.example@a.example:22"),
            ["-l", "ann@corp.example", "-p", "22", "--", "a.example"]
        );
        assert_eq!(arguments("root@fd00::1"), ["-l", "root", "--", "fd00::1"]);
        assert_eq!(arguments("[fd00::1]:2222"), ["-p", "2222", "--", "fd00::1"]);
    }

    #[test]
    fn rejects_options_and_shell_syntax() {
        let invalid = [
            "",
            "-oProxyCommand=id",
            "-l@a",
            "root@-a",
            "a b",
            "a;id",
            "$(id)",
            "`id`@a",
            "a\n",
            "%h",
            "a:0",
            "a:x",
            "@a",
            "[a]",
            "a/b",
        ];
        for text in invalid {
            assert!(
                text.parse::<Destination>()
                    .unwrap_err()
                    .0
                    .contains("[USER@]HOST[:PORT]"),
                "{text:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn accepted_addresses_round_trip(text in r"[a1f:@.\[\] $-]{0,10}") {
            if let Ok(destination) = text.parse::<Destination>() {
                prop_assert!(!destination.host.starts_with('-') && !text.contains([' ', '$']));
                prop_assert_eq!(destination.url().parse(), Ok(destination));
            }
        }
    }
}
