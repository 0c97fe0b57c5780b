//! A TCP relay that delays the traffic to a host's sshd, because not every kernel has netem.
//!
//! It delays only the data. TCP's own handshake and acknowledgements are as fast as on the switch.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use shoal_bed::{Bed, Host};

const READ_BYTES: usize = 64 << 10;

/// Relays the returned port of the bed's switch to `server`, until this process exits.
pub(super) fn start(bed: &Bed, server: &Host, round_trip: Duration) -> Result<u16> {
    let namespace = File::open(format!("/run/netns/{}", bed.switch()))?;
    let (switch, sshd) = (bed.switch_address(), format!("{}:22", server.address()));
    let (port_tx, port) = mpsc::channel();
    let serve = move || -> io::Result<()> {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        let listener = TcpListener::bind((switch.as_str(), 0))?;
        port_tx.send(listener.local_addr()?.port()).ok();
        for client in listener.incoming() {
            let (client, upstream) = (client?, TcpStream::connect(&sshd)?);
            copy_late(client.try_clone()?, upstream.try_clone()?, round_trip / 2)?;
            copy_late(upstream, client, round_trip / 2)?;
        }
        Ok(())
    };
    thread::spawn(move || serve().unwrap_or_else(|error| eprintln!("the relay failed: {error}")));
    port.recv().context("the relay did not start")
}

/// Copies one direction in the background. Reads continue while earlier bytes wait, so the delay limits no throughput.
/// SSH's window limits the queue.
fn copy_late(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (queue, queued) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if queue
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .is_err()
            {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in queued {
            thread::sleep(Instant::saturating_duration_since(&due, Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Write).ok();
    });
    Ok(())
}
