//! The handshake of an agent's session with the leader. The agent's first message, the hello, describes its
//! host and reports all of its tasks. This module parses it, commits the node's new session to the state, and
//! derives warnings for the operator.

use std::net::IpAddr;
use std::sync::Arc;

use shoal_core::dispatcher::liveness;
use shoal_core::dispatcher::unknown_containers::AppliedVersion;
use shoal_core::state::{Guard, ObjectKey, State, Transaction};
use shoal_identity::Caller;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::Actor;
use shoal_proto::object::node::{Node, NodeDescription};
use shoal_proto::object::task::TaskStatus;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Status, Streaming};

use super::Dispatcher;
use crate::rpc::{first_message, parse_field, required};
use crate::state_machine::new_cause;

/// Time limit for the agent's hello.
const HELLO_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The parsed first message of a session.
#[derive(Debug)]
pub(super) struct Hello {
    pub(super) description: NodeDescription,
    /// Identifies the current boot of the host.
    pub(super) boot_id: String,
    /// The version of the newest assignments that the agent has applied.
    pub(super) applied_version: AppliedVersion,
    /// The status of every task on the node.
    pub(super) reports: Vec<(TaskId, TaskStatus)>,
    /// The address that the agent advertises, or else the source address of its connection.
    pub(super) address: Option<IpAddr>,
}

/// Waits for the first message, which must be a hello.
pub(super) async fn receive_hello(
    caller: &Caller,
    inbound: &mut Streaming<wire::SessionUp>,
) -> Result<Hello, Status> {
    let first = first_message(inbound, HELLO_TIMEOUT, "the hello message").await?;
    match first.and_then(|up| up.message) {
        Some(wire::session_up::Message::Hello(hello)) => parse_hello(caller, hello),
        _ => Err(Status::invalid_argument(
            "the first message of a session must be a hello message",
        )),
    }
}

fn parse_hello(caller: &Caller, hello: wire::Hello) -> Result<Hello, Status> {
    let description: NodeDescription = required("hello.description", hello.description)?;
    let reports =
        parse_reports(hello.reports.unwrap_or_default()).map_err(|error| error.within("hello.reports"))?;
    let peer_ip = caller.address.map(|address| address.ip());
    let address = match hello.advertise.as_str() {
        "" => peer_ip,
        advertised => Some(parse_ip(advertised)?),
    };
    Ok(Hello {
        description,
        boot_id: hello.boot_id,
        applied_version: AppliedVersion {
            incarnation: hello.incarnation,
            index: hello.index,
        },
        reports,
        address,
    })
}

/// Parses an IP address, with or without a port.
fn parse_ip(text: &str) -> Result<IpAddr, InvalidField> {
    let with_port = text.parse::<std::net::SocketAddr>().map(|address| address.ip());
    with_port.or_else(|_| text.parse()).map_err(|_| {
        InvalidField::new(
            "hello.advertise",
            format!("{text:?} is not an IP address, such as 192.0.2.1"),
        )
    })
}

/// Parses an agent's task status reports.
pub(super) fn parse_reports(reports: wire::TaskReports) -> Result<Vec<(TaskId, TaskStatus)>, InvalidField> {
    let parse = |report: wire::TaskReport| {
        let task = parse_field("task_id", &report.task_id)?;
        Ok((task, required("status", report.status)?))
    };
    let add_field_path = |(index, report): (usize, Result<_, InvalidField>)| {
        report.map_err(|error| error.within(&format!("reports[{index}]")))
    };
    reports
        .reports
        .into_iter()
        .map(parse)
        .enumerate()
        .map(add_field_path)
        .collect()
}

/// Commits the node's arrival and returns the epoch of its new session, which counts the node's sessions.
pub(super) async fn record_arrival(
    dispatcher: &Dispatcher,
    node: NodeId,
    hello: &Hello,
) -> Result<u64, Status> {
    let state = dispatcher.store.state();
    let stored = state
        .node(node)
        .ok_or_else(|| Status::permission_denied(format!("node {node} is not a member")))?;
    let arrival = liveness::SessionStart {
        description: hello.description.clone(),
        boot_id: hello.boot_id.clone(),
        addr: hello.address.or(stored.status.addr),
    };

    let (epoch, change) = liveness::start_session(&state, stored, arrival, dispatcher.store.leader.now());
    let mut transaction = Transaction::new();
    transaction
        .guard(Guard::Exists(ObjectKey::Node(node)))
        .change(change);
    dispatcher
        .store
        .commit(new_cause(Actor::Node(node), "session"), transaction)
        .await?;
    Ok(epoch)
}

/// Returns warnings about a connecting host: a duplicate hostname or machine id.
pub(super) fn warnings(
    state: &State,
    node: NodeId,
    description: &NodeDescription,
    is_counted: impl Fn(NodeId) -> bool,
) -> Vec<String> {
    let hostname = &description.hostname;
    let is_other = |other: &&Arc<Node>| is_counted(other.id);
    let namesakes = state.nodes_with_hostname(hostname).filter(is_other).map(|other| {
        format!(
            "nodes {node} and {} both have the hostname {hostname}: rename one",
            other.id
        )
    });
    let clones = state.nodes_with_machine(description.machine).filter(is_other).map(|other| {
        format!(
            "nodes {hostname} ({node}) and {} ({}) have the same machine-id: one host is a clone of the other; \
             generate a new machine-id on the clone",
            other.name(),
            other.id
        )
    });
    namesakes.chain(clones).collect()
}

/// Returns those warnings for `cluster status`, once for each pair of nodes.
pub(crate) fn duplicate_warnings(state: &State) -> impl Iterator<Item = String> {
    let described = state
        .nodes()
        .filter_map(|node| Some((node.id, node.status.description.as_ref()?)));
    described.flat_map(|(node, description)| warnings(state, node, description, |other| other < node))
}

#[cfg(test)]
mod tests {
    use super::parse_ip;

    #[test]
    fn parses_an_advertised_address_with_or_without_a_port() {
        assert_eq!(parse_ip("10.0.0.1:7").unwrap(), parse_ip("10.0.0.1").unwrap());
        assert!(
            parse_ip("host")
                .unwrap_err()
                .to_string()
                .contains("not an IP address")
        );
    }
}
