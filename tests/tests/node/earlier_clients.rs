//! A client gets no block in a codec that its protocol lacks.

use client::Transaction;
use common::message::{Hello, Pull};
use common::packed::{Compression, is_zstd, unpacked_bytes};
use common::transport::Lane;
use common::wire::{self, PROTOCOL, ZSTD_PROTOCOL};
use common::{Filter, Message, RequestId, Role, Version};
use tests::{Node, Peer, run};

/// A worker compresses the larger one again.
#[test]
fn a_zstd_block_of_any_size_arrives_as_lz4() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[]);
    run(async {
        let client = node.client().await;
        for bytes in [1 << 10, 9 << 20] {
            let stream = client.create_stream(&format!("of-{bytes}")).await.unwrap();
            client.handle().set_compression(stream, Compression::Zstd).await.unwrap();
            // The proxy must see this stream, and so the setting before it.
            let later = client.create_stream(&format!("after-{bytes}")).await.unwrap();
            let mut transaction = Transaction::new();
            transaction.append(later, "v").append(stream, vec![7; bytes]);
            client.commit(transaction).await.unwrap();
            let pull = Pull {
                request: RequestId(1),
                streams: vec![stream],
                after: Version::ZERO,
                bytes_max: u32::MAX,
                wait_ms: 10_000,
                want: Version::ZERO,
                filter: Filter::new(),
            };
            let current = pulled_block(&node, PROTOCOL, pull.clone()).await;
            let earlier = pulled_block(&node, ZSTD_PROTOCOL - 1, pull).await;
            assert!(is_zstd(&current) && !is_zstd(&earlier));
            assert_eq!(unpacked_bytes(&earlier), unpacked_bytes(&current));
            assert!(unpacked_bytes(&earlier) > bytes as u64);
        }
    });
}

async fn pulled_block(node: &Node, protocol_max: u16, pull: Pull) -> bytes::Bytes {
    let mut peer = Peer::connect(node, pull.streams[0].0 * 100 + u64::from(protocol_max)).await;
    peer.send(Lane::Control, Hello { protocol_max, ..peer.hello() }).await;
    peer.receive(Lane::Control).await;
    peer.write(Lane::Pull, &wire::encode(&peer.envelope(Role::LogServer, pull)).to_bytes()).await;
    let Message::Pulled(pulled) = peer.receive(Lane::Pull).await else { panic!("no records") };
    pulled.payload.contiguous()
}
