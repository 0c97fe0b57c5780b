//! Finds the process that holds a port, for use in error messages. Best effort: only processes visible in
//! `/proc` are found.

use std::fs;

use shoal_proto::object::service::Protocol;

/// Name of the process that holds ports published by the Engine.
const ENGINE_PROXY: &str = "docker-proxy";

/// Describes the process that holds a port, such as `process nginx (pid 123)`, or returns a placeholder if it
/// is unknown.
#[must_use]
pub fn port_owner(protocol: Protocol, port: u16) -> String {
    let inodes = inodes(protocol, port);
    let found = inodes.iter().find_map(|inode| find_process(inode, port));
    found.unwrap_or_else(|| "an unknown process".to_owned())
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
        let matches = columns.get(1)?.ends_with(&suffix) && *columns.get(3)? == state;
        matches.then(|| columns.get(9).map(|inode| (*inode).to_owned()))?
    });
    rows.collect()
}

fn find_process(inode: &str, port: u16) -> Option<String> {
    let wanted = format!("socket:[{inode}]");
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let pid = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|name| name.bytes().all(|b| b.is_ascii_digit()));
        let Some(pid) = pid else { continue };
        let Ok(files) = fs::read_dir(entry.path().join("fd")) else {
            continue;
        };
        let holds = files
            .flatten()
            .any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == wanted.as_str()));
        if holds {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            return Some(describe_process(name.trim(), &pid, port));
        }
    }
    None
}

fn describe_process(name: &str, pid: &str, port: u16) -> String {
    let process = format!("process {name} (pid {pid})");
    if name == ENGINE_PROXY {
        return format!("{process} for a container; find it with `docker ps --filter publish={port}`");
    }
    process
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
