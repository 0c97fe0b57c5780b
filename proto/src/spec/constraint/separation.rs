//! Validates `apart_from` rules against each other and against constraints.

use super::{Constraint, NodeAttribute, SpreadError, parse_all, parse_spread};
use crate::spec::separation::Separation;

/// A rule that cannot hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeparationError {
    #[error("a service cannot be apart from itself: to separate its replicas, set max_replicas_per_node: 1")]
    OwnName,
    #[error("apart_from has two rules for {0}: keep one, or give them different labels in across")]
    Duplicate(String),
    #[error(
        "apart_from cannot apply to {0}, because a global service has no choice of nodes: separate the services with \
         constraints"
    )]
    Global(String),
    #[error(
        "cannot be apart from {service}, because both have the constraint {constraint}: remove that or the rule"
    )]
    SharedConstraint { service: String, constraint: String },
    #[error(transparent)]
    Label(#[from] SpreadError),
}

impl Separation {
    /// Returns the parsed label of `across`, or `None` for a rule that separates by node.
    pub fn label(&self) -> Option<NodeAttribute> {
        parse_spread(&self.across).ok()
    }

    /// Validates the rule of the service `owner`, given the rules that are listed before it.
    pub fn validate<'a>(
        &self,
        owner: &str,
        mut earlier: impl Iterator<Item = &'a Self>,
    ) -> Result<(), SeparationError> {
        if !self.across.is_empty() {
            parse_spread(&self.across)?;
        }
        if self.names(owner) {
            return Err(SeparationError::OwnName);
        }
        if earlier.any(|other| self.names(&other.service) && other.label() == self.label()) {
            return Err(SeparationError::Duplicate(self.service.clone()));
        }
        Ok(())
    }

    /// Fails if the constraints of the two services confine both to one node, or to one value of the rule's label.
    pub fn check_constraints(&self, own: &[String], other: &[String]) -> Result<(), SeparationError> {
        let parse = |texts: &[String]| parse_all(texts).unwrap_or_default();
        let (label, other) = (self.label(), parse(other));
        let confines = |constraint: &Constraint| match constraint.fixed_attribute() {
            Some(NodeAttribute::Id | NodeAttribute::Hostname) => true,
            attribute => attribute.is_some() && attribute == label.as_ref(),
        };
        let mut shared = parse(own).into_iter().filter(|own| other.contains(own));
        match shared.find(confines).filter(|_| !self.is_preference) {
            Some(constraint) => Err(SeparationError::SharedConstraint {
                service: self.service.clone(),
                constraint: constraint.to_string(),
            }),
            None => Ok(()),
        }
    }
}
