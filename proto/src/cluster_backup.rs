//! The file format of `shoal cluster backup`, and the encryption that backups in a bucket share with it.
//!
//! A backup is an [age](https://age-encryption.org/v1) file. age authenticates the content in chunks and
//! marks the last one, so it detects any change or truncation. The plaintext is a [`Manifest`] as one line of
//! JSON, followed by a snapshot of the cluster's state in the managers' stored format.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use age::secrecy::{ExposeSecret as _, SecretString};
use age::stream::StreamReader;
pub use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, scrypt};
use serde::{Deserialize, Serialize};

use crate::id::ClusterId;
use crate::level;
use crate::time::Timestamp;

/// The scrypt cost as a power of two. This is age's default: about a second and 256 MiB. It is fixed, because
/// age would otherwise derive it from the speed of the machine, and a slower machine could reject the file.
/// A file with a higher cost is refused, because the cost is paid before the header can be authenticated.
const WORK_FACTOR: u8 = 18;
/// The start of an age file, and of the last line of its header.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const HEADER_END: &[u8] = b"---";
/// Limits of the age header, which fit over 100 post-quantum recipients. age itself reads a header of any size, and
/// parses it again after each line.
const HEADER_BYTES_MAX: u64 = 256 << 10;
const HEADER_LINES_MAX: usize = 4_096;
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// Describes a backup. Later releases may add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The release of the manager that took the backup.
    pub version: String,
    /// The cluster's compatibility level, which determines the format of the snapshot.
    pub level: u32,
    pub cluster: ClusterId,
    /// When the backup was taken.
    pub created_at: Timestamp,
    /// The last Raft entry that the backup contains.
    pub index: u64,
    /// The number of objects of each kind, by the kind's plural name.
    pub contents: Vec<(String, u64)>,
    /// The names of the stacks.
    pub stacks: Vec<String>,
}

impl Manifest {
    /// Returns the manifest as the first line of a backup's plaintext.
    pub fn to_line(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("a manifest is plain data");
        line.push(b'\n');
        line
    }
}

/// Writes one line for each field.
impl fmt::Display for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = i64::try_from(self.created_at.as_ms() / 1_000).unwrap_or_default();
        let counts: Vec<_> = self
            .contents
            .iter()
            .map(|(kind, count)| format!("{kind} {count}"))
            .collect();
        writeln!(f, "Cluster:   {}", self.cluster)?;
        writeln!(
            f,
            "Created:   {}",
            jiff::Timestamp::from_second(seconds).unwrap_or_default()
        )?;
        writeln!(f, "Index:     {}", self.index)?;
        writeln!(
            f,
            "Version:   {} (level {})",
            self.version.escape_debug(),
            self.level
        )?;
        writeln!(f, "Contents:  {}", counts.join(", ").escape_debug())?;
        if self.stacks.is_empty() {
            return Ok(());
        }
        writeln!(f, "Stacks:    {}", self.stacks.join(", ").escape_debug())
    }
}

