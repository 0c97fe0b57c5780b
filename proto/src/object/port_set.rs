//! Sets of ports on the nodes, written as `80/tcp,10000-10100/udp`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::object::service::Protocol;

/// A set of ports, each with its protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PortSet(pub BTreeSet<(Protocol, u16)>);

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

/// A range of ports that a host's input rules close to the public.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClosedPorts {
    pub range: PortRange,
    /// The command that opens them.
    pub command: String,
    /// Whether a rule opens them for some clients.
    pub is_limited: bool,
    /// Whether they are open over IPv4.
    pub only_ipv6: bool,
}

impl PortSet {
    /// Returns the fewest ranges that make up the set.
    pub fn ranges(&self) -> Vec<PortRange> {
        let mut ranges = Vec::<PortRange>::new();
        for &(protocol, port) in &self.0 {
            match ranges.last_mut() {
                Some(range) if range.protocol == protocol && range.last + 1 == port => range.last = port,
                _ => ranges.push(PortRange {
                    protocol,
                    first: port,
                    last: port,
                }),
            }
        }
        ranges
    }
}

impl PortRange {
    /// Formats the numbers alone, with `separator` between the ends of a range.
    pub fn numbers(self, separator: char) -> String {
        match self.first == self.last {
            true => self.first.to_string(),
            false => format!("{}{separator}{}", self.first, self.last),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.numbers('-'), self.protocol)
    }
}

impl fmt::Display for PortSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.ranges().iter().map(PortRange::to_string)).join(","))
    }
}

/// A text that is no port or range of ports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a port, such as 5432, 53/udp or 8000-8010/tcp")]
pub struct InvalidPortRange(String);

impl FromStr for PortRange {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (numbers, name) = text.split_once('/').unwrap_or((text, "tcp"));
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        let protocol = Protocol::ALL
            .into_iter()
            .find(|protocol| protocol.to_string() == name);
        match (protocol, first.parse(), last.parse()) {
            (Some(protocol), Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self {
                protocol,
                first,
                last,
            }),
            _ => Err(InvalidPortRange(text.to_owned())),
        }
    }
}

impl FromStr for PortSet {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ranges = text.split_terminator(',').map(|range| range.trim().parse());
        Ok(Self::from_iter(ranges.collect::<Result<BTreeSet<_>, _>>()?))
    }
}

impl FromIterator<PortRange> for PortSet {
    fn from_iter<I: IntoIterator<Item = PortRange>>(ranges: I) -> Self {
        let mut ports = BTreeSet::<(Protocol, u16)>::new();
        // Each port is visited once, however many ranges overlap.
        for PortRange {
            protocol,
            first,
            last,
        } in BTreeSet::from_iter(ranges)
        {
            let done = ports.last().filter(|(other, _)| *other == protocol);
            let first = done.map_or(first, |(_, port)| first.max(*port));
            ports.extend((first..=last).map(|port| (protocol, port)));
        }
        Self(ports)
    }
}

#[cfg(test)]
mod tests {
    use super::PortSet;

    #[test]
    fn text_is_normalised() {
        let normalised = |text: &str| text.parse::<PortSet>().map(|ports| ports.to_string());
        assert_eq!(normalised(""), Ok(String::new()));
        assert_eq!(
            normalised("53/udp, 81,80/tcp,65530-65535,65533,52-54/udp").as_deref(),
            Ok("80-81/tcp,65530-65535/tcp,52-54/udp")
        );
        for bad in ["0", "65536", "9-8", "80/icmp", "http", "80:80", "80,,81"] {
            assert!(normalised(bad).is_err(), "{bad}");
        }
    }
}
