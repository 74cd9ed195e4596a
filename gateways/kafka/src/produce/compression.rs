//! Turns compression on for the partitions whose producers or settings ask for it.
//!
//! The proxy then stores their blocks as the producers' batches, or else with zstd. The producer's codec is
//! remembered for fetches, because the topic's consumers may know no other.

use core::time::Duration;
use std::collections::BTreeMap;

use common::packed::Compression;
use common::{Offset, StreamId};

use super::plan::Incoming;
use crate::Gateway;
use crate::error::Failure;
use crate::fetch::{Encoding, Epochs};
use crate::records::{Codec, Timestamps, Verbatim};
use crate::state::State;
use crate::state::rows::CodecRow;

/// Producers with different codecs replace a partition's codec at most this often.
const CODEC_LIFETIME: Duration = Duration::from_mins(1);
/// A producer with a codec may leave a smaller batch uncompressed, because it would not shrink.
const UNCOMPRESSED_BYTES_MIN: usize = 512;
/// How long batches wait for the change.
const WAIT_TICKS: u32 = 20;
/// The pause after a failure, as during a rolling upgrade.
const RETRY_TICKS: u32 = 300;

#[derive(Default)]
struct Adjustments {
    storage: BTreeMap<StreamId, Compression>,
    codecs: BTreeMap<StreamId, Codec>,
}

impl Gateway {
    /// The batches are stored even if this fails.
    pub(super) async fn adjust_compression(&self, incoming: &[Incoming<'_>]) {
        let Adjustments { storage, codecs } = self.adjustments(&self.store.state(), incoming);
        // The state may not show a new topic yet.
        let are_known = incoming.iter().all(|of| {
            of.codec == Some(Codec::Uncompressed)
                || self.store.state().partition(of.topic, of.index).is_ok()
        });
        if (are_known && storage.is_empty() && codecs.is_empty())
            || !self.is_cluster_upgraded()
            || self.runtime.now() < self.compression_retry_at.get()
        {
            return;
        }
        let adjusted = self.store.transact(|state, changes| {
            let Adjustments { storage, codecs } = self.adjustments(state, incoming);
            for (stream, compression) in storage {
                if let Some(entry) = state.catalog.compression_change(stream, compression) {
                    changes.transaction.record(StreamId::CATALOG, &entry.to_record());
                }
            }
            codecs.iter().try_for_each(|(stream, codec)| {
                changes.put(&state.codecs, &stream.0, &CodecRow(*codec as u8))
            })
        });
        // An old proxy's refusal looks like a conflict, which is retried for long.
        let adjusted = self.runtime.timeout(self.config.tick * WAIT_TICKS, adjusted).await;
        if let Err(failure) = adjusted.unwrap_or_else(|| Err(Failure::unavailable())) {
            tracing::warn!(code = "kafka_compression_delayed", "{failure}");
            self.compression_retry_at.set(self.runtime.now().plus(self.config.tick * RETRY_TICKS));
        }
    }

    /// Keeps a committed batch for the consumers, if the topic's settings leave it unchanged.
    pub(super) fn cache_produced(&self, batch: &Incoming<'_>, stream: StreamId, base: Offset) {
        let state = self.store.state();
        if let (Some(verbatim), Some(codec)) = (batch.as_fetched(&state, stream), batch.codec) {
            let encoding = Encoding::of_producer(codec);
            self.batches.insert(stream, encoding, verbatim.at(base, Epochs::of(&state).current()));
        }
    }

    fn adjustments(&self, state: &State, incoming: &[Incoming<'_>]) -> Adjustments {
        let mut needed = Adjustments::default();
        for batch in incoming.iter().filter(|of| of.batch.is_ok()) {
            let Ok((stream, settings)) = state.partition(batch.topic, batch.index) else {
                continue;
            };
            if batch.wire_bytes as u64 > settings.number("max.message.bytes") {
                continue;
            }
            let configured = settings.codec();
            let produced = batch.codec.unwrap_or(Codec::Uncompressed);
            if configured.is_none()
                && self.replaces_codec(state, stream, produced, batch.wire_bytes)
            {
                needed.codecs.insert(stream, produced);
            }
            if configured.unwrap_or(produced) == Codec::Uncompressed {
                needed.storage.extend(configured.map(|_| (stream, Compression::None)));
                continue;
            }
            let transaction = batch.transactional_id.and_then(|id| state.transactions.get(id));
            let staging =
                transaction.filter(|of| of.row.is_open()).map(|of| StreamId(of.row.staging));
            needed
                .storage
                .extend(staging.into_iter().chain([stream]).map(|of| (of, Compression::Zstd)));
        }
        needed.storage.retain(|stream, wanted| state.catalog.compression(*stream) != *wanted);
        needed
    }

    fn replaces_codec(
        &self,
        state: &State,
        stream: StreamId,
        codec: Codec,
        batch_bytes: usize,
    ) -> bool {
        let is_compressed = codec != Codec::Uncompressed;
        let known = state.codecs.get(&stream.0).filter(|of| of.row.0 != Codec::Uncompressed as u8);
        known.map_or(is_compressed, |known| {
            known.row.0 != codec as u8
                && (is_compressed || batch_bytes >= UNCOMPRESSED_BYTES_MIN)
                && state.age_of(known, self.runtime.wall()) >= CODEC_LIFETIME
        })
    }
}

impl<'a> Incoming<'a> {
    /// The compressed batch, if consumers can get it as it is.
    pub(super) fn as_fetched(&self, state: &State, stream: StreamId) -> Option<Verbatim<'a>> {
        let codec = self.codec.filter(|codec| *codec != Codec::Uncompressed)?;
        let (_, settings) = state.partition(self.topic, self.index).ok()?;
        let is_unchanged = state.fetch_codec(stream) == Some(codec)
            && settings.timestamps() == Timestamps::CreateTime
            && !settings.shows_versions();
        self.verbatim.filter(|_| is_unchanged)
    }
}

impl State {
    pub(crate) fn fetch_codec(&self, stream: StreamId) -> Option<Codec> {
        let produced = || Codec::from_number(self.codecs.get(&stream.0)?.row.0);
        self.topic_containing(stream)?.settings().codec().or_else(produced)
    }
}
