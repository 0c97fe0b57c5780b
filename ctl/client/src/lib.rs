#![doc = include_str!("../README.md")]

pub mod api;
pub mod clock;
pub mod context;
pub mod exit;
pub mod inspect;
pub mod notice;
pub mod plan;
pub mod registry_auth;
pub mod restart;
pub mod restored_secrets;
pub mod session;
pub mod ssh;
pub mod view;
