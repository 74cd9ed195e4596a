//! Rewrites messages for peers of earlier releases.

use super::{Message, Pulled};
use crate::Payload;
use crate::packed::kafka::has_kafka_batches;
use crate::packed::{is_zstd, pack, unpack, unpacked_bytes};
use crate::wire::{KAFKA_BATCH_PROTOCOL, ZSTD_PROTOCOL};

impl Message {
    /// What a peer gets instead if its protocol lacks this message.
    #[doc(hidden)]
    #[must_use]
    pub fn downgraded(&self) -> Option<Self> {
        match self {
            Self::PagedCopy(paged) => Some(paged.clone().without_pages()),
            Self::VersionRequestWithDeletions(full) => Some(full.request.into()),
            Self::VersionReplyWithDeletions(full) => Some(full.reply.clone().into()),
            Self::DurableWithoutReaders(full) => Some(full.0.clone().into()),
            Self::KafkaCommit(full) => Some(full.request.clone().into()),
            Self::NodeView(full) => Some(full.view.clone().into()),
            Self::ClusterView(view) if view.seats.configuration().level.is_some() => {
                let mut view = view.clone();
                view.seats.reconfigure(|configuration| {
                    configuration.level = None;
                    configuration.record = None;
                    configuration.table_servers.clear();
                });
                Some(Self::ClusterView(view))
            }
            _ => None,
        }
    }

    /// Whether a client whose release lacks this message can do without it.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_optional(&self) -> bool {
        matches!(self, Self::UseProxy(_))
    }
}

impl Pulled {
    /// The response with its zstd blocks in LZ4, or `None` if it has none.
    #[must_use]
    pub fn without_zstd(&self) -> Option<Self> {
        self.for_protocol(ZSTD_PROTOCOL - 1)
    }

    /// The response with the blocks that a protocol lacks in LZ4, or `None` if it has none. A damaged block
    /// stays as it is, so that the client sees the damage.
    #[doc(hidden)]
    #[must_use]
    pub fn for_protocol(&self, protocol: u16) -> Option<Self> {
        // A log server starts a piece with each block.
        self.payload.pieces().iter().find(|piece| is_too_new(piece, protocol))?;
        let (mut rest, mut payload) = (self.payload.contiguous(), Payload::new());
        let mut blocks = self.blocks.clone();
        for block in &mut blocks {
            let mut body = rest.split_to(rest.len().min(block.bytes as usize));
            if is_too_new(&body, protocol)
                && crc32c::crc32c(&body) == block.checksum
                && let Ok(raw) = unpack(&body)
            {
                body = pack(&raw).unwrap_or(raw);
                (block.bytes, block.checksum) = (body.len() as u32, crc32c::crc32c(&body));
            }
            payload.push(body);
        }
        Some(Self { blocks, payload, versions: self.versions.clone(), ..*self })
    }

    /// The size of the records that [`Pulled::for_protocol`] compresses again.
    #[doc(hidden)]
    #[must_use]
    pub fn bytes_to_downgrade(&self, protocol: u16) -> u64 {
        let pieces = self.payload.pieces().iter().filter(|piece| is_too_new(piece, protocol));
        pieces.map(|piece| unpacked_bytes(piece)).sum()
    }
}

fn is_too_new(body: &[u8], protocol: u16) -> bool {
    (protocol < ZSTD_PROTOCOL && is_zstd(body))
        || (protocol < KAFKA_BATCH_PROTOCOL && has_kafka_batches(body))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::PulledBlock;
    use crate::packed::pack_zstd;
    use crate::{Offset, RequestId, StreamId, Version};

    fn response(bodies: &[Bytes]) -> Pulled {
        let mut payload = Payload::new();
        let blocks = Vec::from_iter(bodies.iter().map(|body| {
            payload.push(body.clone());
            let (bytes, checksum) = (body.len() as u32, crc32c::crc32c(body));
            PulledBlock {
                stream: StreamId(16),
                base_offset: Offset(0),
                record_count: 1,
                bytes,
                checksum,
            }
        }));
        Pulled {
            request: RequestId(1),
            after: Version(1),
            through: Version(2),
            versions: vec![],
            blocks,
            payload,
        }
    }

    #[test]
    fn only_intact_zstd_blocks_are_converted() {
        let raw = Bytes::from(vec![0; 1000]);
        let with = |packed: Option<Bytes>| response(&[raw.clone(), Bytes::new(), packed.unwrap()]);
        let (mut zstd, lz4) = (with(pack_zstd(&raw)), with(pack(&raw)));
        assert_eq!(lz4.without_zstd(), None);
        assert_eq!(zstd.without_zstd(), Some(lz4));
        zstd.blocks[2].checksum ^= 1;
        assert_eq!(zstd.without_zstd(), Some(zstd));
    }
}
