//! Rewrites the output of `docker save`, so that loading it creates one given tag and no other.
//!
//! An archive names its own tags, and the Engine moves existing tags to the loaded images. Checking those names would
//! not be enough, because two parsers can disagree about a crafted archive. The rewrite therefore copies only the
//! layers and the image's configuration, under headers of its own, and ends with a manifest of its own.
//!
//! Without that manifest the Engine loads nothing, so it is withheld if a file is missing or does not match the digest in
//! its name. The containerd image store would accept such an archive, and fail only when it creates a container.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use shoal_proto::digest::Digest;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use tar::{EntryType, Header, PaxExtensions};
use tonic::Status;

use crate::rpc::ResponseStream;

/// Size of a tar header. File contents are padded to a multiple of it.
const BLOCK_BYTES: usize = 512;
const MANIFEST: &str = "manifest.json";
const MANIFEST_BYTES_MAX: u64 = 1 << 20;
const PAX_BYTES_MAX: u64 = 1 << 16;
const FILES_MAX: usize = 10_000;

/// The reason why an archive is invalid.
#[derive(Debug, thiserror::Error)]
enum ArchiveError {
    #[error(transparent)]
    Header(#[from] std::io::Error),
    #[error("the content of {0} is corrupt")]
    Corrupt(Digest),
    #[error("it has more than {FILES_MAX} files")]
    TooManyFiles,
    #[error("it is truncated")]
    Truncated,
    #[error("expected an uncompressed tar file with a {MANIFEST} for exactly one image")]
    NotOneImage,
    #[error("it lacks {0}")]
    MissingFile(String),
}

/// Returns the rewritten archive. It ends with an error, and without a manifest, if `archive` is invalid.
pub(crate) fn with_only_tag(archive: ResponseStream<Vec<u8>>, tag: String) -> ResponseStream<Vec<u8>> {
    let mut rewriter = Rewriter::default();
    let chunks_then_end = archive.map_ok(Some).chain(stream::iter([Ok(None)]));
    let rewritten = chunks_then_end.map(move |chunk| {
        let output = match chunk? {
            Some(bytes) => rewriter.push(&bytes),
            None => rewriter.finish(&tag),
        };
        let output = output.map_err(|problem| {
            Status::invalid_argument(format!("the image archive is invalid: {problem}"))
        })?;
        let chunks: Vec<_> = output
            .chunks(CHUNK_BYTES_MAX)
            .map(|chunk| Ok(chunk.to_vec()))
            .collect();
        Ok::<_, Status>(stream::iter(chunks))
    });
    rewritten.try_flatten().boxed()
}

/// One image in `manifest.json`, without its tags.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManifestEntry {
    config: String,
    layers: Vec<String>,
}

/// Where the content of the current archive entry goes.
#[derive(Clone, Copy, Default)]
enum Destination {
    #[default]
    Discard,
    Output,
    Manifest,
    Pax,
}

/// A streaming tar filter. A tar file is a series of entries, each a header block followed by its padded
/// content. Input chunks may end anywhere, so this holds the position within the current entry.
#[derive(Default)]
struct Rewriter {
    /// The start of the next header.
    header: Vec<u8>,
    /// The remaining length of the current entry, with its padding.
    remaining: u64,
    destination: Destination,
    /// The content of the archive's own `manifest.json`, with its padding.
    manifest: Vec<u8>,
    /// The PAX records that describe the next entry. They have its size if that is 8 GiB or more.
    pax: Vec<u8>,
    /// The check of the current entry, if its name is its digest.
    checksum: Option<Checksum>,
    /// The paths in the output.
    copied: BTreeSet<String>,
}

struct Checksum {
    expected: Digest,
    hasher: Sha256,
    /// The remaining length of the content, without its padding.
    remaining: u64,
}

impl Checksum {
    /// Returns `None` for `ID/layer.tar`, whose id is no digest. The Engine verifies such a layer while it saves it.
    fn for_entry(path: &str, size: u64) -> Option<Self> {
        let name = path
            .strip_prefix("blobs/sha256/")
            .or_else(|| path.strip_suffix(".json"))?;
        Some(Self {
            expected: format!("sha256:{name}").parse().ok()?,
            hasher: Sha256::new(),
            remaining: size,
        })
    }

    fn update(&mut self, padded: &[u8]) {
        let content = &padded[..self.remaining.min(padded.len() as u64) as usize];
        self.hasher.update(content);
        self.remaining -= content.len() as u64;
    }

    fn verify(self) -> Result<(), ArchiveError> {
        match Digest::from_bytes(self.hasher.finalize().into()) == self.expected {
            true => Ok(()),
            false => Err(ArchiveError::Corrupt(self.expected)),
        }
    }
}

