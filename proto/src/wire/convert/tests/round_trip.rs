//! Property tests that arbitrary domain values survive a round trip through the wire format.

use std::fmt::Debug;

use proptest::prelude::{any, proptest};
use prost::Message;

use crate::wire;
use crate::wire::convert::InvalidField;
use crate::wire::convert::arbitrary::spec::{Gen, cluster_spec, service_spec, stack_spec};
use crate::wire::convert::arbitrary::view::view_change;
use crate::wire::convert::arbitrary::{
    config, network, node, reasons, revision, secret, service, stack, task, volume,
};

/// Asserts that `value` is unchanged by the conversion domain → wire → bytes → wire → domain.
fn assert_round_trip<D, W>(value: &D)
where
    D: TryFrom<W, Error = InvalidField> + PartialEq + Debug,
    W: for<'a> From<&'a D> + Message + Default,
{
    let bytes = W::from(value).encode_to_vec();
    let decoded = W::decode(bytes.as_slice()).unwrap();
    assert_eq!(&D::try_from(decoded).unwrap(), value);
}

proptest! {
    #[test]
    fn specs_round_trip(seed in any::<u64>()) {
        let g = &mut Gen(seed);
        assert_round_trip::<_, wire::ServiceSpec>(&service_spec(g));
        assert_round_trip::<_, wire::StackSpec>(&stack_spec(g));
        assert_round_trip::<_, wire::ClusterSpec>(&cluster_spec(g));
    }

    #[test]
    fn objects_round_trip(seed in any::<u64>()) {
        let g = &mut Gen(seed);
        assert_round_trip::<_, wire::Node>(&node(g));
        assert_round_trip::<_, wire::Service>(&service(g));
        assert_round_trip::<_, wire::Revision>(&revision(g));
        assert_round_trip::<_, wire::Task>(&task(g));
        assert_round_trip::<_, wire::Network>(&network(g));
        assert_round_trip::<_, wire::Secret>(&secret(g));
        assert_round_trip::<_, wire::Config>(&config(g));
        assert_round_trip::<_, wire::Volume>(&volume(g));
        assert_round_trip::<_, wire::Stack>(&stack(g));
    }

    #[test]
    fn network_views_round_trip(seed in any::<u64>()) {
        assert_round_trip::<_, wire::NetworkView>(&view_change(&mut Gen(seed)));
    }

    #[test]
    fn every_reason_round_trips(seed in any::<u64>()) {
        for reason in reasons(&mut Gen(seed)) {
            assert_round_trip::<_, wire::Reason>(&reason);
        }
    }
}
