//! DNS server for the containers on this node. It resolves cluster names from the node's `View` (the
//! networks, services and endpoints that the manager sends). It forwards all other queries to the host's
//! resolvers, or to the task's custom resolvers if it has any.
//!
//! ```text
//! container --> gateway:53 --DNAT--> gateway:4753 --> parse --> cluster name? --yes--> answer from the view
//!                                                                    |
//!                                                                    no --> upstream resolvers
//! ```
//!
//! The server listens for UDP and TCP on the node's gateway address in each network. An nftables rule
//! redirects port 53 to `DNS_PORT`, so the server does not conflict with a host resolver that is bound to all
//! addresses. This module does not install that rule or otherwise change the kernel.
//!
//! The source address of a query identifies the client, which sees only the names on its own networks. Lookup
//! tables are built once per view. The sockets survive an agent restart in systemd's descriptor store.
//!
//! The Engine gives standalone containers the host's resolvers, and `arrive` redirects their queries for the first one
//! to the agent. Engine 28 and later send those queries from the host's namespace, where the rule cannot match, so the
//! containers need `--dns GATEWAY`. Serving the host's queries would expose every network's names to every container,
//! and the agent does not edit a `resolv.conf` that it does not own.
//!
//! `hickory-proto` parses and encodes messages, and the agent has its own socket loop. `hickory-server` cannot close
//! one socket while others stay open, has no per-client limit, and would re-encode upstream responses.

mod fd_store;
mod forward;
mod handler;
mod limits;
mod listener;
mod message;
mod names;
mod resolvers;
mod server;
mod table;

#[cfg(test)]
mod testing;

pub use fd_store::has_inherited_sockets;
pub use handler::CustomResolvers;
pub use names::{Answer, ClusterNames, QueryType, Question};
pub use resolvers::{RESOLV_CONF, all_resolvers, container_resolvers, engine_resolver, reachable_resolvers};
pub use server::{DnsServer, DnsServerConfig, ListenerErrors};
