//! Reads text from a file or standard input, up to a size limit. Devices and pipes are allowed, and may never end.

use std::io::{self, BufRead, Read};

/// Maximum size of a token, a password or a URL.
pub(crate) const CREDENTIAL_BYTES_MAX: usize = 64 * 1024;

/// Reads to the end. Fails if there are more than `bytes_max` bytes.
pub(crate) fn read_text(reader: impl Read, bytes_max: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    checked_text(bytes, bytes_max)
}

/// Reads one line, with its line ending. Fails if it has more than `bytes_max` bytes.
pub(crate) fn read_line(reader: impl BufRead, bytes_max: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.take(bytes_max as u64 + 1).read_until(b'\n', &mut bytes)?;
    checked_text(bytes, bytes_max)
}

fn checked_text(bytes: Vec<u8>, bytes_max: usize) -> io::Result<String> {
    if bytes.len() > bytes_max {
        return Err(io::Error::other(format!(
            "it is too large, the limit is {bytes_max} bytes"
        )));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{read_line, read_text};

    #[test]
    fn stops_at_the_limit() {
        assert_eq!(read_text(&b"a\nb"[..], 3).unwrap(), "a\nb");
        assert_eq!(read_line(&b"a\nlong"[..], 3).unwrap(), "a\n");
        let endless = || io::BufReader::new(io::repeat(b'a'));
        for result in [read_text(endless(), 3), read_line(endless(), 3)] {
            assert_eq!(
                result.unwrap_err().to_string(),
                "it is too large, the limit is 3 bytes"
            );
        }
    }
}
