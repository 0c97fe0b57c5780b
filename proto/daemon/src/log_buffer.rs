//! Writes several log lines to standard error with one system call.

use std::cell::RefCell;
use std::io::{self, Write};

thread_local! {
    /// The lines that this thread has logged within [`log_together`].
    static BUFFER: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

/// Runs `log`, and writes the lines that it has logged when it returns or panics.
pub fn log_together(log: impl FnOnce()) {
    let _flush = FlushOnDrop::start(io::stderr());
    log();
}

/// Buffers this thread's lines for as long as it exists.
struct FlushOnDrop<W: Write>(W);

impl<W: Write> FlushOnDrop<W> {
    fn start(output: W) -> Self {
        BUFFER.set(Some(BUFFER.take().unwrap_or_default()));
        Self(output)
    }
}

impl<W: Write> Drop for FlushOnDrop<W> {
    fn drop(&mut self) {
        // There is nowhere left to report a failure.
        drop(self.0.write_all(&BUFFER.take().unwrap_or_default()));
    }
}

/// A log destination that writes to the buffer within [`log_together`], and to `W` otherwise.
pub(crate) struct BufferOr<W>(pub(crate) W);

impl<W: Write> Write for BufferOr<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // An exiting thread may log after its buffer was destroyed.
        match BUFFER.try_with(|buffer| buffer.borrow_mut().as_mut().map(|buffer| buffer.write(line))) {
            Ok(Some(result)) => result,
            _ => self.0.write_all(line).map(|()| line.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_lines_only_until_the_flush() {
        let (mut direct, mut flushed) = (BufferOr(Vec::new()), Vec::new());
        let flush = FlushOnDrop::start(&mut flushed);
        writeln!(direct, "one").unwrap();
        writeln!(direct, "two").unwrap();
        drop(flush);
        writeln!(direct, "three").unwrap();
        assert_eq!(flushed, b"one\ntwo\n");
        assert_eq!(direct.0, b"three\n");
    }
}
