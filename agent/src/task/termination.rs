//! Builds a task's terminal status: its exit code, its message and whether the task was at fault.
//!
//! `Fault::Own` means that the task ended by itself, even with exit code 0. `Fault::None` means that the
//! cause was external, such as a reboot. `seen` is the Engine's inspection of the exited container.
//!
//! | External cause | Detection |
//! | --- | --- |
//! | Host reboot | The kernel's boot id has changed. |
//! | Engine restart | The id of the Engine's default `bridge` network has changed. |
//! | Engine shutdown | The Engine refuses a new connection that the agent opens after inspecting the exited container. |
//! | `docker rm -f` | The container disappears within 300 ms of exit code 137. A forced removal kills it first. |
//!
//! The Engine recreates its default network at each start that keeps no container running. An Engine with `bridge:
//! none` has no such network, so exits caused by its restarts count against the tasks.

use shoal_proto::limits::MESSAGE_BYTES_MAX;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{Fault, TaskState};

use crate::engine::ObservedContainer;

/// A process that is killed by a signal exits with this value plus the signal number.
const SIGNAL_BASE: i64 = 128;
const MIB: u64 = 1 << 20;

/// The details of a task's terminal status.
pub(super) struct Termination {
    pub(super) exit_code: Option<i64>,
    pub(super) fault: Fault,
    pub(super) message: String,
    pub(super) reason: Option<Reason>,
}

impl Termination {
    /// Creates a termination with an external cause, for which the task is not at fault.
    pub(super) fn external(exit_code: Option<i64>, reason: Reason) -> Self {
        Self {
            exit_code,
            fault: Fault::None,
            message: reason.to_string(),
            reason: Some(reason),
        }
    }

    /// Creates a termination without an exit code, for which the task is at fault.
    pub(super) fn task_error(message: String) -> Self {
        Self::exit(None, message)
    }

    /// Creates a termination that is attributed to the task itself.
    pub(super) fn exit(exit_code: Option<i64>, message: String) -> Self {
        let reason = Some(Reason::TaskEnded {
            exit_code,
            message: message.clone(),
        });
        Self {
            exit_code,
            fault: Fault::Own,
            message,
            reason,
        }
    }
}

/// Returns the terminal state and details of a container that exited without being stopped by the agent.
pub(super) fn classify_exit(seen: &ObservedContainer, is_oom_killed: bool) -> (TaskState, Termination) {
    let code = seen.exit_code.unwrap_or(-1);
    if code == 0 && seen.error.is_empty() {
        let mut termination = Termination::exit(Some(0), "finished".to_owned());
        termination.reason = Some(Reason::TaskEnded {
            exit_code: Some(0),
            message: String::new(),
        });
        return (TaskState::Complete, termination);
    }
    let message = if seen.error.is_empty() {
        exit_message(seen, code, is_oom_killed)
    } else {
        seen.error.clone()
    };
    (TaskState::Failed, Termination::exit(Some(code), message))
}

fn exit_message(seen: &ObservedContainer, code: i64, is_oom_killed: bool) -> String {
    let signal = u8::try_from(code - SIGNAL_BASE).ok().and_then(signal_name);
    match (is_oom_killed, signal) {
        (true, Some("SIGKILL")) => format!("killed: out of memory ({})", memory_limit_message(seen)),
        (true, _) => format!(
            "task: non-zero exit ({code}) after one of its processes was killed: out of memory ({})",
            memory_limit_message(seen)
        ),
        (false, Some(signal)) => format!("task: non-zero exit ({code}: {signal})"),
        (false, None) => format!("task: non-zero exit ({code})"),
    }
}

fn memory_limit_message(seen: &ObservedContainer) -> String {
    match seen.memory_limit_bytes {
        0 => "node memory exhausted".to_owned(),
        limit if limit % MIB == 0 => format!("its limit is {} MiB", limit / MIB),
        limit => format!("its limit is {limit} bytes"),
    }
}

/// Returns the name of a common fatal signal, by its number on x86-64 and ARM.
fn signal_name(number: u8) -> Option<&'static str> {
    Some(match number {
        1 => "SIGHUP",
        2 => "SIGINT",
        3 => "SIGQUIT",
        4 => "SIGILL",
        6 => "SIGABRT",
        7 => "SIGBUS",
        8 => "SIGFPE",
        9 => "SIGKILL",
        11 => "SIGSEGV",
        13 => "SIGPIPE",
        14 => "SIGALRM",
        15 => "SIGTERM",
        _ => return None,
    })
}

/// Truncates a message to the size limit of a status report. Engine errors and command output can be of any
/// length.
pub(super) fn truncate_message(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}
