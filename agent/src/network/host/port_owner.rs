//! Finds the process that holds a port, for use in error messages. Best effort: only processes visible in
//! `/proc` are found.

use std::fs;
use std::path::PathBuf;

use shoal_proto::object::service::Protocol;

/// Name of the process that holds ports published by the Engine.
const ENGINE_PROXY: &str = "docker-proxy";

/// Describes the process that holds a port, such as `process nginx (pid 123)`, or returns a placeholder if it
/// is unknown.
pub fn port_owner(protocol: Protocol, port: u16) -> String {
    let Some(pid) = owner_pid(protocol, port) else {
        return "an unknown process".to_owned();
    };
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let process = format!("process {} (pid {pid})", name.trim());
    match name.trim() {
        ENGINE_PROXY => {
            format!("{process} for a container; find it with `docker ps --filter publish={port}`")
        }
        // The Engine itself holds the ports of Swarm's routing mesh, and those of containers without its proxy.
        "dockerd" => {
            format!(
                "{process} for a Swarm service or a container; find it with `docker service ls` or `docker ps`"
            )
        }
        _ => process,
    }
}

/// Returns the id of the process that holds a port.
pub fn owner_pid(protocol: Protocol, port: u16) -> Option<u32> {
    inodes(protocol, port)
        .iter()
        .find_map(|inode| find_process(inode))
}

/// Returns the inodes of the sockets bound to the port, from `/proc/net`.
fn inodes(protocol: Protocol, port: u16) -> Vec<String> {
    let files = match protocol {
        Protocol::Udp => ["/proc/net/udp", "/proc/net/udp6"],
        _ => ["/proc/net/tcp", "/proc/net/tcp6"],
    };
    let texts = files.into_iter().filter_map(|file| fs::read_to_string(file).ok());
    texts
        .flat_map(|text| listening_inodes(&text, protocol, port))
        .collect()
}

fn listening_inodes(text: &str, protocol: Protocol, port: u16) -> Vec<String> {
    let suffix = format!(":{port:04X}");
    // 0A is LISTEN; a bound UDP socket is 07.
    let state = if protocol == Protocol::Udp { "07" } else { "0A" };
    let rows = text.lines().skip(1).filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // Column 1 is the local address, column 3 the state and column 9 the inode.
        let matches = columns.get(1)?.ends_with(&suffix) && *columns.get(3)? == state;
        let inode = columns.get(9)?;
        matches.then(|| (*inode).to_owned())
    });
    rows.collect()
}

/// Returns the pid of a process that has the socket with this inode open.
fn find_process(inode: &str) -> Option<u32> {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        let holds = files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket));
        holds.then_some(pid)
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::Protocol;

    use super::port_owner;

    #[test]
    fn finds_the_pid_of_a_listener() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let owner = port_owner(Protocol::Tcp, port);
        assert!(owner.contains(&format!("pid {}", std::process::id())), "{owner}");
    }
}
