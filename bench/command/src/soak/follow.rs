//! Consumers that check what they get, and trims behind the slowest of them.
//!
//! ```text
//!  streams 0..3 --> tail consumer 0 --.
//!  streams 4..7 --> tail consumer 1 --+--> the lowest position --> trim
//!  all streams  --> catching up ------'
//!                   comes from time to time, and goes on where it was
//! ```
//!
//! So each record is checked twice: as it comes, and later, from disk when the node has started meanwhile.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use client::Error;
use client::async_client::{Client, Pull};
use client::session::{PullFrom, Pulled};
use common::{Offset, StreamId, Version};

use super::check::{Checker, END, Found};
use super::load::{Ledger, REST};
use crate::schedule::stamp;

/// Between two rounds of trims.
const TRIM_EVERY: Duration = Duration::from_secs(5);
/// How often a consumer that is away looks whether the run ends.
const LOOK: Duration = Duration::from_millis(100);

/// One consumer, and how far it is.
pub(super) struct Follower {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) streams: Vec<StreamId>,
    pub(super) checker: RefCell<Checker>,
    /// Everything at or below has been checked.
    pub(super) position: Cell<Version>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    /// The run's last commit, once there is one.
    pub(super) end: Rc<Cell<Option<Version>>>,
    pub(super) visits: Cell<u64>,
    pub(super) has_end: Cell<bool>,
}

impl Follower {
    /// Everything that writers were told of is in the log before the record that ends the run. A consumer
    /// may have that before the run knows its version.
    const fn is_at_end(&self) -> bool {
        self.has_end.get()
    }

    /// Follows the tail to the run's last commit.
    pub(super) async fn follow(self: Rc<Self>) {
        while !self.is_at_end() {
            self.visits.set(self.visits.get() + 1);
            if let Err(error) = self.read(None).await {
                self.ledger.borrow_mut().error(&self.name, &error);
                tokio::time::sleep(REST).await;
            }
        }
    }

    /// Comes so often, and a last time to read to the run's last commit.
    pub(super) async fn catch_up(self: Rc<Self>, every: Duration) {
        while !self.is_at_end() {
            let until = Instant::now() + every;
            while self.end.get().is_none() && Instant::now() < until {
                tokio::time::sleep(LOOK).await;
            }
            let visited = match self.end.get() {
                Some(end) => self.read(Some(end)).await,
                None => match self.client.read_version().await {
                    Ok(now) => self.read(Some(now)).await,
                    Err(error) => Err(error),
                },
            };
            self.visits.set(self.visits.get() + 1);
            if let Err(error) = visited {
                self.ledger.borrow_mut().error(&self.name, &error);
                tokio::time::sleep(REST).await;
            }
        }
    }

    /// Reads on from where it is, through `until` or to the end of the run.
    async fn read(&self, until: Option<Version>) -> Result<(), Error> {
        let mut pull = self.open().await?;
        while !self.is_at_end() && until.is_none_or(|until| self.position.get() < until) {
            let pulled = match until {
                Some(until) => pull.next_until(until).await?,
                None => pull.next().await?,
            };
            self.take(&pulled)?;
        }
        Ok(())
    }

    async fn open(&self) -> Result<Pull, Error> {
        let mut from = PullFrom::after(self.streams.clone(), self.position.get());
        for stream in &self.streams {
            from = from.expect(*stream, Offset(self.checker.borrow().offset(*stream)));
        }
        self.client.pull_from(from).await
    }

    fn take(&self, pulled: &Pulled) -> Result<(), Error> {
        let mut checker = self.checker.borrow_mut();
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let (writer, sequence) = stamp(&delivered.record.value).unwrap_or_default();
                if writer == END {
                    self.has_end.set(true);
                }
                checker.record(Found {
                    stream: delivered.stream,
                    offset: delivered.offset.0,
                    position: (delivered.position.version.0, delivered.position.index),
                    writer,
                    sequence,
                });
            }
        }
        self.position.set(pulled.through);
        Ok(())
    }
}

/// Trims each stream behind the slowest of its consumers, until the run ends; counts trims.
pub(super) async fn trim(
    client: Client,
    followers: Vec<Rc<Follower>>,
    (ledger, trims): (Rc<RefCell<Ledger>>, Rc<Cell<u64>>),
) {
    let streams: BTreeSet<StreamId> =
        followers.iter().flat_map(|follower| follower.streams.iter().copied()).collect();
    loop {
        tokio::time::sleep(TRIM_EVERY).await;
        for stream in &streams {
            let of = followers.iter().filter(|follower| follower.streams.contains(stream));
            let slowest = of.map(|follower| follower.position.get()).min();
            let Some(through) = slowest.filter(|through| *through > Version::ZERO) else {
                continue;
            };
            match client.trim(*stream, through).await {
                Ok(_) => trims.set(trims.get() + 1),
                Err(error) => {
                    ledger.borrow_mut().error(&format!("trim of {stream}"), &error);
                }
            }
        }
    }
}