impl Rewriter {
    /// Consumes the next bytes of the archive, and returns the next bytes of the output.
    fn push(&mut self, mut input: &[u8]) -> Result<Vec<u8>, ArchiveError> {
        let mut output = Vec::new();
        while !input.is_empty() {
            // Between entries, collect the next header. Within an entry, copy its content to its destination.
            let (needed_bytes, buffer) = match (self.remaining, self.destination) {
                (0, _) => ((BLOCK_BYTES - self.header.len()) as u64, Some(&mut self.header)),
                (remaining, Destination::Output) => (remaining, Some(&mut output)),
                (remaining, Destination::Manifest) => (remaining, Some(&mut self.manifest)),
                (remaining, Destination::Pax) => (remaining, Some(&mut self.pax)),
                (remaining, Destination::Discard) => (remaining, None),
            };
            let (consumed, rest) = input.split_at(needed_bytes.min(input.len() as u64) as usize);
            if let Some(buffer) = buffer {
                buffer.extend_from_slice(consumed);
            }
            input = rest;
            if let Some(checksum) = &mut self.checksum {
                checksum.update(consumed);
            }
            self.remaining = self.remaining.saturating_sub(consumed.len() as u64);
            if self.header.len() == BLOCK_BYTES {
                let block = std::mem::take(&mut self.header);
                self.start_entry(Header::from_byte_slice(&block), &mut output)?;
            }
            if let Some(checksum) = self.checksum.take_if(|checksum| checksum.remaining == 0) {
                checksum.verify()?;
            }
        }
        Ok(output)
    }

    /// Chooses the destination of the entry that `header` begins, and writes a new header if it is copied.
    fn start_entry(&mut self, header: &Header, output: &mut Vec<u8>) -> Result<(), ArchiveError> {
        // Empty blocks mark the end of the archive.
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        let path = String::from_utf8_lossy(&header.path_bytes()).into_owned();
        let size = pax_size(&std::mem::take(&mut self.pax)).map_or_else(|| header.entry_size(), Ok)?;
        self.remaining = size
            .checked_next_multiple_of(BLOCK_BYTES as u64)
            .ok_or(std::io::Error::from(std::io::ErrorKind::FileTooLarge))?;
        self.destination = Destination::Discard;
        let link = header
            .link_name_bytes()
            .map(|link| String::from_utf8_lossy(&link).into_owned());
        match (header.entry_type(), link) {
            (EntryType::Regular, _) if path == MANIFEST && size <= MANIFEST_BYTES_MAX => {
                self.manifest.clear();
                self.destination = Destination::Manifest;
            }
            (EntryType::XHeader, _) if size <= PAX_BYTES_MAX => self.destination = Destination::Pax,
            (EntryType::Regular, _) if is_content(&path) => {
                output.extend(new_header(&path, size, None)?.as_bytes());
                self.destination = Destination::Output;
                self.checksum = Checksum::for_entry(&path, size);
                self.copied.insert(path);
            }
            // Engines before version 25 store a repeated layer as a link to its first copy.
            (EntryType::Symlink, Some(link))
                if is_content(&path) && link.strip_prefix("../").is_some_and(is_content) =>
            {
                output.extend(new_header(&path, 0, Some(&link))?.as_bytes());
                self.copied.insert(path);
            }
            _ => {}
        }
        if self.copied.len() > FILES_MAX {
            return Err(ArchiveError::TooManyFiles);
        }
        Ok(())
    }

    /// Returns the new manifest and the end of the archive.
    fn finish(&self, tag: &str) -> Result<Vec<u8>, ArchiveError> {
        if self.remaining > 0 || !self.header.is_empty() {
            return Err(ArchiveError::Truncated);
        }
        let unpadded = self.manifest.split(|byte| *byte == 0).next().unwrap_or_default();
        let [entry]: [ManifestEntry; 1] =
            serde_json::from_slice(unpadded).map_err(|_| ArchiveError::NotOneImage)?;
        let mut needed = entry.layers.iter().chain([&entry.config]);
        if let Some(missing) = needed.find(|path| !self.copied.contains(*path)) {
            return Err(ArchiveError::MissingFile(missing.clone()));
        }
        let manifest =
            serde_json::json!([{"Config": entry.config, "RepoTags": [tag], "Layers": entry.layers}])
                .to_string();
        let header = new_header(MANIFEST, manifest.len() as u64, None)?;
        let mut output = [header.as_bytes(), manifest.as_bytes()].concat();
        output.resize(output.len().next_multiple_of(BLOCK_BYTES) + 2 * BLOCK_BYTES, 0);
        Ok(output)
    }
}

fn pax_size(records: &[u8]) -> Option<u64> {
    let mut records = PaxExtensions::new(records).map_while(Result::ok);
    records
        .find(|record| record.key() == Ok("size"))?
        .value()
        .ok()?
        .parse()
        .ok()
}

