//! The system user that runs the ingress proxy.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyUser {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("/etc/passwd has no user shoal-ingress; add it with `useradd --system --user-group shoal-ingress`")]
pub struct MissingProxyUser;

impl ProxyUser {
    pub fn find() -> Result<Self, MissingProxyUser> {
        let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
        String::from_utf8_lossy(&passwd)
            .lines()
            .find_map(Self::parse)
            .ok_or(MissingProxyUser)
    }

    /// Parses `shoal-ingress:PASSWORD:UID:GID:...`. An alias of root does not count: confining it would cut off the host.
    fn parse(line: &str) -> Option<Self> {
        let mut ids = line.strip_prefix("shoal-ingress:")?.split(':').skip(1);
        let (uid, gid) = (ids.next()?.parse().ok()?, ids.next()?.parse().ok()?);
        (uid != 0).then_some(Self { uid, gid })
    }
}
