//! Only an unrestricted client may supply the Kafka batch that is stored in place of its records.

use client::{PullFrom, Transaction};
use common::Version;
use common::internal::has_kafka_batches;
use common::packed::Compression;
use common::record::Record;
use tests::run;

use super::rig::{Login, Rig};
use crate::kafka::compression::{ZSTD, compressed};
use crate::kafka::wire::{batch, with_producer};

#[test]
fn a_principals_kafka_batch_is_ignored() {
    let rig = Rig::start(Login::Certificate, "[principals.north]\nadmin = ['*']", &[]);
    let record = Record { event_time_us: Some(1000), ..Record::append("v".repeat(4000)) };
    let plain = batch(std::slice::from_ref(&record), None);
    let offered = with_producer(&compressed(&plain), ZSTD, 1, 0);
    for (name, is_stored) in [("node", true), ("north", false)] {
        run(async {
            let client = rig.client(name).await;
            let stream = client.create_stream(name).await.unwrap();
            client.handle().set_compression(stream, Compression::Zstd).await.unwrap();
            // The proxy must see this stream, and so the setting before it.
            let later = client.create_stream(&format!("{name}-later")).await.unwrap();
            let mut transaction = Transaction::new();
            transaction.append(later, "v");
            transaction.record(stream, &record).offer_kafka_batch(stream, &offered);
            let version = client.commit(transaction).await.unwrap().position.version;
            let from = PullFrom::after(vec![stream], Version::ZERO).raw();
            let mut reader = client.handle().reader(from).await.unwrap();
            let pulled = reader.next(version).await.unwrap();
            let (body, _) = pulled.batches[0].blocks[0].raw().unwrap();
            assert_eq!(has_kafka_batches(body), is_stored, "{name}");
        });
    }
}
