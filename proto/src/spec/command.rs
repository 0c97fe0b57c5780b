//! The spec of a command that runs in a task's container, as with `shoal exec`.

use std::fmt;

/// A command and the options for running it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CommandSpec {
    /// The program and its arguments. Never empty.
    pub argv: Vec<String>,
    /// Additional environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// The user to run as. Empty selects the container's user.
    pub user: String,
    /// The working directory. Empty selects the container's.
    pub directory: String,
    /// Whether to run with extended privileges.
    pub privileged: bool,
    /// The streams that are attached to the client.
    pub attach: AttachMode,
    /// The size of the terminal to allocate, if any.
    pub terminal: Option<TerminalSize>,
}

/// How a command is attached to the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AttachMode {
    /// The client receives the output and exit code. The command is terminated when the connection closes.
    #[default]
    Output,
    /// Like `Output`, and the client also provides standard input.
    InputAndOutput,
    /// The command runs in the background.
    Detached,
}

/// Size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}

/// Omits the environment, which may contain secrets.
impl fmt::Debug for CommandSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandSpec")
            .field("argv", &self.argv)
            .field("user", &self.user)
            .field("directory", &self.directory)
            .field("privileged", &self.privileged)
            .field("attach", &self.attach)
            .field("terminal", &self.terminal)
            .finish_non_exhaustive()
    }
}
