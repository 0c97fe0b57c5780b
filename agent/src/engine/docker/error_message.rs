//! Rewrites the Engine's error messages for operators, mainly by removing the prefixes of containerd and
//! runc. Unrecognised messages pass through unchanged.

/// Prefixes that the runtime layers add when they wrap an error.
const RUNTIME_PREFIXES: [&str; 10] = [
    "failed to create task for container: ",
    "failed to create shim task: ",
    "failed to create shim: ",
    "OCI runtime create failed: ",
    "OCI runtime exec failed: ",
    "runc create failed: ",
    "exec failed: ",
    "container_linux.go:380: starting container process caused: ",
    "unable to start container process: ",
    "error during container init: ",
];
/// The suffix of every `runc` error.
const UNKNOWN_SUFFIX: &str = ": unknown";

/// How iptables reports a missing chain, depending on its version.
const MISSING_CHAIN: [&str; 2] = ["does not exist", "No chain/target/match"];

/// Removes the options from the error of a failed mount, because they can hold a password and viewers can read a
/// task's errors. The Engine's format is `mount SOURCE:TARGET, data: OPTIONS: CAUSE`.
pub(super) fn without_mount_data(message: &str) -> String {
    let Some((mount, rest)) = message.split_once(", data: ") else {
        return message.to_owned();
    };
    match rest.rsplit_once(": ") {
        Some((_options, cause)) => format!("{mount}: {cause}"),
        None => mount.to_owned(),
    }
}

/// Strips the runtime prefixes from an error message, or adds the remedy if the Engine's iptables rules were
/// flushed.
pub(super) fn simplify(original: &str) -> String {
    let original = without_mount_data(original);
    let is_missing_chain = MISSING_CHAIN.iter().any(|error| original.contains(error));
    if is_missing_chain && original.contains("iptables") && original.contains("DOCKER") {
        return format!(
            "the Docker Engine's firewall rules were flushed; run `systemctl restart docker` on this node ({})",
            original.split_whitespace().collect::<Vec<_>>().join(" ")
        );
    }
    let mut stripped = original.trim();
    while let Some(rest) = RUNTIME_PREFIXES
        .iter()
        .find_map(|part| stripped.strip_prefix(part))
    {
        stripped = rest;
    }
    // Without a runtime prefix, the message is not from runc.
    if stripped.len() == original.trim().len() {
        return stripped.to_owned();
    }
    let stripped = stripped.replacen(&format!("{UNKNOWN_SUFFIX}: "), ": ", 1);
    let stripped = stripped.strip_suffix(UNKNOWN_SUFFIX).unwrap_or(&stripped);
    match stripped.strip_prefix("exec: ") {
        Some(command) => format!("cannot run the command {command}"),
        None => format!("container cannot be started: {stripped}"),
    }
}

#[cfg(test)]
mod tests {
    use super::simplify;

    #[test]
    fn strips_runtime_prefixes() {
        assert_eq!(
            simplify(
                "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create \
                 failed: unable to start container process: exec: \"/nope\": stat /nope: no such file or directory: unknown"
            ),
            "cannot run the command \"/nope\": stat /nope: no such file or directory"
        );
        assert_eq!(
            simplify(
                "failed to create shim task: OCI runtime create failed: runc create failed: wrong rlimit value: X: unknown"
            ),
            "container cannot be started: wrong rlimit value: X"
        );
    }

    #[test]
    fn missing_iptables_chain_error_suggests_an_engine_restart() {
        for cause in [
            "Chain 'DOCKER' does not exist",
            "No chain/target/match by that name.",
        ] {
            let message = simplify(&format!(
                "iptables failed: iptables -t nat -I DOCKER -j RETURN: {cause}\n"
            ));
            assert!(
                message.contains("`systemctl restart docker`") && message.contains(cause),
                "{message}"
            );
        }
    }

    #[test]
    fn failed_mount_keeps_its_cause_but_not_its_options() {
        assert_eq!(
            simplify(
                "failed to mount local volume: mount //nas/a:/v, flags: 0x1, data: user=a,pass=b: c: no such device"
            ),
            "failed to mount local volume: mount //nas/a:/v, flags: 0x1: no such device"
        );
    }

    #[test]
    fn other_messages_are_unchanged() {
        assert_eq!(simplify("manifest unknown"), "manifest unknown");
        assert_eq!(simplify("a volume: unknown"), "a volume: unknown");
    }
}
