//! Clients for servers outside the cluster.

pub mod http_client;
