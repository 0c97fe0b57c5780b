//! `shoal cp`: copies files between this machine and a task's container, with the rules of `docker cp`.
//!
//! Files travel as a tar archive. A blocking thread packs or unpacks it, behind a channel of a few chunks.

mod pack;
mod unpack;

use std::io::{self, BufWriter, IsTerminal as _, Read, Write};
use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_client::api::task_stream::{PathFound, StreamTarget, TargetKind, TaskStream};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_terminal::render::output::pipe_state;
use shoal_text::escape;
use shoal_text::values::format_bytes;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use self::unpack::Download;
use super::warn;

pub(crate) const HELP: &str = "\
Needs the same rights as exec, and no program in the image. A directory is copied whole, and DIR/. copies its content. \
A service stands for its first running task. An upload reaches only that task, and ends with it unless the destination is in \
a volume. An interrupted transfer changes no file. For the data of a stopped service, use `shoal volume backup`.

Examples:
  shoal cp db:/backups/dump.sql .
  shoal cp ./assets web.2:/srv/www
  shoal cp web:/var/log/nginx - | tar -t";

/// Arguments of `cp`.
#[derive(Debug, Args)]
pub struct CpArgs {
    /// Keep the numeric owners of uploaded files, instead of root
    #[arg(short, long)]
    archive: bool,
    /// Copy the target of SOURCE if that is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// A local path, TASK:PATH, SERVICE:PATH, or - for a tar archive on standard input
    #[arg(value_hint = clap::ValueHint::AnyPath, value_parser = parse_location)]
    source: Location,
    /// The same; - writes a tar archive to standard output
    #[arg(value_hint = clap::ValueHint::AnyPath, value_parser = parse_location)]
    destination: Location,
}

#[derive(Debug, Clone)]
struct Location {
    /// `None` for this machine.
    task: Option<String>,
    path: String,
}

/// A local path with a colon must have a slash before it, as in `./a:b`.
fn parse_location(text: &str) -> Result<Location, &'static str> {
    let (task, path) = match text.split_once(':').filter(|(task, _)| !task.contains('/')) {
        Some((task, path)) => (Some(task.to_owned()), path.to_owned()),
        None => (None, text.to_owned()),
    };
    match path.is_empty() {
        true => Err("the path is missing, as in web:/etc/hosts"),
        false => Ok(Location { task, path }),
    }
}

impl CpArgs {
    pub(crate) fn tasks(&mut self) -> Vec<&mut String> {
        self.source
            .task
            .iter_mut()
            .chain(&mut self.destination.task)
            .collect()
    }
}

pub(crate) async fn run(session: &Session, args: CpArgs) -> anyhow::Result<Exit> {
    match (&args.source.task, &args.destination.task) {
        (Some(task), None) => download(session, task, &args).await,
        (None, Some(task)) => upload(session, task, &args).await,
        _ => Err(usage_error(
            "exactly one side must be in a task, as in `shoal cp web:/etc/hosts .`",
        )),
    }?;
    Ok(Exit::Success)
}

async fn open(
    session: &Session,
    task: &str,
    kind: TargetKind,
    follow_link: bool,
) -> anyhow::Result<TaskStream> {
    let target = StreamTarget {
        kind: Some(kind),
        follow_link,
    };
    let mut cluster = session.cluster().await?;
    let stream = cluster.task_stream(task, target, false).await?;
    session.release(cluster);
    Ok(stream)
}

async fn download(session: &Session, task: &str, args: &CpArgs) -> anyhow::Result<()> {
    let (source, destination) = (&args.source.path, &args.destination.path);
    if destination == "-" && io::stdout().is_terminal() {
        return Err(usage_error(
            "- writes a tar archive: pipe it to tar, or name a local path",
        ));
    }
    let files = (destination != "-")
        .then(|| Download::prepare(source, destination))
        .transpose()?;
    let mut stream = open(
        session,
        task,
        TargetKind::ReadPath(source.clone()),
        args.follow_link,
    )
    .await?;
    let (chunks, receiver) = mpsc::channel(4);
    let staging = files.as_ref().map(Download::staging);
    let writing = spawn_blocking(move || {
        let mut archive = ChunkReader {
            receiver,
            chunk: io::Cursor::default(),
        };
        match staging {
            Some(staging) => unpack::extract(archive, &staging),
            None => pipe_state(io::copy(&mut archive, &mut io::stdout()).and_then(|_| io::stdout().flush()))
                .map(|_| (0, Vec::new())),
        }
    });
    while let Some(chunk) = stream.output.chunk().await? {
        if chunks.send(chunk).await.is_err() {
            break;
        }
    }
    drop(chunks);
    let (bytes, warnings) = writing
        .await?
        .with_context(|| format!("cannot write {destination}"))?;
    warn(&warnings);
    if let Some(files) = files {
        let target = files.finish()?;
        report(
            bytes,
            &format!("from {} to {}", stream.started.task_name, target.display()),
        );
    }
    Ok(())
}

