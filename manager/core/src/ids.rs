//! Id generation. All ids come from a seeded random source, so that a run can be reproduced exactly. The
//! caller supplies the seed; this module never reads the system's entropy.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_proto::id::{
    ClusterId, ConfigId, NetworkId, NodeId, OperatorId, RequestId, RevisionId, SecretId, ServiceId,
    SessionId, StackId, TaskId, VersionId, VolumeId,
};
use shoal_proto::time::Timestamp;

/// Range of the counter, which counts the ids generated in one millisecond. It fills the first three of the 16
/// base-36 digits after the timestamp. The docker CLI abbreviates an id to end there, so it must tell them apart.
const COUNTER_RANGE: u64 = 36_u64.pow(3);

/// Range of the random part. It fills the last twelve digits, which users see as the short id.
const RANDOM_RANGE: u64 = 36_u64.pow(12);

/// An id generator. Two sources with the same seed generate the same sequence.
///
/// Ids that one source generates in the same millisecond sort in creation order, so tasks created together
/// are adjacent in every table. Do not rely on this order. It does not hold between sources, beyond 46,656
/// ids in a millisecond, or when the clock goes backwards.
#[derive(Debug)]
pub struct IdSource {
    random: StdRng,
    last: Timestamp,
    /// Number of ids generated at that timestamp.
    counter: u64,
}

impl IdSource {
    /// Creates a source for tests and simulation.
    pub fn from_seed(seed: u64) -> Self {
        Self::from_random(StdRng::seed_from_u64(seed))
    }

    /// Creates a source for a manager, which fills `seed` from the system's entropy.
    pub fn from_entropy(seed: [u8; 32]) -> Self {
        Self::from_random(StdRng::from_seed(seed))
    }

    fn from_random(random: StdRng) -> Self {
        Self {
            random,
            last: Timestamp::ZERO,
            counter: 0,
        }
    }

    /// Returns the part of the next id that follows the timestamp.
    fn next_suffix(&mut self, now: Timestamp) -> u128 {
        if self.last != now {
            (self.last, self.counter) = (now, 0);
        }
        let count = self.counter % COUNTER_RANGE;
        self.counter += 1;
        let random = self.random.random_range(0..RANDOM_RANGE);
        // The 16 digits are the counter (3), a zero (1) and the random part (12).
        u128::from(count) * 36_u128.pow(13) + u128::from(random)
    }
}

/// Defines one `IdSource` method per id type.
macro_rules! id_methods {
    ($($method:ident -> $id:ident,)*) => {
        impl IdSource {
            $(
                #[doc = concat!("A new [`", stringify!($id), "`] made at `now`.")]
                pub fn $method(&mut self, now: Timestamp) -> $id {
                    $id::new(now, self.next_suffix(now))
                }
            )*
        }
    };
}

id_methods! {
    cluster -> ClusterId,
    node -> NodeId,
    service -> ServiceId,
    revision -> RevisionId,
    task -> TaskId,
    network -> NetworkId,
    secret -> SecretId,
    config -> ConfigId,
    volume -> VolumeId,
    stack -> StackId,
    version -> VersionId,
    request -> RequestId,
    session -> SessionId,
    operator -> OperatorId,
}

#[cfg(test)]
mod tests {
    use super::{IdSource, Timestamp};

    #[test]
    fn ids_are_reproducible_and_distinct() {
        let now = Timestamp::from_ms(7);
        let (mut source, mut same_seed) = (IdSource::from_seed(3), IdSource::from_seed(3));
        let first = source.task(now);
        assert_eq!(first, same_seed.task(now));
        assert_ne!(first, source.task(now));
    }

    #[test]
    fn ids_of_one_millisecond_sort_in_creation_order() {
        let mut ids = IdSource::from_seed(3);
        for now in [7, 8].map(Timestamp::from_ms) {
            let generated: Vec<_> = (0..100).map(|_| ids.task(now)).collect();
            assert!(generated.is_sorted_by(|earlier, later| earlier < later));
            // The counter is the three digits after the nine of the timestamp.
            assert_ne!(generated[0].text()[..12], generated[1].text()[..12]);
            assert_eq!(
                &generated[0].text()[9..12],
                "000",
                "the counter restarts every millisecond"
            );
        }
    }
}
