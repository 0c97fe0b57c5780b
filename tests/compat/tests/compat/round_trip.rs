//! Property tests that random domain values survive a round trip through the wire format.
//!
//! The values come from the types' own `Deserialize`, so a new field is covered without a change here. If the API
//! rejects some values of a field, list valid ones in `src/valid_values.json`.

use std::fmt::Debug;

use prost::Message;
use serde::de::DeserializeOwned;
use shoal_compat::sampler::Sampler;
use shoal_proto::net::view::ViewChange;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::config::Config;
use shoal_proto::object::job::JobRuns;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{Revision, Service, ServiceSpec};
use shoal_proto::object::stack::{Stack, StackSpec};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::Volume;
use shoal_proto::wire::{self, InvalidField};

/// Asserts that `count` random values are unchanged by the conversion domain → wire → bytes → wire → domain.
fn assert_round_trips<D, W>(count: usize)
where
    D: DeserializeOwned + TryFrom<W, Error = InvalidField> + PartialEq + Debug,
    W: for<'a> From<&'a D> + Message + Default,
{
    assert_arrives_as::<D, W>(count, |value| value);
}

/// Like [`assert_round_trips`], for a type with fields that are not sent. `sent` clears those fields.
fn assert_arrives_as<D, W>(count: usize, sent: fn(D) -> D)
where
    D: DeserializeOwned + TryFrom<W, Error = InvalidField> + PartialEq + Debug,
    W: for<'a> From<&'a D> + Message + Default,
{
    let mut sampler = Sampler::random(1);
    for _ in 0..count {
        let value: D = sampler.sample();
        let bytes = W::from(&value).encode_to_vec();
        let message = W::decode(bytes.as_slice()).expect("the bytes were just encoded");
        assert_eq!(D::try_from(message), Ok(sent(value)));
    }
}

#[test]
fn specs_round_trip() {
    assert_round_trips::<ServiceSpec, wire::ServiceSpec>(200);
    assert_round_trips::<StackSpec, wire::StackSpec>(50);
    assert_round_trips::<ClusterSpec, wire::ClusterSpec>(100);
}

#[test]
fn objects_round_trip() {
    assert_round_trips::<Node, wire::Node>(100);
    assert_arrives_as::<Service, wire::Service>(100, |service| Service {
        rollback_settings: None,
        retried_at: None,
        earlier_ports: Vec::new(),
        earlier_images: Vec::new(),
        fallback_set: None,
        good_ports: None,
        skipped_templates: Vec::new(),
        registry_credentials: Vec::new(),
        runs: service.runs.map(|runs| {
            Box::new(JobRuns {
                handled: Default::default(),
                last_missed: None,
                enabled_at: None,
                ..*runs
            })
        }),
        ..service
    });
    assert_round_trips::<Revision, wire::Revision>(20);
    assert_round_trips::<Task, wire::Task>(200);
    assert_round_trips::<Network, wire::Network>(100);
    assert_round_trips::<Secret, wire::Secret>(20);
    assert_round_trips::<Config, wire::Config>(20);
    assert_round_trips::<Volume, wire::Volume>(100);
    assert_round_trips::<Stack, wire::Stack>(100);
}

#[test]
fn network_views_round_trip() {
    assert_round_trips::<ViewChange, wire::NetworkView>(200);
}

#[test]
fn reasons_round_trip() {
    assert_round_trips::<Reason, wire::Reason>(3_000);
}