/// Returns a note if `reference` names a service with several tasks. The copy is done, so a failed read is no error.
async fn note_on_other_tasks(session: &Session, reference: &str) -> Option<String> {
    let row = session.cluster().await.ok()?.service(reference).await.ok()?.row;
    let (name, count) = (row.service.name, row.running);
    (count > 1)
        .then(|| format!("only one of the {count} tasks of {name} has the copy, unless they share a volume"))
}

async fn upload(session: &Session, task: &str, args: &CpArgs) -> anyhow::Result<()> {
    let (source, destination) = (&args.source.path, &args.destination.path);
    let local = match source.as_str() {
        "-" => None,
        _ => Some(
            pack::Source::open(source, args.follow_link).with_context(|| format!("cannot read {source}"))?,
        ),
    };
    let TaskStream {
        started,
        input,
        mut output,
    } = open(session, task, TargetKind::WritePath(destination.clone()), false).await?;
    let found = output.destination().await?;
    let name = entry_name(
        source,
        local.as_ref().is_some_and(pack::Source::is_directory),
        destination,
        found,
    )?;
    let keeps_owners = args.archive;
    let reading = spawn_blocking(move || {
        let mut writer = BufWriter::with_capacity(CHUNK_BYTES_MAX, ChunkWriter::new(input));
        let (bytes, warnings) = match local {
            Some(local) => local.pack(&name, keeps_owners, &mut writer)?,
            None => io::copy(&mut io::stdin(), &mut writer).map(|bytes| (bytes, Vec::new()))?,
        };
        let ChunkWriter { input, bytes: sent } =
            writer.into_inner().map_err(io::IntoInnerError::into_error)?;
        ensure!(sent > 0, "standard input is empty: pipe a tar archive to it");
        input.blocking_send(Vec::new()).ok();
        anyhow::Ok((bytes, warnings))
    });
    let (stored, read) = tokio::join!(output.chunk(), reading);
    // The failure of one side also ends the other.
    let (bytes, warnings) = match read? {
        Err(error) if error.chain().any(is_closed) => return Err(stored.err().unwrap_or(error)),
        read => read?,
    };
    stored?;
    warn(&warnings);
    warn(note_on_other_tasks(session, task).await.as_slice());
    // An archive from standard input is not parsed here, so its size includes the headers and the padding.
    let origin = if source == "-" { "of tar data " } else { "" };
    report(
        bytes,
        &format!(
            "{origin}to {}:{destination} on {}",
            started.task_name, started.node_name
        ),
    );
    Ok(())
}

/// Returns the name that the uploaded file or directory has in the archive.
fn entry_name(
    source: &str,
    is_directory: bool,
    destination: &str,
    found: PathFound,
) -> anyhow::Result<String> {
    if found.is_directory {
        return Ok(own_name(source).unwrap_or(".").to_owned());
    }
    ensure!(
        source != "-" && (is_directory || !destination.ends_with('/')) && !(is_directory && found.exists),
        "{destination} is not a directory in the task's container"
    );
    Ok(found.name)
}

/// Returns the name under which `source` is copied into a directory, or `None` if only its content is.
fn own_name(source: &str) -> Option<&str> {
    Path::new(source)
        .file_name()?
        .to_str()
        .filter(|_| !source.ends_with("/."))
}

fn report(bytes: u64, route: &str) {
    anstream::eprintln!("copied {} {}", format_bytes(bytes), escape::line(route));
}

pub(super) fn is_closed(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

pub(super) struct ChunkWriter {
    input: mpsc::Sender<Vec<u8>>,
    bytes: u64,
}

impl ChunkWriter {
    pub(super) const fn new(input: mpsc::Sender<Vec<u8>>) -> Self {
        Self { input, bytes: 0 }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        if !chunk.is_empty() && self.input.blocking_send(chunk.to_vec()).is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.bytes += chunk.len() as u64;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct ChunkReader {
    receiver: mpsc::Receiver<Vec<u8>>,
    chunk: io::Cursor<Vec<u8>>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.chunk = io::Cursor::new(self.receiver.blocking_recv().unwrap_or_default());
        }
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{pack, unpack};

    #[test]
    fn counts_the_content_and_not_the_archive() {
        let root = tempfile::tempdir().unwrap();
        let top = root.path().join("top");
        fs::create_dir(&top).unwrap();
        fs::write(top.join("a"), "12").unwrap();
        fs::write(top.join("b"), "345").unwrap();
        let mut archive: Vec<u8> = Vec::new();
        let source = pack::Source::open(top.to_str().unwrap(), false).unwrap();
        assert_eq!(source.pack("top", false, &mut archive).unwrap().0, 5);
        assert_eq!(
            unpack::extract(&archive[..], &root.path().join("copy"))
                .unwrap()
                .0,
            5
        );
    }
}
