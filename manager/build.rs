//! Links the release program with `hot.ld`, which places the functions that every manager runs together.
//!
//! The kernel maps a program in blocks of 64 KiB, so unused code is resident whenever its neighbours run.
//! An outdated list only costs memory. `tests/bench/hot-functions` regenerates it.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=hot.ld");
    let variable = |name| env::var(name).unwrap_or_default();
    // The default linkers, LLD and GNU ld, accept the script. mold and gold do not.
    let flags = variable("CARGO_ENCODED_RUSTFLAGS");
    let has_custom_linker = flags.contains("-fuse-ld") || flags.contains("--ld-path");
    if variable("PROFILE") == "release" && !has_custom_linker {
        println!(
            "cargo::rustc-link-arg-bins=-T{}/hot.ld",
            variable("CARGO_MANIFEST_DIR")
        );
    }
}
