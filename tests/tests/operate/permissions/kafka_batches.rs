//! Only an unrestricted client may supply the Kafka batch that is stored in place of its records.

use client::Transaction;
use common::Version;
use common::internal::has_kafka_batches;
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
            let mut transaction = Transaction::new();
            transaction.record(stream, &record).offer_kafka_batch(stream, &offered);
            client.commit(transaction).await.unwrap();
            let mut pull = client.pull([stream], Version::ZERO).await.unwrap();
            let pulled = loop {
                if let Some(batch) = pull.next().await.unwrap().batches.pop() {
                    break batch;
                }
            };
            let body = pulled.blocks[0].raw();
            assert_eq!(body.is_some_and(|(body, _)| has_kafka_batches(body)), is_stored, "{name}");
        });
    }
}
