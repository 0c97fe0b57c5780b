//! Writes log lines to standard output and standard error. Lines that arrive together share one write.

use std::io::{self, IsTerminal as _};

use anstream::AutoStream;
use anstream::stream::{AsLockedWrite, RawStream};
use anyhow::Context as _;
use futures::{FutureExt as _, Stream, StreamExt as _};
use shoal_client::api::LogLine;
use shoal_terminal::render::output::{PipeState, write_raw};
use shoal_text::escape;

/// The amount of text that is written without waiting for more.
const BUFFER_BYTES: usize = 64 << 10;

/// The formatted lines that are not written yet.
pub(super) struct LineOutput {
    /// Each write's `stderr` flag and bytes, in the order of the lines.
    writes: Vec<(bool, Vec<u8>)>,
    bytes: usize,
    /// Whether standard output and standard error are terminals. There, each line ends its own colours.
    is_terminal: [bool; 2],
}

impl LineOutput {
    pub(super) fn new() -> Self {
        Self {
            writes: Vec::new(),
            bytes: 0,
            is_terminal: [io::stdout().is_terminal(), io::stderr().is_terminal()],
        }
    }

    pub(super) fn push(&mut self, stderr: bool, line: Vec<u8>) {
        self.bytes += line.len();
        match self.writes.last_mut() {
            Some((last, bytes)) if *last == stderr && !self.is_terminal[usize::from(stderr)] => {
                bytes.extend_from_slice(&line);
            }
            _ => self.writes.push((stderr, line)),
        }
    }

    /// Returns the next item of `lines`, or `None` once the output is closed. Writes the earlier lines first, unless that
    /// item is a line that has already arrived.
    pub(super) async fn next(
        &mut self,
        lines: &mut (impl Stream<Item = anyhow::Result<LogLine>> + Unpin),
    ) -> anyhow::Result<Option<anyhow::Result<LogLine>>> {
        let arrived = lines.next().now_or_never();
        let can_wait = matches!(arrived, Some(Some(Ok(_)))) && self.bytes < BUFFER_BYTES;
        if !can_wait && self.flush()? == PipeState::Closed {
            return Ok(None);
        }
        Ok(match arrived {
            Some(item) => item,
            None => lines.next().await,
        })
    }

    pub(super) fn flush(&mut self) -> anyhow::Result<PipeState> {
        self.bytes = 0;
        for (stderr, bytes) in self.writes.drain(..) {
            let state = match stderr {
                true => write_lines(io::stderr(), &bytes),
                false => write_lines(io::stdout(), &bytes),
            };
            let state = state.context("cannot write the logs")?;
            if state == PipeState::Closed {
                return Ok(state);
            }
        }
        Ok(PipeState::Open)
    }
}

/// Writes formatted lines. A terminal receives only their text and colours, and a pipe or a file their bytes.
fn write_lines(stream: impl RawStream + AsLockedWrite, lines: &[u8]) -> io::Result<PipeState> {
    if !stream.is_terminal() {
        return write_raw(stream, lines);
    }
    let text = escape::coloured(&String::from_utf8_lossy(lines));
    write_raw(AutoStream::auto(stream), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream};

    use super::{LineOutput, LogLine};

    #[test]
    fn joins_only_the_neighbouring_lines_of_a_pipe() {
        let mut output = LineOutput::new();
        output.is_terminal = [false, true];
        for (stderr, line) in [(false, "a"), (false, "b"), (true, "c"), (true, "d"), (false, "e")] {
            output.push(stderr, line.into());
        }
        let expected = [(false, "ab"), (true, "c"), (true, "d"), (false, "e")];
        assert_eq!(
            output.writes,
            expected.map(|(stderr, text)| (stderr, text.as_bytes().to_vec()))
        );
    }

    #[test]
    fn writes_before_a_notice_and_before_it_waits() {
        let line = LogLine {
            task: String::new(),
            label: None,
            stderr: false,
            time_ns: 0,
            line: Vec::new(),
            is_partial: false,
        };
        let mut lines = stream::iter([Ok(line), Err(anyhow::anyhow!("a gap"))]).chain(stream::pending());
        let mut output = LineOutput::new();
        for is_written in [false, true, true] {
            output.push(false, Vec::new());
            drop(output.next(&mut lines).now_or_never());
            assert_eq!(output.writes.is_empty(), is_written);
        }
    }
}
