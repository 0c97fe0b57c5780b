//! Recognises a container start that failed because of its memory limit.
//!
//! With cgroup v2 the runtime's own init process counts against the limit. If the kernel kills it, the Engine
//! reports only the step that found the process dead.

const MIB: u64 = 1 << 20;
/// Highest memory limit that is blamed for a failed start. The runtime needs far less than this.
const SUSPECT_LIMIT_MAX: u64 = 32 * MIB;
/// Errors of containerd and runc for an init process that died before the task's command ran.
const INIT_DIED: [&str; 4] = [
    "cannot start a stopped process",
    "cannot start a container that has stopped",
    "container process is already dead",
    "container init was OOM-killed",
];

/// Returns a message that names the memory limit, if that is the likely cause of the Engine's error.
pub(super) fn explain_start(error: &str, limit_bytes: u64) -> Option<String> {
    let is_low = (1..=SUSPECT_LIMIT_MAX).contains(&limit_bytes);
    (is_low && INIT_DIED.iter().any(|symptom| error.contains(symptom))).then(|| {
        format!(
            "the container was killed while starting, probably because its memory limit of {} MiB is too low; raise \
             the limit (Engine error: {error})",
            limit_bytes / MIB
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{MIB, explain_start};

    #[test]
    fn blames_a_low_memory_limit_only_if_the_init_process_died() {
        let died = "cannot start a stopped process: unknown";
        let message = explain_start(died, 6 * MIB).unwrap();
        assert!(message.contains("memory limit of 6 MiB is too low"), "{message}");
        assert_eq!(explain_start(died, 0), None);
        assert_eq!(explain_start(died, 512 * MIB), None);
        assert_eq!(explain_start("unable to find user app", 6 * MIB), None);
    }
}
