//! Reads the name, the `VERSION-REVISION` and the architecture from inside a `.deb` or an `.rpm`.

use std::io::{self, Read};

use flate2::read::GzDecoder;

use super::package::PackageFormat;

/// Both formats have their metadata before their files.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// Returns `None` for a file of another format.
pub(super) fn read(file: impl Read) -> Option<(PackageFormat, [String; 3])> {
    let mut start = Vec::new();
    file.take(HEADER_BYTES_MAX).read_to_end(&mut start).ok()?;
    match start.strip_prefix(b"!<arch>\n") {
        Some(members) => Some((PackageFormat::Deb, deb_fields(members)?)),
        None => Some((PackageFormat::Rpm, rpm_fields(&start)?)),
    }
}

/// The archive's first member has 4 bytes, and its second has the control file. Each follows a header of 60 bytes.
fn deb_fields(members: &[u8]) -> Option<[String; 3]> {
    let mut archive = tar::Archive::new(GzDecoder::new(members.get(60 + 4 + 60..)?));
    let mut entries = archive.entries().ok()?.map_while(Result::ok);
    let control = entries.find(|entry| entry.path().is_ok_and(|path| path.ends_with("control")))?;
    let control = io::read_to_string(control.take(HEADER_BYTES_MAX)).ok()?;
    let field = |key| {
        Some(
            control
                .lines()
                .find_map(|line| line.strip_prefix(key))?
                .trim()
                .to_owned(),
        )
    };
    Some([field("Package:")?, field("Version:")?, field("Architecture:")?])
}

/// A lead of 96 bytes precedes two headers, of which the first has the signatures. A header has 16 bytes with its counts,
/// an index of 16 bytes for each tag, and the values.
fn rpm_fields(file: &[u8]) -> Option<[String; 3]> {
    file.strip_prefix(b"\xed\xab\xee\xdb")?;
    let number = |at: usize| Some(u32::from_be_bytes(*file.get(at..)?.first_chunk()?) as usize);
    let values_of = |header: usize| Some(header + 16 + 16 * number(header + 8)?);
    let header = (values_of(96)? + number(96 + 12)?).next_multiple_of(8);
    let values = values_of(header).filter(|values| *values < file.len())?;
    let text = |tag| {
        let entry = (header + 16..values)
            .step_by(16)
            .find(|entry| number(*entry) == Some(tag))?;
        let value = file
            .get(values + number(entry + 8)?..)?
            .split(|byte| *byte == 0)
            .next()?;
        String::from_utf8(value.to_vec()).ok()
    };
    Some([
        text(1000)?,
        format!("{}-{}", text(1001)?, text(1002)?),
        text(1022)?,
    ])
}
