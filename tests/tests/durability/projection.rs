//! A subscription by prefix that restarts all along, and checks that it gets each record once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use millrace_client::{Config, Database, Result, StreamId, SubscribeOptions, Version};

use crate::durability::deployment::Deployment;

pub(crate) const CONSUMER: &str = "projection";
const BATCHES_PER_LIFE: usize = 200;

pub(crate) struct Projection {
    /// It ends with a checkpoint at or after this version.
    end: Arc<AtomicU64>,
    thread: JoinHandle<Applied>,
}

#[derive(Default)]
struct Applied {
    version: Version,
    checkpoint: Version,
    counts: BTreeMap<StreamId, u64>,
}

impl Projection {
    /// Returns once the idle streams exist.
    pub(crate) fn start(nodes: &Deployment, prefix: &'static str, idle_count: usize) -> Self {
        let (config, end) = (Config::local(nodes.home()), Arc::new(AtomicU64::new(u64::MAX)));
        let last = Arc::clone(&end);
        let (has_created, created) = mpsc::channel();
        let run = async move {
            let (db, mut applied) = (Database::connect(config).await.unwrap(), Applied::default());
            for number in 0..idle_count {
                while db.stream(&format!("{prefix}idle-{number}")).await.is_err() {}
            }
            has_created.send(()).unwrap();
            while applied.checkpoint.0 < last.load(Ordering::Relaxed) {
                if let Err(error) = applied.follow(&db, prefix, &last).await {
                    assert!(error.is_retryable() || error.is_outcome_unknown(), "{error}");
                }
            }
            applied
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let thread = thread::spawn(move || runtime.block_on(run));
        created.recv().unwrap();
        Self { end, thread }
    }

    /// Returns the number of records that it has got through `version`.
    pub(crate) fn finish(self, nodes: &mut Deployment, version: u64) -> u64 {
        self.end.store(version, Ordering::Relaxed);
        nodes.wait_until("the projection catches up", |_| Ok(self.thread.is_finished())).unwrap();
        self.thread.join().unwrap().counts.values().sum()
    }
}

impl Applied {
    async fn follow(&mut self, db: &Database, prefix: &str, end: &AtomicU64) -> Result<()> {
        let options = SubscribeOptions::new().prefix(prefix).watermarks(Duration::from_millis(100));
        let mut subscription = db.subscribe_with(CONSUMER, &[], options).await?;
        for number in 0..BATCHES_PER_LIFE {
            let batch = subscription.next_batch().await?;
            assert!(batch.version > self.checkpoint, "{} is delivered again", batch.version);
            for record in batch.records.iter().filter(|_| batch.version > self.version) {
                let count = self.counts.entry(record.stream).or_default();
                assert_eq!(record.offset.0, *count, "in {}", record.stream);
                *count += 1;
            }
            self.version = batch.version.max(self.version);
            let is_last = batch.version.0 >= end.load(Ordering::Relaxed);
            if number % 16 == 0 || is_last {
                subscription.checkpoint(batch.version).await?;
                self.checkpoint = batch.version;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }
}
