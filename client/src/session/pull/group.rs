//! The requests of one group of a puller's streams, and the validation of their responses.

use std::collections::VecDeque;
use std::sync::Arc;

use common::message::Pulled as PulledMessage;
use common::{Code, Endpoint, Filter, StreamId, Version};

use super::state::Group;
use crate::session::ids::Key;
use crate::{Batch, Block, Error};

impl Group {
    pub(super) const fn new(source: Endpoint, streams: Vec<StreamId>, through: Version) -> Self {
        Self {
            source,
            streams,
            through,
            fetched: VecDeque::new(),
            fetched_bytes: 0,
            request: None,
            next: None,
            asked_want: Version::ZERO,
        }
    }

    pub(super) fn take_requests(&mut self) -> impl Iterator<Item = Key> + use<> {
        let asked = [self.request.take(), self.next.take()];
        asked.into_iter().flatten().map(|asked| asked.key)
    }

    /// The first request whose response has not been announced.
    pub(super) fn waiting(&self) -> Option<Key> {
        let mut asked = [self.request, self.next].into_iter().flatten();
        asked.find(|asked| asked.announced.is_none()).map(|asked| asked.key)
    }

    /// The version after which the next request starts; `None` if that is unknown or two are outstanding.
    pub(super) fn unasked(&self) -> Option<Version> {
        match (self.request, self.next) {
            (None, _) => Some(self.through),
            (Some(request), None) => request.announced,
            (Some(_), Some(_)) => None,
        }
    }

    /// Validates and buffers a response. Returns whether the group's watermark advanced.
    pub(super) fn take(
        &mut self,
        pulled: &PulledMessage,
        filter: &Arc<Filter>,
        is_raw: bool,
    ) -> Result<bool, Error> {
        let check = if is_raw { Block::check_raw } else { Block::check };
        let corrupt = |what: String| {
            Error::new(Code::Corrupt, format!("{:?} after {}: {what}", self.source, self.through))
        };
        if pulled.after != self.through || pulled.through < self.through {
            return Err(corrupt(format!("answer {}..={}", pulled.after, pulled.through)));
        }
        let (mut at, mut entries, mut last) = (0_usize, pulled.blocks.iter(), self.through);
        let mut unpacked = 0;
        let mut batches = Vec::with_capacity(pulled.versions.len());
        for version in &pulled.versions {
            if version.version <= last || version.version > pulled.through {
                return Err(corrupt(format!(
                    "version {} is out of order after {last}",
                    version.version
                )));
            }
            last = version.version;
            let mut blocks: Vec<Block> = Vec::with_capacity(version.block_count as usize);
            for _ in 0..version.block_count {
                let entry =
                    entries.next().ok_or_else(|| corrupt("a block is missing".to_owned()))?;
                let body = pulled.payload.slice(at, entry.bytes as usize);
                let body = body.ok_or_else(|| corrupt("a block body is truncated".to_owned()))?;
                at += body.len();
                unpacked += common::packed::unpacked_bytes(&body);
                let in_order = blocks.last().is_none_or(|before| before.stream < entry.stream);
                if !in_order || self.streams.binary_search(&entry.stream).is_err() {
                    return Err(corrupt(format!("{} was not requested", entry.stream)));
                }
                blocks.push(check(version.version, version.commit_time, entry, &body, filter)?);
            }
            batches.push(Batch {
                version: version.version,
                commit_time: version.commit_time,
                blocks,
            });
        }
        if entries.next().is_some() || at != pulled.payload.len() {
            return Err(corrupt("trailing bytes after the last block".to_owned()));
        }
        let is_progress = pulled.through > self.through;
        self.through = pulled.through;
        // A block that came without its records takes room, too.
        self.fetched_bytes += unpacked + (at + pulled.blocks.len() * size_of::<Block>()) as u64;
        self.fetched.extend(batches);
        Ok(is_progress)
    }
}
