//! Copies files to and from a container.
//!
//! The Engine locks a container while it reads or writes an archive, which holds up its health checks and its stop. Each
//! archive therefore passes through a spool, so that a slow client cannot prolong that. An interrupted upload also changes
//! no file.

use std::io::Read;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, anyhow, bail, ensure};
use futures::TryStreamExt as _;
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::spool::Spool;
use crate::engine::{Engine, PathKind};
use crate::session::bulk::{BulkInput, Responder};

/// The file systems that the runtime mounts in every container.
const VIRTUAL_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];

pub(super) struct ContainerFiles<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) container: &'a str,
    pub(super) mounts: Vec<Mount>,
}

impl ContainerFiles<'_> {
    /// Sends a file or directory as a tar archive.
    pub(super) async fn send(&self, path: &str, follow_link: bool, out: &Responder) -> Result<()> {
        let (real, kind) = self.resolve(path, follow_link).await?;
        ensure!(kind.is_some(), "{path} does not exist in the task's container");
        let mut spool = Spool::new(self.engine.info().await?.root_dir);
        let mut archive = self
            .engine
            .read_path(self.container, &real.to_string_lossy())
            .await?;
        out.open().await?;
        while let Some(bytes) = archive.try_next().await? {
            spool.write(&bytes).await?;
        }
        let mut chunks = spool.into_chunks().await?;
        while let Some(chunk) = chunks.try_next().await? {
            out.chunk(chunk.into(), false).await?;
        }
        Ok(())
    }

    /// Reports the state of `path`, and then extracts the client's archive into it, or else into its parent.
    pub(super) async fn receive(
        &self,
        path: &str,
        out: &Responder,
        mut input: mpsc::Receiver<BulkInput>,
    ) -> Result<()> {
        let (mut directory, kind) = self.resolve(path, true).await?;
        let found = wire::PathFound {
            exists: kind.is_some(),
            is_directory: kind == Some(PathKind::Directory),
            name: directory
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
        };
        if !found.is_directory {
            directory.pop();
        }
        out.open().await?;
        out.send(Up::PathFound(found)).await?;
        let mut spool = Spool::new(self.engine.info().await?.root_dir);
        loop {
            match input.recv().await {
                Some(BulkInput::Chunk(bytes)) => spool.write(&bytes).await?,
                Some(BulkInput::End) => break,
                _ => bail!("the upload was interrupted"),
            }
        }
        let (reader, mounts, base) = (spool.reader().await?, self.mounts.clone(), directory.clone());
        spawn_blocking(move || check_archive(reader, &mounts, &base)).await??;
        let archive = spool.into_chunks().await?;
        Ok(self
            .engine
            .write_path(self.container, &directory.to_string_lossy(), archive)
            .await?)
    }

    /// Follows the symbolic links of a path, and returns the result with its type. Only the last component may be missing.
    async fn resolve(&self, path: &str, follow_last: bool) -> Result<(PathBuf, Option<PathKind>)> {
        let (mut real, mut kind) = (PathBuf::from("/"), Some(PathKind::Directory));
        for component in Path::new(path).components() {
            if let Some(PathKind::Link(target)) = kind {
                (real, kind) = self.stat(target.into()).await?;
            }
            if kind != Some(PathKind::Directory) {
                check_reachable(&self.mounts, Path::new(path))?;
                check_reachable(&self.mounts, &real)?;
                bail!("{} is not a directory in the task's container", real.display());
            }
            match component {
                Component::Normal(name) => real.push(name),
                Component::ParentDir => drop(real.pop()),
                _ => continue,
            }
            (real, kind) = self.stat(real).await?;
        }
        if let (Some(PathKind::Link(target)), true) =
            (&kind, follow_last || path.ends_with('/') || path.ends_with("/."))
        {
            (real, kind) = self.stat(target.into()).await?;
        }
        check_reachable(&self.mounts, &real)?;
        Ok((real, kind))
    }

    async fn stat(&self, path: PathBuf) -> Result<(PathBuf, Option<PathKind>)> {
        let kind = self
            .engine
            .stat_path(self.container, &path.to_string_lossy())
            .await?;
        Ok((path, kind))
    }
}

/// Fails for a path in memory. The Engine would report success, and use the directory that the mount hides.
fn check_reachable(mounts: &[Mount], path: &Path) -> Result<()> {
    let own = mounts.iter().map(|mount| {
        (
            mount.destination.as_str(),
            matches!(mount.kind, MountKind::Tmpfs { .. }),
        )
    });
    let above = VIRTUAL_MOUNTS
        .map(|point| (point, true))
        .into_iter()
        .chain(own)
        .filter(|(point, _)| path.starts_with(point));
    match above.max_by_key(|(point, _)| point.len()) {
        Some((point, true)) => bail!(
            "{point} is a file system in memory, which the Docker Engine cannot copy to or from: use another directory, or `shoal exec -i` with cat or tar"
        ),
        _ => Ok(()),
    }
}

/// Fails unless the archive is complete and all its files can be stored. The Engine would extract a part of it.
fn check_archive(reader: impl Read, mounts: &[Mount], directory: &Path) -> Result<()> {
    let incomplete =
        |_| anyhow!("the input is not a complete, uncompressed tar archive; no file was changed");
    let mut archive = tar::Archive::new(reader);
    for entry in archive.entries()? {
        let entry = entry.map_err(incomplete)?;
        if !entry.header().entry_type().is_dir() {
            let path = entry.path()?;
            check_reachable(mounts, &directory.join(path.strip_prefix("/").unwrap_or(&path)))?;
        }
    }
    // The entries end at the first of two blocks of zeros, or at the end of the input.
    archive.into_inner().read_exact(&mut [0; 512]).map_err(incomplete)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(path: &str) -> Vec<u8> {
        let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(600);
        builder.append_data(&mut header, path, &[1; 600][..]).unwrap();
        builder.into_inner().unwrap()
    }

    #[test]
    fn upload_must_be_whole_and_stay_out_of_memory() {
        let check = |bytes: &[u8]| check_archive(bytes, &[], Path::new("/"));
        let whole = archive("srv/a");
        check(&whole).unwrap();
        for length in [0, 100, 700, 1_536, 2_048] {
            assert!(check(&whole[..length]).is_err(), "{length}");
        }
        assert!(
            check(&archive("./dev/shm/a"))
                .unwrap_err()
                .to_string()
                .contains("in memory")
        );
    }
}