/// An error from writing or reading a cluster backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file cannot be read.
    #[error("cannot read {}: {error}", .path.display())]
    Read {
        /// The backup, passphrase or identity file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The source of a streamed backup failed.
    #[error("{0}")]
    Io(io::Error),
    #[error(
        "the passphrase is empty: a backup contains every secret of the cluster, and is always encrypted"
    )]
    EmptyPassphrase,
    /// No passphrase was given, and prompting for one failed.
    #[error("cannot prompt for the passphrase ({0}); pass --passphrase-file")]
    Prompt(io::Error),
    #[error("a recipient is not an age public key: `age-keygen` prints one, and it starts with age1")]
    Recipient,
    /// The public keys cannot be used together.
    #[error("cannot encrypt to these recipients: {0}")]
    Recipients(age::EncryptError),
    /// The file is not an age file, or its plaintext is not a backup.
    #[error("the file is not a cluster backup: create one with `shoal cluster backup`")]
    NotABackup,
    /// The backup needs a private key, and none was given.
    #[error("the backup is encrypted to a public key: pass the file with the private key as --identity")]
    NeedsIdentity,
    /// The backup needs a passphrase, and a private key was given.
    #[error("the backup is encrypted with a passphrase: pass --passphrase-file instead of --identity")]
    NeedsPassphrase,
    /// The passphrase does not open the backup.
    #[error("the passphrase is wrong, or the start of the file is damaged")]
    WrongPassphrase,
    /// The header requires more work for the passphrase than Shoal ever writes.
    #[error(
        "the file requires the scrypt work factor {0}, but a backup has {WORK_FACTOR}, so it was altered or encrypted \
         again: use the file that `shoal cluster backup` wrote"
    )]
    ExcessiveWork(u8),
    /// No private key in the identity file opens the backup.
    #[error(
        "the backup is not encrypted to any key in the identity file, or the start of the file is damaged"
    )]
    WrongIdentity,
    /// Authentication failed.
    #[error("the backup is truncated or was altered: use another copy, or an older backup")]
    Damaged,
    /// The snapshot has a level that this build does not support.
    #[error(
        "the backup is from Shoal {version} and has level {level}, but this is Shoal {} with level {}: install {version} or newer",
        level::VERSION,
        level::CURRENT
    )]
    Newer {
        /// The release that took the backup.
        version: String,
        level: u32,
    },
}

impl BackupError {
    /// Converts an error from reading a [`Plaintext`].
    pub fn from_io(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Damaged,
            _ => Self::Io(error),
        }
    }
}

fn read_error(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    move |error| BackupError::Read {
        path: path.to_owned(),
        error,
    }
}

/// A passphrase that is not empty.
#[derive(Debug)]
pub struct Passphrase(SecretString);

impl Passphrase {
    /// Uses the first line of `text`.
    ///
    /// Fails if that line is empty.
    pub fn new(text: String) -> Result<Self, BackupError> {
        let text = SecretString::from(text);
        let line = text
            .expose_secret()
            .lines()
            .next()
            .filter(|line| !line.is_empty());
        Ok(Self(line.ok_or(BackupError::EmptyPassphrase)?.into()))
    }

    /// Uses the first line of a file.
    ///
    /// Fails if the file cannot be read or that line is empty.
    pub fn from_file(path: &Path) -> Result<Self, BackupError> {
        let text = File::open(path).and_then(|file| io::read_to_string(file.take(KEY_FILE_BYTES_MAX)));
        Self::new(text.map_err(read_error(path))?)
    }
}

/// Encrypts one backup.
pub struct Encryption(Encryptor);

impl Encryption {
    /// Encrypts with a key that is derived from `passphrase`.
    pub fn with_passphrase(passphrase: Passphrase) -> Self {
        let mut recipient = scrypt::Recipient::new(passphrase.0);
        recipient.set_work_factor(WORK_FACTOR);
        let recipients = std::iter::once(&recipient as &dyn age::Recipient);
        Self(Encryptor::with_recipients(recipients).expect("one passphrase is a valid set of recipients"))
    }

    /// Encrypts to age public keys. Each of their private keys opens the backup.
    ///
    /// Fails if there is no key, a key is malformed, or post-quantum and other keys are mixed.
    pub fn to_recipients(keys: &[String]) -> Result<Self, BackupError> {
        let keys: Option<Vec<_>> = keys.iter().map(|key| parse_recipient(key)).collect();
        let keys = keys.ok_or(BackupError::Recipient)?;
        let encryptor = Encryptor::with_recipients(keys.iter().map(AsRef::as_ref));
        encryptor.map(Self).map_err(BackupError::Recipients)
    }

    /// Returns a writer for the plaintext. The output is a valid backup only after [`StreamWriter::finish`].
    ///
    /// Fails if the header cannot be written.
    pub fn start<W: Write>(self, output: W) -> io::Result<StreamWriter<W>> {
        self.0.wrap_output(output)
    }
}

