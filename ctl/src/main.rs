//! Entry point of `shoal`. Runs the command and maps its result to an exit code.

use std::process::ExitCode;

use shoal_client::exit::{self, Exit};
use shoal_client::notice;
use shoal_ctl::cli::Cli;
use shoal_terminal::render::{fit, output};
use shoal_text::escape;

fn main() -> ExitCode {
    let cli = Cli::from_arguments();
    notice::set_handler(|notice| anstream::eprintln!("{notice}"));
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            anstream::eprintln!("error: cannot start: {error}");
            return Exit::Failure.into();
        }
    };
    // Poll the command first, so that its own, more specific Ctrl-C message takes precedence. A command that
    // must clean up after Ctrl-C is never cancelled here.
    let cancel_on_ctrl_c = !cli.handles_interrupts();
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            result = cli.run() => result,
            _ = tokio::signal::ctrl_c(), if cancel_on_ctrl_c => Err(exit::interrupted()),
        }
    });
    // Do not wait for abandoned background work, such as a pending DNS lookup.
    runtime.shutdown_background();
    match result {
        Ok(exit) => match output::stdout_error() {
            Some(reason) => {
                anstream::eprintln!("error: cannot write to standard output: {reason}");
                Exit::Failure.into()
            }
            None => exit.into(),
        },
        Err(error) => {
            anstream::eprintln!(
                "{}",
                fit::message(&format!("error: {}", escape::paragraph(&format!("{error:#}"))))
            );
            exit::from_error(&error).into()
        }
    }
}
