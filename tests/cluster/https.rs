//! Tests the ingress proxy and its certificates with real clients, which run on the bed's switch.
//!
//! | module | subject |
//! | --- | --- |
//! | `routes` | protocols, paths, access and networks, and where and when the proxy runs |
//! | `acme` | orders, renewals and their failures, with Pebble as the CA |
//! | `rollouts` | requests during updates, releases, an upgrade and the loss of a node |
//! | `site` | the fixture: a cluster, the clients, and services that run `backend.py` |
//! | `pebble` | the CA and its DNS server |

mod acme;
pub(crate) mod pebble;
mod rollouts;
mod routes;
pub(crate) mod site;
