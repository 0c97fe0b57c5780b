//! Plans requests on backup targets, and the commands that restore a lost volume.

mod load;
pub mod request;
pub mod restore;

#[cfg(test)]
pub(super) mod tests;
