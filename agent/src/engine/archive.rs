//! Detects a tar archive that was cut short. After an error, the Engine still ends its response normally.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{EngineError, EngineStream};

const BLOCK_BYTES: usize = 512;

/// Passes the chunks on, and fails unless they end with two blocks of zeros.
pub(crate) fn whole_archive(chunks: EngineStream<Bytes>) -> EngineStream<Bytes> {
    let checked = stream::try_unfold(
        (chunks, 0_usize, 0_usize),
        |(mut chunks, offset, zeros)| async move {
            match chunks.try_next().await? {
                Some(chunk) => {
                    let last_data = chunk.iter().rev().position(|byte| *byte != 0);
                    let zeros = last_data.unwrap_or(zeros.saturating_add(chunk.len()));
                    let offset = (offset + chunk.len()) % BLOCK_BYTES;
                    Ok(Some((chunk, (chunks, offset, zeros))))
                }
                None if offset == 0 && zeros >= 2 * BLOCK_BYTES => Ok(None),
                None => Err(EngineError::Rejected(
                    "the Engine's archive ended early: see the node's journal, and try again".to_owned(),
                )),
            }
        },
    );
    checked.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepts_only_an_archive_with_its_end() {
        let archive = [[1_u8; 512], [0; 512], [0; 512], [1; 512]].concat();
        for length in [0, 512, 1_024, 1_535, 1_536, 1_600] {
            let chunks: Vec<_> = archive[..length]
                .chunks(100)
                .map(Bytes::copy_from_slice)
                .collect();
            let result: Result<Vec<_>, _> = whole_archive(stream::iter(chunks).map(Ok).boxed())
                .try_collect()
                .await;
            assert_eq!(result.is_ok(), length == 1_536, "{length}");
        }
    }
}
