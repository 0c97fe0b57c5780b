//! Wire conversions for anonymous volumes, host paths and their marks. `macros.rs` has the syntax.

use super::InvalidField;
use super::checks::absolute_path;
use super::field::Convert;
use crate::object::data::{DataMount, DataOrigin, KeptData, Storage};
use crate::spec::data::{DataMark, DataScope};
use crate::wire;

messages! {
    DataMark = DataMark { path where absolute_path, scope };
    DataMount = DataMount { destination, source, storage };
    DataOrigin = DataOrigin { service, slot, path, storage, stack, is_mount_point };
    KeptData = KeptData { outlives_task, scratch, mounts, is_first_use, yields_to_namesake };
}

enums! {
    DataScope = DataScope { Scratch, PerNode, Shared }
    Storage = Storage { Untouched, Written, Local, Network, Special, MountPoint }
}
