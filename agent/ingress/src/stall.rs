//! Timeouts that measure the time since the last progress.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Fails an operation that stays pending. Progress does not touch the runtime's timer, which is only moved when it fires.
pub(crate) struct StallTimer {
    limit: Duration,
    deadline: Option<Instant>,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl StallTimer {
    pub(crate) const fn new(limit: Duration) -> Self {
        Self {
            limit,
            deadline: None,
            sleep: None,
        }
    }

    pub(crate) fn watch<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.deadline = None;
            return poll;
        }
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + self.limit);
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        loop {
            ready!(sleep.as_mut().poll(cx));
            if sleep.deadline() >= deadline {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            sleep.as_mut().reset(deadline);
        }
    }
}

/// A stream that fails when no data moves in either direction.
pub(crate) struct StallGuard<T> {
    stream: T,
    timer: StallTimer,
}

impl<T> StallGuard<T> {
    pub(crate) const fn new(stream: T, limit: Duration) -> Self {
        Self {
            stream,
            timer: StallTimer::new(limit),
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for StallGuard<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.timer.watch(cx, poll)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for StallGuard<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        let poll = self.timer.watch(cx, poll);
        if poll.is_ready() {
            // A read may be pending already, and is not polled again until the timer fires.
            self.timer.deadline = Some(Instant::now() + self.timer.limit);
        }
        poll
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_flush(cx) {
            Poll::Pending => self.timer.watch(cx, Poll::Pending),
            // A flush with nothing to write is no progress.
            done => done,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.timer.watch(cx, poll)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_pause_beyond_the_limit_fails() {
        let (stream, mut peer) = tokio::io::duplex(1);
        tokio::spawn(async move {
            for pause in [9, 9, 9, 11] {
                tokio::time::sleep(Duration::from_secs(pause.into())).await;
                let _ = peer.write_u8(pause).await;
            }
        });
        let mut received = Vec::new();
        let result = StallGuard::new(stream, Duration::from_secs(10))
            .read_to_end(&mut received)
            .await;
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(received, [9, 9, 9]);
    }
}
