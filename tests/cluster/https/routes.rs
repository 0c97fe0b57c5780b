//! Routes with an operator's own wildcard certificate. Each group has one cluster: the manager h1 and the worker h2.

mod peers;
mod proxies;
mod requests;
