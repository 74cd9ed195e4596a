//! Decides which tables a node serves: those that are read, and the large ones that clients would ask it for.

use core::cell::RefCell;
use core::pin::pin;
use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use client::{Error, View, snapshot};
use common::catalog::Catalog;
use common::internal::Selector;
use common::message::{ReadRows, Rows};
use common::{Code, NodeId, StreamId, Version};
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use futures_util::future::{join3, select};
use millrace_client::{Database, Limits};

use crate::follower::Follower;
use crate::table::{Reply, Table};
use crate::{Lag, Store};

/// Tables that one node serves.
const TABLES_MAX: usize = 256;
/// A table that is neither large nor read for this long is deleted from the store.
const IDLE_MAX: Duration = Duration::from_mins(10);
const WAIT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Sends reads to a running server. The caller limits their number.
#[derive(Clone)]
pub struct TableServer(mpsc::UnboundedSender<(StreamId, Option<(ReadRows, Reply)>)>);

#[non_exhaustive]
pub struct Settings {
    /// The node that runs the server.
    pub node: NodeId,
    /// How long a version stays readable at least, memory permitting.
    pub history: Duration,
    /// Memory for the recent changes of all tables. Older ones wait for the engines in 1.5 times as much.
    pub recent_bytes_max: usize,
    /// Gets the tables that have lagged lately, several times in a second.
    pub report_lags: Box<dyn Fn(Vec<Lag>)>,
}

pub(crate) struct Shared {
    pub(crate) db: Database,
    pub(crate) store: Box<dyn Store>,
    pub(crate) settings: Settings,
    tables: RefCell<BTreeMap<StreamId, Rc<RefCell<Table>>>>,
}

impl TableServer {
    /// The server runs while the future is polled.
    pub fn new(
        db: Database,
        store: Box<dyn Store>,
        settings: Settings,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, requests) = mpsc::unbounded();
        let (server, shared) =
            (Self(sender), Shared { db, store, settings, tables: RefCell::default() });
        (server.clone(), async move {
            shared.store.tables().into_iter().for_each(|table| server.keep(table));
            let serve = requests.for_each_concurrent(None, |(id, read)| shared.handle(id, read));
            let keep = async {
                loop {
                    shared.db.clock().sleep(SIZE_CHECK_INTERVAL).await;
                    // While the cluster is unavailable, all tables stay.
                    let all = |_| Vec::from_iter(shared.tables.borrow().keys().copied());
                    let large = shared.check_tables().await.unwrap_or_else(all);
                    large.into_iter().for_each(|table| server.keep(table));
                }
            };
            join3(serve, keep, shared.measure_lags()).await;
        })
    }

    /// The query must have been checked. Fails with `overloaded` while the table is being loaded.
    pub async fn read(self, read: ReadRows) -> Result<Rows, Error> {
        let (reply, rows) = oneshot::channel();
        let _stopped = self.0.unbounded_send((read.table, Some((read, reply))));
        rows.await.map_err(|_| Error::new(Code::Recovering, "the table is no longer served"))?
    }

    fn keep(&self, table: StreamId) {
        let _stopped = self.0.unbounded_send((table, None));
    }
}

impl Settings {
    pub fn new(node: NodeId) -> Self {
        let history = Duration::from_secs(30);
        Self { node, history, recent_bytes_max: 32 << 20, report_lags: Box::new(drop) }
    }
}

impl Shared {
    pub(crate) fn bytes_per_table(&self) -> usize {
        self.settings.recent_bytes_max / self.tables.borrow().len().max(1)
    }

    async fn measure_lags(&self) {
        loop {
            self.db.clock().sleep(WAIT_CHECK_INTERVAL).await;
            let has_backlog = self.tables.borrow().values().any(|of| of.borrow().lag.has_backlog);
            let latest = match has_backlog {
                true => self.db.session().read_version().await.unwrap_or_default(),
                false => Version::ZERO,
            };
            let (tables, now) = (self.tables.borrow(), self.db.clock().now());
            let lags =
                tables.iter().filter_map(|(id, of)| of.borrow_mut().sample_lag(*id, now, latest));
            (self.settings.report_lags)(lags.collect());
        }
    }

