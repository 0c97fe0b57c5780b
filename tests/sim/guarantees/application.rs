//! The behaviour of the versions that a case deploys.

use clap::ValueEnum;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Application {
    Good,
    /// Needs 20 seconds to start.
    Slow,
    /// Listens on another port than its predecessor.
    NewPort,
    /// Never listens, and so never passes its health check.
    Broken,
    /// Exits within the monitor period.
    CrashesEarly,
    /// Exits after the monitor period.
    CrashesLate,
    /// Fails its health check after the monitor period. Without a check, it exits then.
    TurnsUnhealthy,
    /// Listens on another port, and exits within the monitor period.
    NewPortCrashes,
    /// Exits at once on one host, and works on the others.
    FailsOnOneHost,
    /// Its image does not exist.
    WrongTag,
    /// Its constraint matches no node.
    WrongConstraint,
    /// Works, but its migration job fails.
    FailedMigration,
}

/// How and when a container fails, in milliseconds after its start.
#[derive(Debug, Clone, Copy)]
pub(super) enum Defect {
    Exit(u64),
    Unhealthy(u64),
}

impl Application {
    /// Returns whether the version works on every host.
    pub(super) fn is_good(self) -> bool {
        matches!(self, Self::Good | Self::Slow | Self::NewPort)
    }

    pub(super) fn changes_port(self) -> bool {
        matches!(self, Self::NewPort | Self::NewPortCrashes)
    }

    /// Returns the time after which a container serves, and its defect.
    pub(super) fn life(self, is_on_odd_host: bool) -> (Option<u64>, Option<Defect>) {
        match self {
            Self::Slow => (Some(20_000), None),
            Self::Broken => (None, Some(Defect::Unhealthy(4_000))),
            Self::CrashesEarly | Self::NewPortCrashes => (Some(500), Some(Defect::Exit(3_000))),
            Self::CrashesLate => (Some(500), Some(Defect::Exit(10_000))),
            Self::TurnsUnhealthy => (Some(500), Some(Defect::Unhealthy(15_000))),
            Self::FailsOnOneHost if is_on_odd_host => (None, Some(Defect::Exit(500))),
            _ => (Some(1_000), None),
        }
    }
}

/// One version of the service. Its number is its index in the list of versions, and its image's tag.
#[derive(Debug, Clone, Copy)]
pub(super) struct Version {
    pub(super) application: Application,
    pub(super) port: u16,
}

impl Version {
    /// A version has two ports, so that a route can change without a new version.
    pub(super) const fn ports(self) -> [u16; 2] {
        [self.port, self.port + 1]
    }

    pub(super) fn listens_on(self, port: u16) -> bool {
        self.ports().contains(&port)
    }
}

pub(super) fn image(version: usize) -> String {
    format!("app:{version}")
}

/// Returns the version in an image's tag, or `None` for another service's image.
pub(super) fn version_of(image: &str) -> Option<usize> {
    image.strip_prefix("app:")?.parse().ok()
}