#[expect(
    deprecated,
    reason = "age prefers post-quantum keys, but most installed versions of age-keygen create X25519 keys"
)]
fn parse_recipient(key: &str) -> Option<Box<dyn age::Recipient>> {
    match key.parse::<age::pq::Recipient>() {
        Ok(recipient) => Some(Box::new(recipient)),
        Err(_) => Some(Box::new(key.parse::<age::x25519::Recipient>().ok()?)),
    }
}

/// The files that may hold the key of a backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyFiles<'a> {
    /// A file with the passphrase in its first line.
    pub passphrase: Option<&'a Path>,
    /// A file with age private keys.
    pub identity: Option<&'a Path>,
}

/// Decrypts and verifies the backup at `path`, and writes its snapshot to `snapshot`. Calls `prompt` if the
/// backup needs a passphrase and `keys` has none.
///
/// Fails if the key is wrong, or the file is damaged, not a backup or too new. `snapshot` may then hold
/// partial data.
pub fn read(
    path: &Path,
    keys: KeyFiles<'_>,
    prompt: impl FnOnce() -> io::Result<String>,
    snapshot: &mut impl Write,
) -> Result<Manifest, BackupError> {
    let file = BufReader::new(File::open(path).map_err(read_error(path))?);
    decrypt(file, keys, prompt)
        .and_then(|plaintext| read_plaintext(plaintext, snapshot))
        .map_err(|error| match error {
            BackupError::Io(error) => read_error(path)(error),
            other => other,
        })
}

/// Returns the plaintext of any backup that is encrypted to a key in the file `identity`.
///
/// The backup is known to be complete only once the reader has reached its end. [`BackupError::from_io`] explains
/// the reader's errors.
pub fn decrypt_with_identity<R: BufRead>(input: R, identity: &Path) -> Result<Plaintext<R>, BackupError> {
    let keys = KeyFiles {
        passphrase: None,
        identity: Some(identity),
    };
    decrypt(input, keys, || Err(io::ErrorKind::Unsupported.into())).map_err(|error| match error {
        BackupError::NotABackup | BackupError::NeedsPassphrase => BackupError::Damaged,
        other => other,
    })
}

/// A reader that decrypts `R`.
pub type Plaintext<R> = StreamReader<io::Chain<io::Cursor<Vec<u8>>, R>>;

/// Reads the age header, and decrypts it with the matching kind of key.
fn decrypt<R: BufRead>(
    mut input: R,
    keys: KeyFiles<'_>,
    prompt: impl FnOnce() -> io::Result<String>,
) -> Result<Plaintext<R>, BackupError> {
    let header = io::Cursor::new(read_header(&mut input)?);
    let decryptor = Decryptor::new_buffered(header.chain(input)).map_err(|error| match error {
        DecryptError::Io(error) => BackupError::from_io(error),
        _ => BackupError::NotABackup,
    })?;
    let uses_passphrase = decryptor.is_scrypt();
    let identities = identities(uses_passphrase, keys, prompt)?;
    let plaintext = decryptor.decrypt(
        identities
            .iter()
            .map(|identity| identity.as_ref() as &dyn age::Identity),
    );
    plaintext.map_err(|error| match error {
        DecryptError::DecryptionFailed | DecryptError::NoMatchingKeys if uses_passphrase => {
            BackupError::WrongPassphrase
        }
        DecryptError::NoMatchingKeys => BackupError::WrongIdentity,
        DecryptError::ExcessiveWork { required, .. } => BackupError::ExcessiveWork(required),
        _ => BackupError::Damaged,
    })
}

