//! `Debug` implementations for messages that contain secrets. They replace the generated ones and print only
//! the listed fields, to keep secrets out of logs.

use std::fmt;

use crate::wire;

macro_rules! redacted {
    ($($message:ident { $($shown:ident),* })+) => {$(
        impl fmt::Debug for wire::$message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message))$(.field(stringify!($shown), &self.$shown))*.finish_non_exhaustive()
            }
        }
    )+};
}

// Keep this list in sync with the one in `build.rs`.
redacted! {
    RegistryCredential { host, username }
    JoinToken { managers }
    Promote { managers }
    UnlockKey { warnings }
    UnlockRequest {}
    AddNotifierRequest {}
    NotifierAdded {}
    BackupUrl {}
    PartUrl {}
    BlobChunk {}
    CertificatePem {}
    PasswordFile { secret }
    BackupChunk { total_bytes }
    RestoreRequest { backup_at_ms, advertise, dry_run }
    RestoreResponse { address, warnings }
    ReconnectRequest { address }
    ContentChunk {}
    IssueCertificateRequest { hostname, labels, advertise, clock_ms }
    JoinRequest { address, labels, reset }
    CommandSpec { words, user, directory, privileged, input, terminal, detached }
}

#[cfg(test)]
mod tests {
    use crate::wire;

    #[test]
    fn debug_omits_passwords_and_tokens() {
        let credential = wire::RegistryCredential {
            host: "docker.io".to_owned(),
            username: "me".to_owned(),
            password: "hunter2".to_owned(),
        };
        let request = wire::LoginRegistryRequest {
            request_id: String::new(),
            credential: Some(credential),
        };
        let shown = format!("{request:?}");
        assert!(
            shown.contains("docker.io") && !shown.contains("hunter2"),
            "{shown}"
        );
        let promote = wire::Promote {
            token: "SHOAL-1-x".to_owned(),
            managers: vec![],
        };
        assert!(!format!("{promote:?}").contains("SHOAL"));
    }
}
