//! Output of the daemons' commands. Unlike `println!`, it does not panic when the reader has gone, as in
//! `shoal-manager init | head -1`.

use std::fmt::Display;
use std::io::{self, Write};

/// Prints a line to standard output.
///
/// Fails on any write error other than a closed pipe.
pub fn print_line(text: impl Display) -> io::Result<()> {
    write_line(io::stdout(), text)
}

/// Prints a line to standard error.
pub fn print_error_line(text: impl Display) {
    // There is nowhere to report a failure.
    write_line(io::stderr(), text).ok();
}

fn write_line(mut out: impl Write, text: impl Display) -> io::Result<()> {
    match writeln!(out, "{text}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(io::Error::new(
            error.kind(),
            format!("cannot write the output: {error}"),
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::write_line;

    #[test]
    fn closed_pipe_is_no_error_but_a_full_device_is() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        write_line(writer, "text").unwrap();
        write_line(&mut [0_u8; 1][..], "text").unwrap_err();
    }
}
