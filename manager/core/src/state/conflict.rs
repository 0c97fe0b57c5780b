//! The errors returned to the proposer when a transaction is rejected.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NetworkId, ServiceId};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::service::Protocol;

use super::object::ObjectKey;
use super::upload::limit_label;

/// The reason why a transaction was rejected: a guard failed or a change is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Conflict {
    /// The object changed since it was read.
    #[error("{key} is at version {found}, not {expected}: read it again")]
    Version {
        key: ObjectKey,
        /// The version that the proposer read.
        expected: u64,
        /// The stored version.
        found: u64,
    },
    /// The object's status changed since it was read.
    #[error("the status of {key} is at version {found}, not {expected}: read it again")]
    Status {
        key: ObjectKey,
        /// The status version that the proposer read.
        expected: u64,
        /// The stored status version.
        found: u64,
    },
    #[error("{0} does not exist")]
    Missing(ObjectKey),
    #[error("{0} already exists")]
    Exists(ObjectKey),
    #[error("name {name:?} is already used by {holder}")]
    NameTaken {
        /// The object kind within which the name must be unique.
        kind: ObjectKind,
        /// The requested name.
        name: String,
        /// The object that has the name.
        holder: ObjectKey,
    },
    /// Another service publishes the port.
    #[error("port {port}/{protocol} is already published by service {holder}")]
    PortTaken {
        protocol: Protocol,
        /// The published port.
        port: u16,
        /// The service that publishes the port.
        holder: ServiceId,
    },
    /// The object is still referenced.
    #[error("{key} is in use by {by}")]
    Referenced {
        key: ObjectKey,
        /// The first referrer.
        by: Box<ObjectKey>,
    },
    /// The blob is missing or incomplete.
    #[error("content {0} has not been uploaded: upload it first")]
    BlobMissing(Digest),
    /// A secret or config still refers to the blob.
    #[error("content {digest} is in use by {by}")]
    BlobUsed {
        digest: Digest,
        /// The first secret or config that refers to the blob.
        by: ObjectKey,
    },
    /// A chunk does not start at the end of the uploaded data.
    #[error("the next chunk of content {digest} must start at offset {have}, not {offset}")]
    BlobGap {
        digest: Digest,
        /// The number of bytes uploaded so far.
        have: u64,
        /// The offset of the rejected chunk.
        offset: u64,
    },
    /// The uploaded data does not match the declared digest or size.
    #[error("content does not match its declared digest {0}")]
    BlobDigest(Digest),
    #[error("{} ({found}) exceeds the limit of {limit}", limit_label(.what))]
    Limit {
        /// A description of the limited quantity.
        what: String,
        /// The requested amount.
        found: u64,
        /// The maximum amount.
        limit: u64,
    },
    /// The proposal already changed this object.
    #[error("{0} is changed twice in one proposal")]
    ChangedTwice(String),
    /// Another object holds the address.
    #[error("address {address} on network {network} is already in use by {holder}")]
    AddressTaken {
        network: NetworkId,
        /// The requested address.
        address: Ipv4Addr,
        /// The service or task that holds the address.
        holder: ObjectKey,
    },
    /// The subnet overlaps that of another network.
    #[error("subnet {subnet} overlaps {theirs} of network {holder}")]
    SubnetTaken {
        /// The requested subnet.
        subnet: Subnet,
        /// The other network's subnet.
        theirs: Subnet,
        /// The other network.
        holder: NetworkId,
    },
}
