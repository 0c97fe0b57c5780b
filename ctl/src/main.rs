//! Starts the command line and turns what came of it into an exit code.

use std::process::ExitCode;

use clap::Parser as _;
use shoal_ctl::cli::Cli;
use shoal_ctl::exit::{self, Exit};
use shoal_ctl::render::{escape, output};

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            anstream::eprintln!("error: cannot start: {error}");
            return Exit::Refused.into();
        }
    };
    // A command that waits looks for an interruption itself, and says more of it: it goes first.
    let alone = !cli.minds_interruption();
    let ended = runtime.block_on(async {
        tokio::select! {
            biased;
            ended = cli.run() => ended,
            _ = tokio::signal::ctrl_c(), if alone => Err(exit::interrupted()),
        }
    });
    // What the runtime still does for nobody, such as looking up a name that is not found, is not waited for.
    runtime.shutdown_background();
    match ended {
        Ok(exit) => match output::lost() {
            Some(why) => {
                anstream::eprintln!("error: standard output cannot be written: {why}");
                Exit::Refused.into()
            }
            None => exit.into(),
        },
        Err(error) => {
            anstream::eprintln!("error: {}", escape::paragraph(&format!("{error:#}")));
            exit::of(&error).into()
        }
    }
}
