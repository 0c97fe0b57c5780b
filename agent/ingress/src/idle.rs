//! Decides when a client's connection closes (pure). A periodic check replaces a timer for each request.
//!
//! Closing an idle HTTP/1 connection fails a request that is already on its way. A drain therefore lets the next
//! response end the connection, with `Connection: close`, and only closes those that stay silent. HTTP/2 has GOAWAY.

use std::time::Duration;

use crate::limits::{FIRST_REQUEST_TIMEOUT, KEEP_ALIVE_TIMEOUT, STALL_TIMEOUT};

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a connection at a check.
#[derive(Clone, Copy, Default)]
pub(crate) struct Observation {
    pub(crate) has_progressed: bool,
    pub(crate) is_busy: bool,
    pub(crate) is_draining: bool,
    pub(crate) is_http2: bool,
    /// The timeout of the routes in use.
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    /// Finish the open requests and the buffered output, then close.
    Close,
    Abort,
}

#[derive(Default)]
pub(crate) struct IdleWatch {
    quiet: Duration,
    has_served: bool,
    was_draining: bool,
}

impl IdleWatch {
    pub(crate) fn check(&mut self, now: Observation) -> Verdict {
        self.has_served |= now.has_progressed;
        self.quiet = if now.has_progressed {
            Duration::ZERO
        } else {
            self.quiet + CHECK_INTERVAL
        };
        let was_draining = std::mem::replace(&mut self.was_draining, now.is_draining);
        let is_drained = if now.is_http2 {
            now.is_draining
        } else {
            was_draining && !now.is_busy && !now.has_progressed
        };
        let (limit, grace) = match (now.is_busy, self.has_served) {
            // The grace lets the task's connection time out first, so that the client gets a 504.
            (true, _) => (now.timeout.max(STALL_TIMEOUT), 2 * CHECK_INTERVAL),
            // A slow client may still be reading the buffered end of a response.
            (false, true) => (KEEP_ALIVE_TIMEOUT, KEEP_ALIVE_TIMEOUT),
            (false, false) => (FIRST_REQUEST_TIMEOUT, CHECK_INTERVAL),
        };
        if self.quiet >= limit + grace {
            Verdict::Abort
        } else if self.quiet >= limit || is_drained {
            Verdict::Close
        } else {
            Verdict::Keep
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds until the close and until the abort.
    fn limits(has_served: bool, now: Observation) -> [Option<u64>; 2] {
        [Verdict::Close, Verdict::Abort].map(|verdict| {
            let mut watch = IdleWatch {
                has_served,
                ..IdleWatch::default()
            };
            (1..1_000)
                .find(|_| watch.check(now) == verdict)
                .map(|checks| checks * CHECK_INTERVAL.as_secs())
        })
    }

    #[test]
    fn only_a_connection_without_progress_times_out() {
        let mut now = Observation::default();
        assert_eq!(limits(false, now), [Some(10), Some(15)]);
        assert_eq!(limits(true, now), [Some(75), Some(150)]);
        now.is_busy = true;
        assert_eq!(limits(true, now), [Some(300), Some(310)]);
        now.timeout = Duration::from_secs(900);
        assert_eq!(limits(true, now), [Some(900), Some(910)]);
        now.has_progressed = true;
        assert_eq!(limits(true, now), [None, None]);
    }

    #[test]
    fn a_drain_leaves_an_active_http1_connection_to_its_next_response() {
        let mut now = Observation {
            is_draining: true,
            ..Observation::default()
        };
        assert_eq!(limits(true, now)[0], Some(10));
        now.has_progressed = true;
        assert_eq!(limits(true, now), [None, None]);
        now.is_http2 = true;
        assert_eq!(limits(true, now), [Some(5), None]);
    }
}
