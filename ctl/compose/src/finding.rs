//! Errors and warnings about Compose files. Loading collects them and continues, so that one run reports
//! every problem.

use std::collections::HashSet;
use std::fmt::Display;

use super::source::SourceSpan;

/// Maximum number of findings kept per severity. Further ones are only counted.
pub const MAX_FINDINGS: usize = 500;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// The stack can be deployed, but may not behave as intended.
    Warning,
    /// The stack cannot be deployed.
    Error,
}

impl Severity {
    /// Returns `warning` or `error`, for machine-readable output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// An error or warning about a Compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub level: Severity,
    /// Key path, such as `services.web.ports[0]`. Empty if the finding concerns the whole file.
    pub key: String,
    /// A description of the problem and how to fix it.
    pub message: String,
    /// The primary source location, if any.
    pub span: Option<SourceSpan>,
    /// Secondary source locations, each with a label.
    pub related: Vec<(SourceSpan, String)>,
}

impl Finding {
    /// Creates an error about the key path `key`.
    pub fn error(key: impl Into<String>, message: impl Display) -> Self {
        Self::new(Severity::Error, key.into(), message.to_string())
    }

    /// Creates a warning about the key path `key`.
    pub fn warning(key: impl Into<String>, message: impl Display) -> Self {
        Self::new(Severity::Warning, key.into(), message.to_string())
    }

    fn new(level: Severity, key: String, message: String) -> Self {
        Self {
            level,
            key,
            message,
            span: None,
            related: Vec::new(),
        }
    }

    /// Sets the primary source location.
    #[must_use]
    pub fn at(mut self, span: SourceSpan) -> Self {
        self.span = Some(span);
        self
    }

    /// Adds a labelled secondary source location.
    #[must_use]
    pub fn with_related(mut self, span: SourceSpan, label: impl Into<String>) -> Self {
        self.related.push((span, label.into()));
        self
    }
}

/// The findings collected while loading a project.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    list: Vec<Finding>,
    /// The location and message of each finding so far, to detect duplicates.
    seen: HashSet<(Option<SourceSpan>, String)>,
    /// The number of findings discarded because of `MAX_FINDINGS`.
    dropped: usize,
    /// The number of errors in `list`.
    errors: usize,
    /// Locations of invalid values. Later findings at these locations are suppressed as follow-up errors.
    suppressed: HashSet<SourceSpan>,
}

impl Findings {
    /// Adds a finding about an invalid value, and suppresses later findings at the same location.
    pub fn push_and_suppress(&mut self, finding: Finding) {
        let span = finding.span;
        self.push(finding);
        self.suppressed.extend(span);
    }

    /// Suppresses later findings at `span`, because their cause has been reported elsewhere.
    pub fn suppress(&mut self, span: SourceSpan) {
        self.suppressed.insert(span);
    }

    /// Returns whether the error limit is reached, so that further errors are only counted.
    pub fn is_full(&self) -> bool {
        self.errors >= MAX_FINDINGS
    }

    /// Adds a finding. Duplicates with the same message and location are ignored; they arise when a YAML
    /// anchor is used many times.
    pub fn push(&mut self, finding: Finding) {
        if finding.span.is_some_and(|span| self.suppressed.contains(&span)) {
            return;
        }
        if finding.span.is_some() && !self.seen.insert((finding.span, finding.message.clone())) {
            return;
        }
        if self.count(finding.level) >= MAX_FINDINGS {
            self.dropped += 1;
            return;
        }
        self.errors += usize::from(finding.level == Severity::Error);
        self.list.push(finding);
    }

    /// Adds an error about the key path `key`, located at `span`.
    pub fn error(&mut self, span: SourceSpan, key: impl Display, message: impl Display) {
        self.push(Finding::error(key.to_string(), message).at(span));
    }

    /// Adds a warning about the key path `key`, located at `span`.
    pub fn warning(&mut self, span: SourceSpan, key: impl Display, message: impl Display) {
        self.push(Finding::warning(key.to_string(), message).at(span));
    }

    /// Promotes all warnings to errors.
    pub fn promote_warnings(&mut self) {
        for finding in &mut self.list {
            finding.level = Severity::Error;
        }
        self.errors = self.list.len();
    }

    /// Returns whether there are no errors.
    pub fn can_deploy(&self) -> bool {
        self.errors == 0
    }

    /// Returns the findings sorted by file, line and column. Those without a location come first.
    pub fn sorted(&self) -> Vec<&Finding> {
        let mut list: Vec<&Finding> = self.list.iter().collect();
        list.sort_by(|a, b| (a.span, &a.key, &a.message).cmp(&(b.span, &b.key, &b.message)));
        list
    }

    /// Returns the number of stored findings of a severity.
    pub fn count(&self, level: Severity) -> usize {
        match level {
            Severity::Error => self.errors,
            Severity::Warning => self.list.len() - self.errors,
        }
    }

    /// Returns the number of findings discarded because of [`MAX_FINDINGS`].
    pub fn dropped(&self) -> usize {
        self.dropped
    }
}
