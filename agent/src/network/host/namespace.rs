//! Creates sockets in another network namespace.

use std::fs::File;
use std::{io, thread};

use nix::sched::{CloneFlags, setns};

/// Calls `create` in the network namespace that `namespace` refers to. A socket stays in the namespace of its creation.
pub fn create_in_namespace<T: Send>(
    namespace: &File,
    create: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let enter_and_create = || -> io::Result<T> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        create()
    };
    // The thread stays in the namespace too, so it must be a new one that ends afterwards.
    thread::scope(|scope| -> io::Result<T> {
        let created = thread::Builder::new()
            .spawn_scoped(scope, enter_and_create)?
            .join();
        created.map_err(|_| io::Error::other("the thread in the namespace panicked"))?
    })
}
