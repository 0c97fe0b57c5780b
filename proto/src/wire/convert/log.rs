//! The rules by which a manager and its agents interpret the options of a log request.

use crate::wire;

impl wire::LogOptions {
    /// Returns whether a request for a service reads the saved logs of its removed tasks. One for only the newest lines
    /// does not, because each removed task would add old ones.
    pub const fn includes_saved_logs(&self) -> bool {
        self.since_ns > 0 || self.until_ns > 0 || (self.tail.is_none() && !self.follow)
    }

    /// Returns whether a slot's name, such as `web.2`, selects its earlier and removed tasks besides the newest one.
    pub const fn includes_earlier_tasks(&self) -> bool {
        !self.follow && self.includes_saved_logs()
    }
}
