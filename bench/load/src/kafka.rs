//! Apache Kafka through librdkafka: one producer is one connection, and a topic is the log.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use common::Prng;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use tokio::task::spawn_blocking;

use crate::store::{Outcome, Store, unique_name};
use crate::{Options, Work};

const TIMEOUT: Duration = Duration::from_secs(30);
const LEADER_POLL: Duration = Duration::from_millis(50);
const NO_READS: &str = "Kafka has no transactions that check what they read";

pub(crate) struct Kafka {
    producer_config: ClientConfig,
    admin: AdminClient<DefaultClientContext>,
    topic: String,
    partitions: u16,
}

impl Store for Kafka {
    /// With the partition that it writes to.
    type Connection = (FutureProducer, i32);

    async fn create(options: &Options) -> Result<Self> {
        ensure!(options.work == Work::Append, NO_READS);
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &options.address).set("socket.nagle.disable", "true");
        let admin: AdminClient<_> = config.create()?;
        let (topic, partitions) = (unique_name()?, options.partitions);
        let replicas = options.replicas.to_string();
        let replication = TopicReplication::Fixed(options.replicas.into());
        let new_topic = NewTopic::new(&topic, partitions.into(), replication)
            .set("flush.messages", "1")
            .set("min.insync.replicas", &replicas);
        for result in admin.create_topics([&new_topic], &AdminOptions::new()).await? {
            result.map_err(|(name, code)| anyhow!("cannot create {name}: {code}"))?;
        }

        // The broker fsyncs once per request, so its best case is one request for all records in flight
        // on a connection. A full batch leaves at once, without waiting for linger.ms.
        let in_flight = options.callers / options.connections() * options.batch;
        config.set("acks", "all").set("linger.ms", "5");
        config.set("batch.num.messages", in_flight.to_string());
        let kafka = Self { producer_config: config, admin, topic, partitions };

        // A new topic has no leader for a moment.
        let started = Instant::now();
        while let Err(error) = kafka.count_records().await {
            ensure!(started.elapsed() < TIMEOUT, error);
            tokio::time::sleep(LEADER_POLL).await;
        }
        Ok(kafka)
    }

    async fn connect(&self, index: u32) -> Result<Self::Connection> {
        let producer: FutureProducer = self.producer_config.create()?;
        let partition = i32::try_from(index % u32::from(self.partitions))?;
        let topic = self.topic.clone();
        // Producers connect lazily, and this request goes to the partition's leader.
        spawn_blocking(move || {
            producer.client().fetch_watermarks(&topic, partition, TIMEOUT)?;
            Ok((producer, partition))
        })
        .await?
    }

    async fn append(&self, connection: &Self::Connection, values: Vec<Bytes>) -> Result<Outcome> {
        let (producer, partition) = connection;
        let mut deliveries = Vec::with_capacity(values.len());
        for value in &values {
            let record = FutureRecord::<(), [u8]>::to(&self.topic).partition(*partition);
            deliveries
                .push(producer.send_result(record.payload(value)).map_err(|(error, _)| error)?);
        }
        // Last first, so that the caller wakes once per batch.
        for delivery in deliveries.into_iter().rev() {
            delivery.await?.map_err(|(error, _)| error)?;
        }
        Ok(Outcome::Committed)
    }

    async fn transact(&self, _: &Self::Connection, _: [u32; 2], _: &mut Prng) -> Result<Outcome> {
        bail!(NO_READS)
    }

    /// Blocks the runtime, which has nothing else to do before and after a run.
    async fn count_records(&self) -> Result<u64> {
        let count = |partition| {
            let (low, high) =
                self.admin.inner().fetch_watermarks(&self.topic, partition, TIMEOUT)?;
            Ok(u64::try_from(high - low)?)
        };
        (0..self.partitions.into()).map(count).sum()
    }

    async fn count_updates(&self) -> Result<u64> {
        bail!(NO_READS)
    }

    /// Leaves the producers to the exit of the process: dropping each would wait for its polling thread.
    async fn close(&self, producers: Vec<Self::Connection>) -> Result<()> {
        std::mem::forget(producers);
        Ok(())
    }
}
