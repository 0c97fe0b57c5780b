//! Finds the stack that owns an object or a name.
//!
//! An object that a stack created belongs to that stack. Any other object, and any volume or DNS name, belongs
//! to the stack that its name starts with: `shop_key` belongs to `shop`. Everything else has no owner.

use shoal_proto::id::StackId;

use super::{Permissions, name_of};
use crate::state::{Change, Object, ObjectKey, fold_name};

/// The case-folded name of a stack, or `None` for everything outside the stacks.
pub(super) type Owner = Option<String>;

impl Permissions<'_> {
    /// Looks up an object as it will be after the planned changes, or before them if they delete it.
    pub(super) fn object(&self, key: &ObjectKey) -> Option<Object> {
        let planned = self.planned_objects().find(|object| object.key() == *key);
        planned.cloned().or_else(|| self.state.object(key))
    }

    fn planned_objects(&self) -> impl Iterator<Item = &Object> {
        self.planned.iter().filter_map(|change| match change {
            Change::Put(object) => Some(object),
            _ => None,
        })
    }

    pub(super) fn owner_of(&self, object: &Object) -> Owner {
        self.owner(object.stack(), name_of(object)?)
    }

    /// Returns the owner of an object from its stack or, if it is in none, from its name.
    pub(super) fn owner(&self, stack: Option<StackId>, name: &str) -> Owner {
        match stack {
            Some(id) => name_of(&self.object(&ObjectKey::Stack(id))?).map(fold_name),
            None => self.owner_of_name(name),
        }
    }

    /// Returns the stack that owns `name`. The candidates are the parts of the name before each underscore:
    /// `a` and `a_b` for `a_b_c`. The longest that is an existing stack wins. If there is none, the shortest
    /// that matches the operator's patterns does, so that a secret can be created before its stack.
    pub(super) fn owner_of_name(&self, name: &str) -> Owner {
        let name = fold_name(name);
        let mut prefixes = name.match_indices('_').map(|(end, _)| &name[..end]);
        let existing = prefixes.clone().rfind(|prefix| self.stack_exists(prefix));
        let rights = &self.operator.rights;
        let expected = || prefixes.find(|prefix| !rights.stacks.is_empty() && rights.manages(Some(prefix)));
        existing.or_else(expected).map(str::to_owned)
    }

    /// Returns the owner of a volume or host path. An anonymous volume belongs to the stack of its service, whatever its
    /// own name is.
    pub(super) fn owner_of_volume(&self, name: &str) -> Owner {
        let mut records = self.state.volumes_named(name);
        match records.find_map(|volume| volume.origin.as_ref()) {
            None => self.owner_of_name(name),
            Some(origin) if origin.stack.is_empty() => self.owner_of_name(&origin.service),
            Some(origin) => Some(fold_name(&origin.stack)),
        }
    }

    fn stack_exists(&self, name: &str) -> bool {
        let is_match =
            |object: &Object| matches!(object, Object::Stack(stack) if fold_name(&stack.name) == name);
        self.state.stack_named(name).is_some() || self.planned_objects().any(is_match)
    }
}
