//! The parts of a service specification, and their validation. `ServiceSpec` itself is in `object::service`.
//!
//! | topic | modules |
//! | --- | --- |
//! | the container | `container`, `data` (marks of its paths), `engine` (options that Swarm lacks), `docker_api` (API access), `image` |
//! | the names of plain options in Compose files, flags and JSON | `option` |
//! | commands in a running container | `command`, `hook` |
//! | scheduling | `constraint`, `resources`, `generic` (GPUs, licences), `dependency`, `separation` |
//! | hostnames and paths of the ingress proxy | `route` |
//! | placeholders such as `{{.Node.Hostname}}` | `placeholder` |
//! | templates that differ without effect | `spelling` |
//! | validation when a spec is written | `validate`, `release` (canary and blue-green policies) |

pub mod backup;
pub mod command;
pub mod constraint;
pub mod container;
pub mod data;
pub mod dependency;
pub mod docker_api;
pub mod engine;
pub mod generic;
pub mod hook;
pub mod image;
pub mod option;
pub mod placeholder;
pub mod release;
pub mod resources;
pub mod route;
pub mod schedule;
pub mod separation;
pub mod spelling;
pub mod validate;