/// Returns whether `path` is that of a layer or a configuration. Those are named by a SHA-256 digest.
fn is_content(path: &str) -> bool {
    let name = path
        .strip_prefix("blobs/sha256/")
        .or_else(|| path.strip_suffix("/layer.tar"));
    let name = name.or_else(|| path.strip_suffix(".json")).unwrap_or_default();
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn new_header(path: &str, size: u64, link: Option<&str>) -> std::io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_path(path)?;
    header.set_size(size);
    header.set_mode(0o644);
    header.set_entry_type(if link.is_some() {
        EntryType::Symlink
    } else {
        EntryType::Regular
    });
    link.map_or(Ok(()), |link| header.set_link_name(link))?;
    header.set_cksum();
    Ok(header)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use futures::{StreamExt as _, TryStreamExt as _, stream};

    use super::{Digest, new_header, with_only_tag};

    fn blob_path(content: &str) -> String {
        format!("blobs/{}", Digest::of(content.as_bytes())).replace(':', "/")
    }

    /// Builds a tar file from (path, content, symlink target) entries.
    fn archive(entries: &[(&str, &str, Option<&str>)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, content, link) in entries {
            let header = new_header(path, content.len() as u64, *link).unwrap();
            builder.append(&header, content.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// Rewrites an archive that arrives in small chunks, and returns the paths and contents of the result.
    async fn rewrite(archive: &[u8]) -> Result<Vec<(String, String)>, String> {
        let chunks: Vec<_> = archive.chunks(300).map(|chunk| Ok(chunk.to_vec())).collect();
        let output = with_only_tag(stream::iter(chunks).boxed(), "web:1".to_owned())
            .try_concat()
            .await;
        let output = output.map_err(|status| status.message().to_owned())?;
        let mut archive = tar::Archive::new(output.as_slice());
        let read = |entry: std::io::Result<tar::Entry<'_, &[u8]>>| {
            let (mut entry, mut content) = (entry.unwrap(), String::new());
            entry.read_to_string(&mut content).unwrap();
            (entry.path().unwrap().display().to_string(), content)
        };
        Ok(archive.entries().unwrap().map(read).collect())
    }

    #[tokio::test]
    async fn keeps_the_content_and_drops_every_source_of_other_tags() {
        let content = "x".repeat(1_000);
        let (blob, layer) = (blob_path(&content), format!("{}/layer.tar", "b".repeat(64)));
        let (repeated, link) = (format!("{}/layer.tar", "c".repeat(64)), format!("../{layer}"));
        // `db:1` to `db:4` are foreign tags, in each place where an archive can declare one. The last two
        // entries are symlinks that are not layer links, and must be dropped.
        let input = archive(&[
            (
                "manifest.json",
                &format!(
                    r#"[{{"Config":"{blob}","RepoTags":["db:1"],"repotags":["db:2"],"Layers":["{layer}"]}}]"#
                ),
                None,
            ),
            ("index.json", "db:3", None),
            ("repositories", "db:4", None),
            (&blob, &content, None),
            (&layer, "y", None),
            (&repeated, "", Some(&link)),
            ("oci-layout", "", Some(&blob)),
            (&format!("{}.json", "d".repeat(64)), "", Some("manifest.json")),
        ]);
        let manifest = &format!(r#"[{{"Config":"{blob}","RepoTags":["web:1"],"Layers":["{layer}"]}}]"#);
        let mut output = rewrite(&input).await.unwrap();
        let (path, json) = output.pop().unwrap();
        let parse = |text| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert_eq!((path.as_str(), parse(&json)), ("manifest.json", parse(manifest)));
        assert_eq!(
            output,
            [
                (blob, content),
                (layer, "y".to_owned()),
                (repeated, String::new())
            ]
        );
    }

    #[tokio::test]
    async fn size_in_a_pax_record_overrides_the_header() {
        let content = "x".repeat(1_000);
        let blob = blob_path(&content);
        let mut builder = tar::Builder::new(Vec::new());
        builder
            .append_pax_extensions([("size", b"1000".as_slice())])
            .unwrap();
        builder
            .append(&new_header(&blob, 0, None).unwrap(), content.as_bytes())
            .unwrap();
        let manifest = format!(r#"[{{"Config":"{blob}","Layers":[]}}]"#);
        let header = new_header("manifest.json", manifest.len() as u64, None).unwrap();
        builder.append(&header, manifest.as_bytes()).unwrap();
        let output = rewrite(&builder.into_inner().unwrap()).await.unwrap();
        assert_eq!(output[0], (blob, content));
    }

    #[tokio::test]
    async fn rejects_an_archive_without_exactly_one_whole_image() {
        let entry = r#"{"Config":"c","Layers":[]}"#;
        let (one_image, two_images) = (format!("[{entry}]"), format!("[{entry},{entry}]"));
        for (input, expected) in [
            (
                archive(&[("manifest.json", &two_images, None)]),
                "exactly one image",
            ),
            (archive(&[]), "exactly one image"),
            (
                archive(&[("manifest.json", &one_image, None)])[..600].to_vec(),
                "truncated",
            ),
            (vec![0x1f; 2_048], "invalid"),
            (archive(&[("manifest.json", &one_image, None)]), "it lacks c"),
            (archive(&[(&blob_path("good"), "evil", None)]), "is corrupt"),
            (archive(&[(&blob_path("good"), "", None)]), "is corrupt"),
        ] {
            let error = rewrite(&input).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
