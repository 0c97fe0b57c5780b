//! Tests of the `shoal` binary. They share one executable, because each would take seconds to link.

mod completion;
mod loopback;
mod malformed;
mod mock_manager;
mod output;
mod reference;
mod stack_files;
