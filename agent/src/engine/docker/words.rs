//! Rewrites the Engine's error messages for operators, mainly by removing the prefixes of containerd and
//! runc. Unrecognised messages pass through unchanged.

/// Prefixes that the runtime layers add when they wrap an error.
const PASSED_ON_BY: [&str; 10] = [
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
const CLASS_UNKNOWN: &str = ": unknown";

/// How iptables reports a missing chain, depending on its version.
const MISSING_CHAIN: [&str; 2] = ["does not exist", "No chain/target/match"];

/// Strips the runtime prefixes from an error message, or adds the remedy if the Engine's iptables rules were
/// flushed.
pub(super) fn plain(words: &str) -> String {
    let is_missing_chain = MISSING_CHAIN.iter().any(|error| words.contains(error));
    if is_missing_chain && words.contains("iptables") && words.contains("DOCKER") {
        return format!(
            "the Docker Engine's firewall rules were flushed; run `systemctl restart docker` on this node ({})",
            words.split_whitespace().collect::<Vec<_>>().join(" ")
        );
    }
    let mut said = words.trim();
    while let Some(rest) = PASSED_ON_BY.iter().find_map(|part| said.strip_prefix(part)) {
        said = rest;
    }
    if said.len() == words.trim().len() {
        return said.to_owned();
    }
    let said = said.replacen(&format!("{CLASS_UNKNOWN}: "), ": ", 1);
    let said = said.strip_suffix(CLASS_UNKNOWN).unwrap_or(&said);
    match said.strip_prefix("exec: ") {
        Some(command) => format!("cannot run the command {command}"),
        None => format!("container cannot be started: {said}"),
    }
}

#[cfg(test)]
mod tests {
    use super::plain;

    #[test]
    fn a_command_that_cannot_run_is_named_without_the_way_there() {
        assert_eq!(
            plain(
                "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create \
                 failed: unable to start container process: exec: \"/nope\": stat /nope: no such file or directory: unknown"
            ),
            "cannot run the command \"/nope\": stat /nope: no such file or directory"
        );
        assert_eq!(
            plain(
                "failed to create shim task: OCI runtime create failed: runc create failed: wrong rlimit value: X: unknown"
            ),
            "container cannot be started: wrong rlimit value: X"
        );
    }

    #[test]
    fn a_flushed_ruleset_gets_the_command_that_restores_it() {
        for cause in [
            "Chain 'DOCKER' does not exist",
            "No chain/target/match by that name.",
        ] {
            let message = plain(&format!(
                "iptables failed: iptables -t nat -I DOCKER -j RETURN: {cause}\n"
            ));
            assert!(
                message.contains("`systemctl restart docker`") && message.contains(cause),
                "{message}"
            );
        }
    }

    #[test]
    fn other_words_stay() {
        assert_eq!(plain("manifest unknown"), "manifest unknown");
        assert_eq!(plain("a volume: unknown"), "a volume: unknown");
    }
}
