//! Compresses blocks. Those of a large request are compressed in advance, beside its other
//! [checks](crate::prepare), because later batches would wait for that.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::catalog::Catalog;
use common::internal::pack_kafka;
use common::message::CommitRequest;
use common::packed::{Compression, pack, pack_zstd};
use common::record::SECTION_HEADER_BYTES;
use common::{Knobs, StreamId};

use super::{Block, add_sections};
use crate::batch::Form;

/// Smaller blocks gain too little from zstd.
const ZSTD_BYTES_MIN: usize = 200;

/// The compressed blocks of a request, for a batch that has no other.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompressedBlocks(BTreeMap<StreamId, Compressed>);

#[derive(Clone, Debug)]
struct Compressed {
    codec: Codec,
    body: Body,
}

/// What a codec has made of a block.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Smaller(Bytes),
    Raw(Bytes),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Codec {
    Lz4,
    Zstd,
}

impl CompressedBlocks {
    /// The request must be valid.
    pub(crate) fn of(
        knobs: &Knobs,
        catalog: &Catalog,
        request: &CommitRequest,
        form: &Form,
    ) -> Self {
        let bytes =
            request.sections.iter().map(|of| SECTION_HEADER_BYTES + of.bytes as usize).sum();
        if request.sections.iter().all(|of| Codec::of(knobs, catalog, of.stream, bytes).is_none()) {
            return Self::default();
        }
        let payload = request.payload.contiguous();
        let mut streams = BTreeMap::new();
        add_sections(&mut streams, 0, (&request.sections, payload), form, |_, _| {});
        let compress = |(stream, block): (StreamId, Block)| {
            let codec = Codec::of(knobs, catalog, stream, block.bytes)?;
            let body = codec.compress(knobs, &block);
            Some((stream, Compressed { codec, body }))
        };
        Self(streams.into_iter().filter_map(compress).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        let bytes = |Compressed { body: Body::Smaller(body) | Body::Raw(body), .. }: &_| body.len();
        self.0.values().map(bytes).sum::<usize>() as u64
    }

    /// The stream's codec may have changed meanwhile.
    pub(super) fn take_or_compress(
        &mut self,
        knobs: &Knobs,
        stream: StreamId,
        (block, codec): (&Block, Codec),
    ) -> Body {
        match self.0.remove(&stream) {
            Some(known) if known.codec == codec => known.body,
            _ => codec.compress(knobs, block),
        }
    }
}

impl Codec {
    /// System blocks stay uncompressed: they are small, and are read while a log opens.
    pub(super) fn of(
        knobs: &Knobs,
        catalog: &Catalog,
        stream: StreamId,
        bytes: usize,
    ) -> Option<Self> {
        if bytes >= ZSTD_BYTES_MIN && catalog.compression(stream) == Compression::Zstd {
            return Some(Self::Zstd);
        }
        let is_large = (1..=bytes as u64).contains(&knobs.packed_block_bytes_min);
        (is_large && !stream.is_system()).then_some(Self::Lz4)
    }

    /// A large block of Kafka's batches keeps their compression instead.
    fn compress(self, knobs: &Knobs, block: &Block) -> Body {
        let raw = block.to_bytes();
        let keeps_batches = !block.kafka_batches.is_empty()
            && (1..=block.bytes as u64).contains(&knobs.kafka_block_bytes_min);
        let as_produced = keeps_batches.then(|| pack_kafka(&raw, &block.kafka_batches)).flatten();
        let smaller = as_produced.or_else(|| match self {
            Self::Lz4 => pack(&raw),
            Self::Zstd => pack_zstd(&raw),
        });
        smaller.map_or(Body::Raw(raw), Body::Smaller)
    }
}
