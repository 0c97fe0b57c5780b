#![doc = include_str!("../README.md")]

mod access;
mod action;
mod assets;
mod auth;
mod guard;
mod logs;
mod model;
mod page;
mod plot;
mod prose;
mod server;
mod stream;
mod usage;
mod values;

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use anyhow::Context as _;
use shoal_client::clock;
use shoal_client::session::Session;
use tokio::net::TcpListener;

use self::auth::Authenticator;
pub use self::auth::TOKEN_LIFETIME_MS;
use self::model::LiveCluster;
use self::stream::TabSources;

/// A dashboard that listens on loopback.
pub struct Dashboard {
    listener: TcpListener,
    address: SocketAddr,
    auth: Rc<Authenticator>,
    sources: Rc<TabSources>,
}

impl Dashboard {
    /// Listens on `port`, or on a free one for 0, and connects to the cluster. Must run in a `LocalSet`.
    pub async fn start(session: &Session, port: u16) -> anyhow::Result<Self> {
        let listener = listen(port).await?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            auth: Rc::default(),
            sources: Rc::new(TabSources::new(LiveCluster::start(session).await?)),
        })
    }

    /// Returns a link that signs one browser in.
    pub fn new_link(&self) -> String {
        let token = self.auth.issue_token(clock::now());
        format!("http://{}/#token={token}", self.address)
    }

    /// Serves browsers until the future is dropped.
    pub async fn serve(&self) {
        server::serve(&self.listener, Rc::clone(&self.auth), Rc::clone(&self.sources)).await;
    }
}

async fn listen(port: u16) -> anyhow::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on 127.0.0.1:{port} (choose another port with --port)"))
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn listens_on_loopback_and_names_a_port_in_use() {
        let first = super::listen(0).await.unwrap();
        let address = first.local_addr().unwrap();
        assert!(address.ip().is_loopback());
        assert_eq!(
            super::listen(address.port()).await.unwrap_err().to_string(),
            format!("cannot listen on {address} (choose another port with --port)")
        );
    }
}
