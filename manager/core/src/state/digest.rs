//! Computes the digest by which task templates are compared.
//!
//! Fields with an empty or zero value are not hashed, so a template stored before a field existed keeps its
//! digest. Otherwise every new field would trigger a rolling update of every service.

mod canonical;

use shoal_proto::digest::Digest;
use shoal_proto::object::service::TaskTemplate;

/// Returns the digest of a template. Templates with equal digests produce identical tasks.
pub fn template_digest(template: &TaskTemplate) -> Digest {
    Digest::of(&canonical::encode(template))
}

#[cfg(test)]
mod tests;
