//! The rule by which a manager and its agents interpret the options of a log request.

use crate::wire;

impl wire::LogOptions {
    /// Returns whether a request for a service reads the saved logs of its removed tasks. One for only the newest lines
    /// does not, because each removed task would add old ones.
    pub const fn includes_saved_logs(&self) -> bool {
        self.since_ns > 0 || self.until_ns > 0 || (self.tail.is_none() && !self.follow)
    }
}
