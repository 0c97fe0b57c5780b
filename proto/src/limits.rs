//! Size limits for values and messages. Input above a limit is rejected with an error that names the limit;
//! it is never truncated.

/// Maximum length of a service name, in bytes. The name is used as a DNS label.
pub const SERVICE_NAME_MAX: usize = 63;
/// Maximum length of a secret, config, network or stack name, in bytes.
pub const NAME_MAX: usize = 128;
/// Maximum length of a hostname, in bytes.
pub const HOSTNAME_MAX: usize = 253;
/// Maximum number of entries in a map, such as labels, options or sysctls.
pub const MAP_ENTRIES_MAX: usize = 512;
/// Maximum length of a map key, in bytes.
pub const KEY_BYTES_MAX: usize = 1_024;
/// Maximum length of a map value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of entries in a list, such as environment variables, mounts, ports, secrets or the tasks in
/// a report.
pub const LIST_ENTRIES_MAX: usize = 10_000;
/// Maximum number of entries of each kind (nodes, networks, services, tasks) in a network view message.
pub const VIEW_ENTRIES_MAX: usize = 1_000_000;
/// Maximum length of a single string, such as an environment variable or an argument, in bytes.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of an agent's human-readable status message, in bytes. Agents truncate messages before
/// sending them.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024;
/// Maximum number of listening ports that a task's status records.
pub const LISTENING_PORTS_MAX: usize = 64;
/// Maximum number of replicas of a service.
pub const REPLICAS_MAX: u64 = 100_000;
/// Maximum delay or window in a spec, in milliseconds: ten years.
pub const DURATION_MS_MAX: u64 = 10 * 365 * 24 * 3_600 * 1_000;
/// Allowed lifetime of a single-use join token, in milliseconds.
pub const ONE_USE_TOKEN_MS: std::ops::RangeInclusive<u64> = 1_000..=30 * 24 * 3_600 * 1_000;
/// Allowed length of a task's lease, in milliseconds. The shortest outlasts an election or a restart of the agent.
pub const LEASE_MS: std::ops::RangeInclusive<u64> = 15_000..=24 * 3_600 * 1_000;
/// The time that a task has to stop after its lease has run out, before it is killed. Leaders and agents of all
/// releases must agree on it.
pub const LEASE_KILL_DELAY_MS: u64 = 5_000;
/// Maximum number of objects written by one transaction.
pub const TRANSACTION_OBJECTS_MAX: usize = 1_000;
/// Length of the gRPC frame header: a compression flag and the message length.
pub const FRAME_HEADER_BYTES: usize = 5;
/// Maximum size of a gRPC message, in bytes.
pub const CALL_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a message in an agent session, such as a full assignment set or a full status report, in
/// bytes. This fits a network view of about 200,000 tasks.
pub const SESSION_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum size of one chunk of a stream between an operator and a node, in bytes.
pub const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a Raft log entry, in bytes.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;

/// How long a node keeps the log of a removed task, in milliseconds: seven days.
pub const SAVED_LOG_AGE_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The largest difference between two hosts' clocks that counts as none. It exceeds the delay of any heartbeat.
pub const CLOCK_TOLERANCE_MS: u64 = 30_000;
