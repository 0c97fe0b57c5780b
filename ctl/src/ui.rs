//! `shoal ui`: serves a dashboard on loopback, with the rights of the current context.
//!
//! ```text
//! managers ──► model, usage ──► page ──► stream ──► server ──► browser tab
//!     ├──────► logs ───────────────────────┘          │
//!     └◄────── action ◄───────────────────────────────┘
//! ```
//!
//! Everything runs on one thread, because the client's futures are not `Send`. The design is described in
//! `deploy/guide/architecture/dashboard.md`.

mod access;
mod action;
mod assets;
mod auth;
mod browser;
mod guard;
mod logs;
mod model;
mod page;
mod plot;
mod server;
mod stream;
mod usage;

use std::io::IsTerminal as _;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::LocalSet;

use self::auth::Authenticator;
use self::model::LiveCluster;
use self::stream::TabSources;
use crate::clock;
use crate::exit::Exit;
use crate::render::output::print_line;
use crate::session::Session;

pub(crate) const HELP: &str = "\
The dashboard listens on 127.0.0.1, has the rights of the context, and runs until it is interrupted. The printed link
signs in one browser. Press Enter for another link. Set BROWSER to choose the browser.

Examples:
  shoal ui
  ssh -t -L 8800:127.0.0.1:8800 h1 sudo shoal ui --port 8800 --no-open";

/// The arguments of `shoal ui`.
#[derive(Debug, Args)]
pub struct UiArgs {
    /// Port to listen on [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the link without opening a browser
    #[arg(long)]
    no_open: bool,
}

pub(crate) async fn run(session: &Session, args: UiArgs) -> anyhow::Result<Exit> {
    LocalSet::new().run_until(Box::pin(serve(session, args))).await
}

async fn serve(session: &Session, args: UiArgs) -> anyhow::Result<Exit> {
    let listener = listen(args.port.unwrap_or(0)).await?;
    let address = listener.local_addr()?;
    let sources = Rc::new(TabSources::new(LiveCluster::start(session).await?));
    let auth = Rc::new(Authenticator::default());
    let new_link = || format!("http://{address}/#token={}", auth.issue_token(clock::now()));
    let open_browser = async {
        // The browser gets its own token, so that the printed link stays valid.
        if !args.no_open
            && let Err(error) = browser::open(&new_link()).await
        {
            anstream::eprintln!("No browser was opened: {error:#}. Open the link yourself.");
        }
    };
    let server = server::serve(listener, Rc::clone(&auth), sources);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {}
        _ = futures::future::join3(print_links(&new_link), open_browser, server) => {}
    }
    Ok(Exit::Success)
}

async fn listen(port: u16) -> anyhow::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on 127.0.0.1:{port} (choose another port with --port)"))
}

/// Prints a link, and another one for each line of standard input.
async fn print_links(new_link: &impl Fn() -> String) {
    print_line(new_link());
    if std::io::stdin().is_terminal() {
        anstream::eprintln!("The link works once. Press Enter for a new one, or Ctrl-C to stop.");
    }
    // The kernel stops a background job that reads its terminal.
    while is_background_job() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
    while let Ok(Some(_)) = lines.next_segment().await {
        print_line(new_link());
    }
}

#[cfg(unix)]
fn is_background_job() -> bool {
    rustix::termios::tcgetpgrp(std::io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp())
}

#[cfg(not(unix))]
fn is_background_job() -> bool {
    false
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
