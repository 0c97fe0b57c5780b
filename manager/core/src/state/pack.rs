//! Packs groups (transactions) into log entries that stay within the limits.

use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::change::{Group, Proposal};
use super::encode::{EncodeError, encode};
use super::limit::{ENTRY_BYTES_MAX, PROPOSAL_GROUPS_MAX, TRANSACTION_OBJECTS_MAX, check_limit};

/// The space for groups in a log entry. The remainder is reserved for the proposal's other fields.
const GROUPS_BYTES_MAX: usize = ENTRY_BYTES_MAX - 64 * 1024;

impl Proposal {
    /// Splits `groups` into as many proposals as the limits require, preserving their order.
    ///
    /// # Errors
    /// Fails if a single group exceeds a limit.
    pub fn pack(now: Timestamp, cause: &Cause, groups: Vec<Group>) -> Result<Vec<Self>, EncodeError> {
        let mut proposals = Vec::new();
        let (mut batch, mut objects, mut bytes) = (Vec::new(), 0, 0);
        for group in groups {
            let size = encode(super::LEVEL, &group)?.len();
            check_limit("group size in bytes", size, GROUPS_BYTES_MAX)?;
            let full = objects + group.changes.len() > TRANSACTION_OBJECTS_MAX
                || bytes + size > GROUPS_BYTES_MAX
                || batch.len() == PROPOSAL_GROUPS_MAX;
            if full && !batch.is_empty() {
                proposals.push(Self::new(now, cause.clone(), std::mem::take(&mut batch)));
                (objects, bytes) = (0, 0);
            }
            objects += group.changes.len();
            bytes += size;
            batch.push(group);
        }
        if !batch.is_empty() {
            proposals.push(Self::new(now, cause.clone(), batch));
        }
        for proposal in &proposals {
            proposal.check_limits()?;
        }
        Ok(proposals)
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;
    use shoal_proto::object::registry::Registry;
    use shoal_proto::time::Timestamp;

    use crate::state::{Group, Proposal};

    fn group(host: String) -> Group {
        let (username, password) = (String::new(), String::new());
        let mut group = Group::new();
        group.put(Registry {
            meta: Default::default(),
            host,
            username,
            password,
        });
        group
    }

    fn pack(groups: Vec<Group>) -> Vec<Proposal> {
        Proposal::pack(Timestamp::ZERO, &Cause::default(), groups).unwrap()
    }

    #[test]
    fn preserves_group_order_across_entries() {
        let groups: Vec<_> = (0..2_500).map(|number| group(format!("{number:05}"))).collect();
        let proposals = pack(groups.clone());
        assert_eq!(proposals.len(), 3);
        assert!(proposals.iter().all(|proposal| proposal.to_bytes().is_ok()));
        let unpacked: Vec<_> = proposals
            .into_iter()
            .flat_map(|proposal| proposal.groups)
            .collect();
        assert_eq!(unpacked, groups);
        assert!(pack(Vec::new()).is_empty());
    }

    #[test]
    fn splits_by_size_and_rejects_an_oversized_group() {
        let large = || group("x".repeat(300_000));
        assert_eq!(pack(vec![large(), large(), large()]).len(), 3);
        let huge = vec![group("x".repeat(1 << 20))];
        let error = Proposal::pack(Timestamp::ZERO, &Cause::default(), huge).unwrap_err();
        assert!(error.to_string().starts_with("group size in bytes"), "{error}");
    }
}
