//! Messages for block repair: a log server fetches a corrupt or lost block from another replica of the
//! stream.

use rkyv::{Archive, Deserialize, Serialize};

use super::client::PulledBlock;
use crate::{Payload, StreamId, Version};

/// Log server to log server: requests a block that the sender cannot read from its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FetchBlock {
    /// The sender's number for the request.
    pub number: u64,
    /// The block's stream.
    pub stream: StreamId,
    /// The block's version, which is committed.
    pub version: Version,
}

/// Log server to log server: the block, if the sender has it intact and knows that it is committed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FetchedBlock {
    /// The request's number.
    pub number: u64,
    /// The request's version.
    pub version: Version,
    /// The block's metadata, which the requester compares with its own. `None` if the block is unavailable.
    pub block: Option<PulledBlock>,
    /// The sender's trim position of the stream, if the block is unavailable because of a trim.
    pub trimmed_through: Version,
    /// Its body.
    #[rkyv(with = rkyv::with::Skip)]
    pub payload: Payload,
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::Message;
    use crate::wire::{Envelope, decode, encode};
    use crate::{Endpoint, Epoch, Incarnation, NodeId, Offset, Peer, Role};

    const HEADER_BYTES: usize = 40;

    #[test]
    fn the_bytes_of_fetching_are_frozen() {
        let fetch = FetchBlock { number: 7, stream: StreamId(0x11), version: Version(0x0a) };
        let block = PulledBlock {
            stream: StreamId(0x11),
            base_offset: Offset(3),
            record_count: 2,
            bytes: 2,
            checksum: 0x0102_0304,
        };
        let payload = Payload::from(Bytes::from_static(b"ab"));
        let version = Version(0x0a);
        let trimmed_through = Version(0);
        let found =
            FetchedBlock { number: 7, version, block: Some(block), trimmed_through, payload };
        let trimmed_through = Version(0x0b);
        let none = FetchedBlock { block: None, trimmed_through, payload: Payload::new(), ..found };
        let frozen = [
            (82, "070000000000000011000000000000000a00000000000000"),
            (
                84,
                "07000000000000000a0000000000000001110000000000000003000000000000000200000002\
             0000000403020100000000000000006162",
            ),
            (
                84,
                "07000000000000000a0000000000000000000000000000000000000000000000000000000000\
             000000000000000b00000000000000",
            ),
        ];
        let messages = [Message::from(fetch), Message::from(found), Message::from(none)];
        let peer = Peer { node: NodeId(1), incarnation: Incarnation(2) };
        let to = Endpoint { node: NodeId(3), incarnation: Incarnation(4), role: Role::LogServer };
        let encoded = messages.map(|message| {
            let from = peer.endpoint(Role::LogServer);
            let envelope = Envelope { from, to, epoch: Epoch(5), message };
            let bytes = encode(&envelope).to_bytes();
            assert_eq!(decode(&bytes, peer, NodeId(3)).unwrap(), envelope);
            let body = bytes[HEADER_BYTES..].iter().map(|byte| format!("{byte:02x}"));
            (envelope.message.number(), body.collect::<String>())
        });
        assert_eq!(encoded.each_ref().map(|(number, body)| (*number, &body[..])), frozen);
    }
}