/// Returns the manifest of a decrypted cluster backup, and writes its snapshot to `snapshot`.
pub fn read_plaintext(plaintext: impl Read, snapshot: &mut impl Write) -> Result<Manifest, BackupError> {
    let mut plaintext = BufReader::new(plaintext);
    let mut line = Vec::new();
    (&mut plaintext)
        .take(MANIFEST_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .map_err(BackupError::from_io)?;
    let manifest: Manifest = serde_json::from_slice(&line).map_err(|_| BackupError::NotABackup)?;
    if manifest.level > level::CURRENT {
        return Err(BackupError::Newer {
            version: manifest.version.escape_debug().to_string(),
            level: manifest.level,
        });
    }
    io::copy(&mut plaintext, snapshot).map_err(BackupError::from_io)?;
    Ok(manifest)
}

/// Reads the age header, up to its limits.
fn read_header(file: impl BufRead) -> Result<Vec<u8>, BackupError> {
    let (mut header, mut input) = (Vec::new(), file.take(HEADER_BYTES_MAX));
    for _ in 0..HEADER_LINES_MAX {
        let start = header.len();
        input.read_until(b'\n', &mut header).map_err(BackupError::Io)?;
        if !header.starts_with(AGE_MAGIC) {
            return Err(BackupError::NotABackup);
        }
        if header[start..].starts_with(HEADER_END) && header.ends_with(b"\n") {
            return Ok(header);
        }
    }
    Err(BackupError::Damaged)
}

/// Returns the keys to decrypt with: the passphrase if `uses_passphrase`, and otherwise the private keys in
/// the identity file.
fn identities(
    uses_passphrase: bool,
    keys: KeyFiles<'_>,
    prompt: impl FnOnce() -> io::Result<String>,
) -> Result<Vec<Box<dyn age::Identity + Send + Sync>>, BackupError> {
    if !uses_passphrase {
        let path = keys.identity.ok_or(BackupError::NeedsIdentity)?;
        let file = File::open(path)
            .and_then(|file| IdentityFile::from_buffer(BufReader::new(file.take(KEY_FILE_BYTES_MAX))));
        return file
            .map_err(read_error(path))?
            .into_identities()
            .map_err(|_| BackupError::WrongIdentity);
    }
    let passphrase = match keys.passphrase {
        Some(path) => Passphrase::from_file(path)?,
        None if keys.identity.is_some() => return Err(BackupError::NeedsPassphrase),
        None => Passphrase::new(prompt().map_err(BackupError::Prompt)?)?,
    };
    let mut identity = scrypt::Identity::new(passphrase.0);
    identity.set_max_work_factor(WORK_FACTOR);
    Ok(vec![Box::new(identity)])
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write as _;

    use age::pq::Identity;
    use age::secrecy::ExposeSecret as _;

    use super::{BackupError, Encryption, KeyFiles, Manifest, Passphrase, read};
    use crate::id::ClusterId;
    use crate::level;
    use crate::time::Timestamp;

    /// Longer than one of age's chunks.
    static SNAPSHOT: [u8; 70_000] = [7; 70_000];

    fn manifest(level: u32) -> Manifest {
        Manifest {
            version: "9.0.0".to_owned(),
            level,
            cluster: ClusterId::new(Timestamp::ZERO, 1),
            created_at: Timestamp::from_ms(5),
            index: 9,
            contents: vec![("nodes".to_owned(), 3)],
            stacks: vec!["shop".to_owned()],
        }
    }

    fn encrypt(encryption: Encryption, level: u32) -> Vec<u8> {
        let mut writer = encryption.start(Vec::new()).unwrap();
        writer.write_all(&manifest(level).to_line()).unwrap();
        writer.write_all(&SNAPSHOT).unwrap();
        writer.finish().unwrap()
    }

    fn encrypt_to(identity: &Identity, level: u32) -> Vec<u8> {
        encrypt(
            Encryption::to_recipients(&[identity.to_public().to_string()]).unwrap(),
            level,
        )
    }

    /// Reads `backup` with `identity` as the key file, and enters `typed` at a passphrase prompt.
    fn open(backup: &[u8], identity: Option<&Identity>, typed: &str) -> Result<Manifest, BackupError> {
        let directory = tempfile::tempdir().unwrap();
        let (path, key_path) = (directory.path().join("backup"), directory.path().join("key"));
        std::fs::write(&path, backup).unwrap();
        let identity = identity.map(|identity| {
            std::fs::write(&key_path, identity.to_string().expose_secret()).unwrap();
            key_path.as_path()
        });
        let keys = KeyFiles {
            identity,
            passphrase: None,
        };
        let mut snapshot = Vec::new();
        let manifest = read(&path, keys, || Ok(format!("{typed}\n")), &mut snapshot)?;
        assert_eq!(snapshot, SNAPSHOT);
        Ok(manifest)
    }

    #[test]
    fn only_the_right_passphrase_opens_a_backup() {
        let passphrase = Passphrase::new("right\n".to_owned()).unwrap();
        let backup = encrypt(Encryption::with_passphrase(passphrase), 1);
        assert_eq!(open(&backup, None, "right").unwrap(), manifest(1));
        assert_matches!(open(&backup, None, "wrong"), Err(BackupError::WrongPassphrase));
        assert_matches!(open(&backup, None, ""), Err(BackupError::EmptyPassphrase));
        let identity = Identity::generate();
        assert_matches!(
            open(&backup, Some(&identity), ""),
            Err(BackupError::NeedsPassphrase)
        );
    }

    #[test]
    fn only_the_right_private_key_opens_a_backup() {
        let (identity, other) = (Identity::generate(), Identity::generate());
        let backup = encrypt_to(&identity, 1);
        assert_eq!(open(&backup, Some(&identity), "").unwrap(), manifest(1));
        assert_matches!(open(&backup, Some(&other), ""), Err(BackupError::WrongIdentity));
        assert_matches!(open(&backup, None, ""), Err(BackupError::NeedsIdentity));
    }

    #[test]
    fn rejects_a_truncated_or_altered_backup() {
        let identity = Identity::generate();
        let backup = encrypt_to(&identity, 1);
        // The last chunk is the rest of the plaintext and a 16-byte tag. Without it the file ends at a chunk
        // boundary.
        let last_chunk = manifest(1).to_line().len() + SNAPSHOT.len() - 65_536 + 16;
        let mut altered = backup.clone();
        altered[30_000] ^= 1;
        let truncated = [1, last_chunk, 50_000].map(|missing| &backup[..backup.len() - missing]);
        for damaged in truncated.into_iter().chain([altered.as_slice()]) {
            assert_matches!(open(damaged, Some(&identity), ""), Err(BackupError::Damaged));
        }
        assert_matches!(open(&[b'x'; 500], None, ""), Err(BackupError::NotABackup));
    }

    #[test]
    fn refuses_an_endless_or_expensive_header() {
        let no_prompt = || unreachable!();
        let zeros = read(
            "/dev/zero".as_ref(),
            KeyFiles::default(),
            no_prompt,
            &mut std::io::sink(),
        );
        assert_matches!(zeros, Err(BackupError::NotABackup));
        let endless = format!("age-encryption.org/v1\n{}", "-> a\n\n".repeat(100_000));
        assert_matches!(open(endless.as_bytes(), None, ""), Err(BackupError::Damaged));
        let (salt, key) = ("A".repeat(22), "A".repeat(43));
        let expensive = format!("age-encryption.org/v1\n-> scrypt {salt} 22\n{key}\n--- {key}\n{key}");
        assert_matches!(
            open(expensive.as_bytes(), None, "any"),
            Err(BackupError::ExcessiveWork(22))
        );
    }

    #[test]
    fn newer_backup_error_names_the_required_release() {
        let identity = Identity::generate();
        let error = open(&encrypt_to(&identity, level::CURRENT + 1), Some(&identity), "").unwrap_err();
        assert!(error.to_string().contains("install 9.0.0 or newer"), "{error}");
    }
}
