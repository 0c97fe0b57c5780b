//! The operator's expectation of the data. This module imports nothing from Shoal.

use super::story::HOSTS;
use crate::guarantees::exceptions::DataException;

/// The content of a volume or a backup, as the list of all writes that led to it: `s1 w2 w3 x4 s5 `. The database
/// writes `s` when it starts, `w` for rows, and `x` when it deletes everything. No number occurs twice in a story.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Journal(pub(super) String);

impl Journal {
    /// Returns whether this content has every write of `other`.
    pub(super) fn continues(&self, other: &Self) -> bool {
        self.0.starts_with(&other.0)
    }

    /// Returns whether this content continues `other` without a deletion.
    pub(super) fn preserves(&self, other: &Self) -> bool {
        let later = self.0.strip_prefix(other.0.as_str());
        later.is_some_and(|later| !later.contains('x'))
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
    /// The content that the service last wrote.
    pub(super) latest: Journal,
    /// The same, unless the operator has since chosen other content.
    pub(super) wanted: Journal,
    /// Other content on which the next start is excused.
    pub(super) permitted: Vec<(Journal, DataException)>,
    pub(super) roles: [CopyRole; HOSTS],
    /// Whether Shoal has had the chance to leave a trace with each host's volume: the service has run on it, or it has
    /// been the live copy of a settled cluster.
    pub(super) is_traceable: [bool; HOSTS],
    /// Whether the service was free to start empty since it last wrote on each host.
    pub(super) predates_fresh_start: [bool; HOSTS],
    /// Whether the service has run on the live copy.
    pub(super) is_written: bool,
    /// Whether the operator has deployed the database.
    pub(super) is_deployed: bool,
    /// Whether the operator has deployed the stack, and not removed it since.
    pub(super) has_stack: bool,
    /// The host of the live copy at the time of a recovered state, until the next write or choice.
    pub(super) recovered_host: Option<usize>,
    writes: u64,
}

impl Expectation {
    pub(super) fn live_host(&self) -> Option<usize> {
        self.roles.iter().position(|role| *role == CopyRole::Live)
    }

    pub(super) fn allows(&self, content: &Journal) -> bool {
        self.excuse(content).is_some()
    }

    /// Returns the exception under which the service may run on `content`, if that is not its latest.
    pub(super) fn excuse(&self, content: &Journal) -> Option<DataException> {
        match self.wanted == *content {
            true => Some(DataException::Chosen),
            false => self.permit_for(content),
        }
    }

    pub(super) fn permit_for(&self, content: &Journal) -> Option<DataException> {
        let permit = self.permitted.iter().find(|(permitted, _)| permitted == content);
        permit.map(|(_, exception)| *exception)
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
        (self.is_written, self.is_traceable[host]) = (true, true);
        self.latest.clone_from(&self.wanted);
        self.wanted.clone()
    }

    pub(super) fn permit_fresh_start(&mut self, exception: DataException) {
        self.permitted.push((Journal::default(), exception));
        self.predates_fresh_start = [true; HOSTS];
    }

    /// Replaces the permitted content with the copies of lost hosts that may still return in time.
    pub(super) fn permit_only_returning(&mut self, copies: Vec<Journal>) {
        let permits = copies
            .into_iter()
            .map(|copy| (copy, DataException::ReturnedInTime));
        self.permitted = permits.collect();
    }

    /// Permits the copies with data that no surviving evidence shows to be stale.
    pub(super) fn permit_unrefuted(&mut self, disks: [Option<Journal>; HOSTS], exception: DataException) {
        let copies = disks
            .into_iter()
            .zip(self.roles)
            .filter(|(_, role)| *role != CopyRole::Stale);
        self.permitted.extend(
            copies
                .filter_map(|(content, _)| content)
                .filter(|content| !content.0.is_empty())
                .map(|content| (content, exception)),
        );
    }
}
