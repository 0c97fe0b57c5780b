//! Docker's names for the values of Shoal's enums.

use shoal_proto::object::service::{EndpointMode, Protocol, RestartCondition};
use shoal_proto::object::update::{FailureAction, UpdateOrder};

use crate::response::{ApiError, ApiResult};

/// An enum that Docker's JSON represents as a string.
pub(super) trait DockerName: Copy + Default + PartialEq + 'static {
    /// The JSON key, for messages.
    const KEY: &str;
    /// Every value, with its name.
    const NAMES: &[(Self, &str)];

    fn to_docker(self) -> String {
        let entry = Self::NAMES.iter().find(|(value, _)| *value == self);
        entry.map(|(_, name)| (*name).to_owned()).unwrap_or_default()
    }

    /// An empty name selects the default.
    fn from_docker(name: &str) -> ApiResult<Self> {
        match Self::NAMES
            .iter()
            .find(|(_, known)| known.eq_ignore_ascii_case(name))
        {
            Some((value, _)) => Ok(*value),
            None if name.is_empty() => Ok(Self::default()),
            None => {
                let known: Vec<&str> = Self::NAMES.iter().map(|(_, name)| *name).collect();
                Err(unsupported_value(Self::KEY, name, &known.join(", ")))
            }
        }
    }
}

pub(super) fn unsupported_value(key: &str, value: &str, supported: &str) -> ApiError {
    ApiError::bad_request(format!("invalid {key} {value:?}: Shoal supports {supported}"))
}

impl DockerName for FailureAction {
    const KEY: &str = "FailureAction";
    const NAMES: &[(Self, &str)] = &[
        (Self::Pause, "pause"),
        (Self::Continue, "continue"),
        (Self::Rollback, "rollback"),
        (Self::Auto, "auto"),
    ];
}

impl DockerName for UpdateOrder {
    const KEY: &str = "Order";
    const NAMES: &[(Self, &str)] = &[
        (Self::StopFirst, "stop-first"),
        (Self::StartFirst, "start-first"),
        (Self::Auto, "auto"),
    ];
}

impl DockerName for RestartCondition {
    const KEY: &str = "RestartPolicy.Condition";
    const NAMES: &[(Self, &str)] = &[
        (Self::None, "none"),
        (Self::OnFailure, "on-failure"),
        (Self::Any, "any"),
    ];
}

impl DockerName for EndpointMode {
    const KEY: &str = "EndpointSpec.Mode";
    const NAMES: &[(Self, &str)] = &[(Self::Vip, "vip"), (Self::DnsRoundRobin, "dnsrr")];
}

impl DockerName for Protocol {
    const KEY: &str = "Protocol";
    const NAMES: &[(Self, &str)] = &[(Self::Tcp, "tcp"), (Self::Udp, "udp"), (Self::Sctp, "sctp")];
}
