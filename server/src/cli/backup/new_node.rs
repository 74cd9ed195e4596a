//! Writes the log, identity and register of a restored node, whatever the source.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use common::archive::{ArchivedBlock, Eviction};
use common::durable::create_dir_all;
use common::register::{Generation, RegisterState};
use common::{Epoch, FENCE_JUMP_VERSIONS, NodeId, Version, WallTime};
use logserver::format::meta::StreamTrim;
use logserver::open_read_only;
use logserver::salvage::{RestoredLog, Target};
use tokio::sync::mpsc;

use crate::host::create_identity;
use crate::register::{RegisterOptions, replace};

/// A backup or an archive.
pub(super) trait LogSource {
    /// The next whole versions, by version and then by stream.
    async fn next_blocks(&mut self) -> Result<Option<Vec<ArchivedBlock>>>;

    /// Called after the last blocks.
    fn end(&self) -> LogEnd;
}

pub(super) struct LogEnd {
    pub(super) version: Version,
    pub(super) served_at: WallTime,
    pub(super) trims: Vec<StreamTrim>,
    pub(super) evictions: Vec<Eviction>,
}

enum Part {
    Blocks(Vec<ArchivedBlock>),
    End(LogEnd),
}

/// Returns the size of the blocks.
pub(super) async fn write_node(
    directory: &Path,
    epoch: Epoch,
    source: &mut impl LogSource,
) -> Result<u64> {
    let node = create_identity(directory)?;
    let target = Target { node, path: directory.join("log") };
    let (parts, queue) = mpsc::channel(1);
    // On a thread of its own, so that downloads continue while a segment is written.
    let writer = tokio::task::spawn_blocking(move || {
        write_log(&target, epoch, queue)
            .with_context(|| format!("restore_failed: {}", target.path.display()))
    });
    let downloaded = download(source, parts).await;
    let written = writer.await?;
    let bytes = downloaded?;
    let state = register(node, epoch, written?).encode();
    replace(&RegisterOptions::default(), directory, state).await.context("restore_failed")?;
    Ok(bytes)
}

/// Ends early if the writer has failed, which then has the error.
async fn download(source: &mut impl LogSource, parts: mpsc::Sender<Part>) -> Result<u64> {
    let mut bytes = 0;
    while let Ok(room) = parts.reserve().await {
        let Some(blocks) = source.next_blocks().await? else {
            room.send(Part::End(source.end()));
            break;
        };
        bytes += blocks.iter().map(|block| block.body.len() as u64).sum::<u64>();
        room.send(Part::Blocks(blocks));
    }
    Ok(bytes)
}

/// Checks that the log opens, and returns its last version.
fn write_log(target: &Target, epoch: Epoch, mut queue: mpsc::Receiver<Part>) -> Result<Version> {
    create_dir_all(&target.path)?;
    let mut log = RestoredLog::new(target, epoch);
    let end = loop {
        let blocks = match queue.blocking_recv() {
            Some(Part::Blocks(blocks)) => blocks,
            Some(Part::End(end)) => break end,
            None => bail!("the download has ended early"),
        };
        for batch in blocks.chunk_by(|one, next| one.version == next.version) {
            let bodies = batch.iter().map(|block| (block.entry, block.body.clone())).collect();
            log.append(batch[0].version, batch[0].commit_time, bodies)?;
        }
    };
    log.set_evictions(end.evictions);
    let last = log.finish(end.trims, end.version, end.served_at)?;
    open_read_only(&target.path, target.node).map_err(|halt| anyhow!(halt.detail))?;
    Ok(last)
}

/// A register from which the first recovery keeps everything through `end`.
fn register(node: NodeId, epoch: Epoch, end: Version) -> RegisterState {
    let generation = Generation {
        epoch,
        first_epoch: epoch,
        begin: end.minus_saturating(FENCE_JUMP_VERSIONS),
        end: None,
        log_servers: vec![node],
        absent: Vec::new(),
        replication: 1,
    };
    RegisterState { epoch, generations: vec![generation], ..RegisterState::empty() }
}
