//! Compares the managers' wall clocks, which their responses to `Greet` carry.
//!
//! A manager whose clock differs from a majority's does not lead. It would sign certificates that no other host accepts,
//! reject valid ones, and could move cluster time ahead for good. That majority can elect a leader without it.

use shoal_proto::limits::CLOCK_TOLERANCE_MS;

use super::handle::RaftHandle;

impl RaftHandle {
    /// Returns how far a manager's clock is ahead of those of most voters, if that is beyond the tolerance.
    pub(crate) fn clock_error_ms(&self, raft_id: u64) -> Option<i64> {
        let offset_ms = |id| match id {
            _ if id == self.inner.me => Some(0),
            _ => self
                .inner
                .links
                .clock_offset_ms(id)
                .filter(|_| self.is_reachable(id)),
        };
        let own_ms = offset_ms(raft_id)?;
        let voters = self.members().voters.into_iter();
        // A voter whose clock is unknown counts as agreeing.
        let leads = voters
            .map(|voter| offset_ms(voter.raft_id).map_or(0, |other_ms| own_ms.saturating_sub(other_ms)));
        lead_over_majority(leads.collect())
    }
}

/// Returns the difference that a majority of `leads_ms` reach in the same direction, if it exceeds the tolerance.
fn lead_over_majority(mut leads_ms: Vec<i64>) -> Option<i64> {
    leads_ms.sort_unstable();
    let (lower, upper) = (
        leads_ms[leads_ms.len().checked_sub(1)? / 2],
        leads_ms[leads_ms.len() / 2],
    );
    Some(0_i64.clamp(lower, upper)).filter(|lead_ms| lead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS)
}

#[cfg(test)]
mod tests {
    use super::lead_over_majority;

    #[test]
    fn only_a_majority_makes_a_clock_wrong() {
        let lead_s = |leads_s: &[i64]| {
            lead_over_majority(leads_s.iter().map(|lead| lead * 1_000).collect()).map(|ms| ms / 1_000)
        };
        assert_eq!(lead_s(&[0, 601, 600]), Some(600));
        assert_eq!(lead_s(&[0, -600, -601, -602]), Some(-600));
        for undecided in [
            &[][..],
            &[0],
            &[0, 600],
            &[0, 0, 600],
            &[0, -600, 600],
            &[0, 20, 20],
            &[0, 0, 600, 600],
        ] {
            assert_eq!(lead_s(undecided), None, "{undecided:?}");
        }
    }
}
