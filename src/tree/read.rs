//! Sends any number of reads in pipelined batches, for `walk` and live views.

use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};

use super::{MAX_IN_FLIGHT, READS_PER_REQUEST};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, Read, ReadReply, ZkPath};

/// The path of a read, and its reply.
type PathReply = (ZkPath, Result<ReadReply, Error>);

/// Returns the replies to `reads`, in order. An outer error means that a whole batch has failed.
pub(crate) fn read(conn: &dyn Conn, reads: Vec<Read>) -> BoxStream<'_, Result<PathReply, Error>> {
    // `chunks` allocates the whole batch in advance, and rejects a size of 0.
    let batch_size = reads.len().clamp(1, READS_PER_REQUEST);
    stream::iter(reads)
        .chunks(batch_size)
        .map(move |batch| read_batch(conn, batch))
        .buffered(MAX_IN_FLIGHT)
        .map_ok(|replies| stream::iter(replies).map(Ok))
        .try_flatten()
        .boxed()
}

async fn read_batch(conn: &dyn Conn, reads: Vec<Read>) -> Result<Vec<PathReply>, Error> {
    let paths: Vec<ZkPath> = reads.iter().map(|read| read.path().clone()).collect();
    let replies = conn.read_many(reads).await?;
    Ok(paths.into_iter().zip(replies).collect())
}
