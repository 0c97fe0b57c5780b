//! Checks this build against the fixtures of every release in `releases/`, and checks that the wire
//! format loses no field.

mod api;
mod docker_spec;
mod host;
mod interface;
mod layout;
mod round_trip;
mod site;
mod stored;

use std::path::{Path, PathBuf};

/// The fixtures of one release.
struct Release {
    version: &'static str,
    /// The release's compatibility level, which names the set of fields that it stores and sends.
    level: u32,
    /// The number of services and of running tasks in the release's sample cluster.
    sample_size: (usize, usize),
}

const RELEASES: [Release; 4] = [
    Release {
        version: "0.1.0",
        level: 1,
        sample_size: (4, 2),
    },
    Release {
        version: "0.2.0",
        level: 2,
        sample_size: (6, 4),
    },
    Release {
        version: "0.3.0",
        level: 3,
        sample_size: (10, 7),
    },
    Release {
        version: "0.4.0",
        level: 4,
        sample_size: (13, 9),
    },
];

impl Release {
    fn path(&self, file: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("releases")
            .join(self.version)
            .join(file)
    }

    fn bytes(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.path(file)).unwrap_or_else(|error| panic!("{file} of {}: {error}", self.version))
    }
}

/// Asserts that the bytes are equal. On failure, prints the context of the first difference, in which
/// MessagePack's names and strings are readable.
#[track_caller]
fn assert_same_bytes(label: &str, actual: &[u8], expected: &[u8]) {
    let same = actual
        .iter()
        .zip(expected)
        .take_while(|(one, other)| one == other)
        .count();
    let around = |bytes: &[u8]| {
        bytes[same.saturating_sub(80)..bytes.len().min(same + 80)]
            .escape_ascii()
            .to_string()
    };
    assert!(
        actual == expected,
        "{label} differs at byte {same}\n   found: {}\nexpected: {}",
        around(actual),
        around(expected)
    );
}

#[test]
fn every_fixture_directory_is_listed() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("releases");
    assert_eq!(
        std::fs::read_dir(directory)
            .expect("the directory exists")
            .count(),
        RELEASES.len()
    );
}
