//! What the lagging consumer is behind by, and what is written behind it.
//!
//! ```text
//!  an hour of this load   s0 s1 s2 .. s9999 s0 s1 ..    the consumer's records lie far apart
//!  or so many bytes       s0 s200 s400 .. s0 s200 ..    of its own streams: they lie side by side
//!  then the cover         c c c c ..                    so that no log server has the backlog in memory
//! ```

use anyhow::Result;
use client::async_client::Client;
use common::StreamId;

use super::lagging::Backlog;
use super::{FanoutArgs, pull};
use crate::streams::ensure_streams;

/// Commits of the consumer's own streams on their way at once. Few, so that versions are of a few commits, as
/// an hour of commits that come one by one makes them: many would be joined into versions of up to 1 MiB, and
/// a version is answered whole.
const OWN_WRITES_MAX: usize = 2;

/// Writes the backlog of the consumer whose streams are `own`, and the cover.
pub(super) async fn write(
    client: &Client,
    args: &FanoutArgs,
    streams: &[StreamId],
    own: &[StreamId],
) -> Result<Backlog> {
    let start = client.read_version().await?;
    let together = (pull::BATCH_RECORDS, pull::WRITES_MAX);
    if let Some(bytes) = args.backlog_bytes {
        let one_by_one = (own.len() as u64, OWN_WRITES_MAX);
        pull::write(client, own, (bytes, args.size), one_by_one).await?;
    } else {
        let bytes = args.behind_seconds * args.rate * args.size as u64;
        pull::write(client, streams, (bytes, args.size), together).await?;
    }
    let until = client.read_version().await?;
    let cover = ensure_streams(client, &["bench/fanout-cover".to_owned()]).await?;
    pull::write(client, &cover, (args.cover_bytes, args.size), together).await?;
    Ok(Backlog { streams: own.to_vec(), start, until })
}
