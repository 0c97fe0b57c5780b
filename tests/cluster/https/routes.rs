//! Routes with an operator's own wildcard certificate. Each module has one cluster: the manager h1 and the worker h2.

mod proxies;
mod requests;
