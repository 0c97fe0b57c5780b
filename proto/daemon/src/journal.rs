//! Log priorities for the systemd journal.
//!
//! journald stores every line of a service's standard error as `info`, unless the line starts with a syslog
//! priority such as `<4>`. It strips that prefix. See `sd-daemon(3)` and `$JOURNAL_STREAM` in
//! `systemd.exec(5)`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::os::fd::AsFd;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Returns whether standard error is connected to the journal.
pub(crate) fn is_stderr() -> bool {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| is_stream(&stream, io::stderr()))
}

/// Returns whether `file` is the stream that `JOURNAL_STREAM` names. Child processes inherit the variable
/// even when their output is redirected, so its presence is not enough.
fn is_stream(device_and_inode: &str, file: impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| device_and_inode == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Logs panics as errors. The default hook writes lines without a priority.
pub(crate) fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let report = match backtrace.status() {
            BacktraceStatus::Captured => format!("{panic}\n{backtrace}"),
            _ => format!("{panic}\n"),
        };
        // There is nowhere left to report a failure.
        drop(PriorityWriter::new(io::stderr(), Level::ERROR).write_all(report.as_bytes()));
    }));
}

/// Wraps a log destination so that each line starts with the priority of its event.
pub(crate) struct WithPriority<M>(pub(crate) M);

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for WithPriority<M> {
    type Writer = PriorityWriter<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        PriorityWriter::new(self.0.make_writer(), Level::INFO)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        PriorityWriter::new(self.0.make_writer_for(event), *event.level())
    }
}

/// Prefixes each line with a syslog priority. Expects one whole event per write, which is how the formatter
/// writes.
pub(crate) struct PriorityWriter<W> {
    output: W,
    prefix: &'static [u8],
}

impl<W> PriorityWriter<W> {
    fn new(output: W, level: Level) -> Self {
        let prefix = match level {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        Self { output, prefix }
    }
}

impl<W: Write> Write for PriorityWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let lines = event.split_inclusive(|byte| *byte == b'\n');
        let parts: Vec<&[u8]> = lines.flat_map(|line| [self.prefix, line]).collect();
        self.output.write_all(&parts.concat())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn every_line_has_the_priority_of_its_event() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::DEBUG)
            .with_writer(WithPriority(log.reopen().unwrap()))
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::error!("first line\nsecond line");
            tracing::warn!("warning");
            tracing::info!("information");
            tracing::debug!("detail");
        });
        let text = std::fs::read_to_string(log.path()).unwrap();
        let prefixes: Vec<&str> = text.lines().map(|line| &line[..3]).collect();
        assert_eq!(prefixes, ["<3>", "<3>", "<4>", "<6>", "<7>"]);
    }

    #[test]
    fn does_not_mistake_a_redirected_stream_for_the_journal() {
        let (journal, redirected) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let metadata = journal.metadata().unwrap();
        let variable = format!("{}:{}", metadata.dev(), metadata.ino());
        assert!(is_stream(&variable, &journal));
        assert!(!is_stream(&variable, &redirected));
    }
}
