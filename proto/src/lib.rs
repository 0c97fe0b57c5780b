#![doc = include_str!("../README.md")]

pub mod backup;
pub mod digest;
pub mod id;
pub mod ingress;
pub mod level;
pub mod limits;
pub mod net;
pub mod object;
pub mod retention;
pub mod sensitive;
pub mod spec;
pub mod suggest;
pub mod time;
pub mod unlock_key;
pub mod usage;

#[cfg(feature = "calendar")]
pub mod calendar;
#[cfg(feature = "backup")]
pub mod cluster_backup;
#[cfg(feature = "sample")]
pub mod sample;
#[cfg(feature = "template")]
pub mod template;
#[cfg(feature = "wire")]
pub mod wire;