    /// For the first request of a table, this lasts as long as the table is served.
    async fn handle(&self, id: StreamId, read: Option<(ReadRows, Reply)>) {
        let (now, mut woken) = (self.db.clock().now(), None);
        if self.tables.borrow().len() >= TABLES_MAX && !self.tables.borrow().contains_key(&id) {
            let detail = format!("the node serves its limit of {TABLES_MAX} tables");
            let _cancelled =
                read.map(|(_, reply)| reply.send(Err(Error::new(Code::LimitExceeded, detail))));
            return;
        }
        let table = Rc::clone(self.tables.borrow_mut().entry(id).or_insert_with(|| {
            let (wake, receiver) = mpsc::channel(0);
            woken = Some(receiver);
            Rc::new(Table::new(wake, now).into())
        }));
        match read {
            Some((read, reply)) => table.borrow_mut().read(read, reply, now),
            None => table.borrow_mut().needed_at = now,
        }
        if let Some(woken) = woken {
            Box::pin(self.serve(id, &table, woken)).await;
        }
    }

    async fn serve(&self, id: StreamId, table: &RefCell<Table>, woken: mpsc::Receiver<()>) {
        let (clock, follower) = (self.db.clock(), Follower { shared: self, id, table });
        let until_idle = async {
            while clock.now() < table.borrow().needed_at + IDLE_MAX {
                clock.sleep(WAIT_CHECK_INTERVAL).await;
                table.borrow_mut().answer(clock.now());
                table.borrow_mut().continue_merges();
            }
        };
        select(pin!(follower.run(woken)), pin!(until_idle)).await;
        table.borrow_mut().rows = None;
        self.tables.borrow_mut().remove(&id);
        self.store.remove(id);
    }

    /// Returns the [large tables](Self::large_tables).
    async fn check_tables(&self) -> Result<Vec<StreamId>, Error> {
        let selectors = vec![Selector::Tables, Selector::all_snapshots()];
        let catalog = self.db.session().look_up(selectors).await?;
        self.note_compactions(&catalog).await?;
        self.large_tables(catalog).await
    }

    async fn note_compactions(&self, catalog: &Catalog) -> Result<(), Error> {
        let with_store = |(id, table): (&StreamId, &Rc<RefCell<Table>>)| {
            Some((catalog.snapshot_stream(*id)?, Rc::clone(table)))
        };
        let served = Vec::from_iter(self.tables.borrow().iter().filter_map(with_store));
        for some in served.chunks(self.db.knobs().pull_streams_max as usize) {
            let stores = some.iter().map(|(store, _)| *store).collect();
            let states = self.db.session().describe_at(stores, Version::ZERO).await?;
            for ((_, table), state) in some.iter().zip(states) {
                table.borrow_mut().compacted_at = state.last_version;
            }
        }
        Ok(())
    }

    /// Of the tables that clients would read here, those that are not served or are halfway to being idle.
    async fn large_tables(&self, catalog: Catalog) -> Result<Vec<StreamId>, Error> {
        let (session, node) = (self.db.session(), self.settings.node);
        let mut ids = Vec::from_iter(catalog.tables());
        let is_due = |table: &Rc<RefCell<Table>>| {
            table.borrow().needed_at + IDLE_MAX / 2 < self.db.clock().now()
        };
        ids.retain(|id| self.tables.borrow().get(id).is_none_or(is_due));
        let own = session.with(move |session, _| {
            ids.retain(|id| session.is_table_server(node, *id));
            Vec::from_iter(
                ids.into_iter().map(|id| [id, catalog.snapshot_stream(id).unwrap_or(id)]),
            )
        });
        let (mut large, bytes_min) = (Vec::new(), Limits::default().table_load_bytes_max as u64);
        for pairs in own.await?.chunks((self.db.knobs().pull_streams_max as usize / 2).max(1)) {
            for [table, snapshots] in
                session.describe_at(pairs.concat(), Version::ZERO).await?.as_chunks().0
            {
                // This bound needs no request for each table.
                if View::estimate_bytes(table.next_offset.0, table.bytes + snapshots.bytes)
                    > bytes_min
                    && snapshot::view_bytes(session, table).await? > bytes_min
                {
                    large.push(table.stream);
                }
            }
        }
        Ok(large)
    }
}
