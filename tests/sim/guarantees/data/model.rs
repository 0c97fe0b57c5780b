//! The operator's expectation of the data. This module imports nothing from Shoal.

use super::story::HOSTS;

/// The content of a volume or a backup, as the list of all writes that led to it: `s1 w2 w3 x4 s5 `. The database
/// writes `s` when it starts, `w` for rows, and `x` when it deletes everything. No number occurs twice in a story.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Journal(pub(super) String);

impl Journal {
    /// Returns whether this content has every write of `other`.
    pub(super) fn continues(&self, other: &Self) -> bool {
        self.0.starts_with(&other.0)
    }

    pub(super) fn rows(&self) -> u64 {
        self.0.rsplit('x').next().unwrap_or_default().matches('w').count() as u64
    }

    pub(super) fn size_bytes(&self, is_padded: bool) -> u64 {
        let empty = if is_padded && !self.0.contains('x') {
            1_000_000
        } else {
            1_000
        };
        empty + 4_000 * self.rows()
    }
}

/// The part that a host's copy has played.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CopyRole {
    /// The host has no copy, or one that the service never had.
    #[default]
    Unused,
    /// The service last wrote this copy, or the operator chose it.
    Live,
    /// Another copy took its place, and the managers have had no time to contact the host since.
    Left,
    Stale,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Expectation {
    /// The content that the service last wrote, or that the operator last chose.
    pub(super) wanted: Journal,
    /// Other content that the operator's commands permit for the next start.
    pub(super) permitted: Vec<Journal>,
    pub(super) roles: [CopyRole; HOSTS],
    /// Whether the service has run on the live copy.
    pub(super) is_written: bool,
    /// Whether the operator has deployed the database.
    pub(super) is_deployed: bool,
    /// The host of the live copy at the time of a recovered state, until the next write or choice.
    pub(super) recovered_host: Option<usize>,
    writes: u64,
}

impl Expectation {
    pub(super) fn live_host(&self) -> Option<usize> {
        self.roles.iter().position(|role| *role == CopyRole::Live)
    }

    pub(super) fn allows(&self, content: &Journal) -> bool {
        self.wanted == *content || self.permitted.contains(content)
    }

    pub(super) fn relocate(&mut self, host: usize) {
        if let Some(old) = self.live_host() {
            self.roles[old] = CopyRole::Left;
        }
        (self.roles[host], self.is_written) = (CopyRole::Live, false);
    }

    pub(super) fn choose(&mut self, host: usize, content: Journal) {
        self.relocate(host);
        self.wanted = content;
        self.permitted.clear();
        self.recovered_host = None;
    }

    /// Records a write of the service to `content`, and returns the result.
    pub(super) fn write(&mut self, host: usize, content: &Journal, kind: char) -> Journal {
        self.writes += 1;
        self.choose(host, Journal(format!("{}{kind}{} ", content.0, self.writes)));
        self.is_written = true;
        self.wanted.clone()
    }

    /// Permits the copies with data that no surviving evidence shows to be stale.
    pub(super) fn permit_unrefuted(&mut self, disks: [Option<Journal>; HOSTS]) {
        let copies = disks
            .into_iter()
            .zip(self.roles)
            .filter(|(_, role)| *role != CopyRole::Stale);
        self.permitted.extend(
            copies
                .filter_map(|(content, _)| content)
                .filter(|content| !content.0.is_empty()),
        );
    }
}
