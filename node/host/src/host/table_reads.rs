//! Passes clients' reads of rows to the table server, which has a thread of its own.

use std::task::Context;

use anyhow::Result;
use common::message::ReadRows;
use common::{Endpoint, Halt, NodeId, Refusal};
use futures_util::{StreamExt, stream};
use millrace_client::Limits;
use status::{LaggingTable, Status};
use table_store::DiskStore;
use tables::{Lag, LagCause, Settings, TableServer};
use tokio::sync::{oneshot, watch};

use super::forwarded::{Forwarded, RUNNING_MAX, response};
use super::service::{Service, ServiceEvent};
use crate::own_client::OwnClient;
use crate::worker::Worker;

pub(super) struct TableReads {
    reads: Forwarded<ReadRows>,
    /// Dropping it lets the server connect.
    until_serving: Option<oneshot::Sender<()>>,
    lags: watch::Receiver<Vec<Lag>>,
    _worker: Worker,
}

impl TableReads {
    pub(super) fn start(node: NodeId, store: DiskStore, cluster: OwnClient) -> Result<Self> {
        let (reads, (mut queue, respond)) = Forwarded::<ReadRows>::new("reads of rows");
        let (until_serving, serving) = oneshot::channel();
        let (publish, lags) = watch::channel(Vec::new());
        let _worker = Worker::start("tables", async move || {
            let _dropped = serving.await;
            let db = cluster.database(Limits::default()).await;
            let mut settings = Settings::new(node);
            settings.recent_bytes_max = db.knobs().memory.share(settings.recent_bytes_max);
            settings.report_lags = Box::new(move |lags| drop(publish.send_replace(lags)));
            let (server, run) = TableServer::new(db, Box::new(store), settings);
            let answer = stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(
                RUNNING_MAX,
                async |(client, read)| {
                    let request = read.request;
                    let rows = server.clone().read(read).await.map_err(|of| of.refusal().clone());
                    let _stopping = respond.send((client, response(request, rows))).await;
                },
            );
            tokio::join!(run, answer);
        })?;
        Ok(Self { reads, until_serving: Some(until_serving), lags, _worker })
    }

    pub(super) fn has_responses(&self) -> bool {
        self.reads.has_responses()
    }

    pub(super) fn submit(&mut self, client: Endpoint, read: &ReadRows) -> Result<(), Refusal> {
        read.query.check()?;
        self.reads.submit(client, read.clone())
    }
}

impl Service for TableReads {
    fn serve(&mut self) -> Result<(), Halt> {
        self.until_serving = None;
        Ok(())
    }

    fn report(&self, status: &mut Status) {
        let lags = self.lags.borrow();
        let tables = lags.iter().map(|of| LaggingTable {
            stream: of.table.0,
            cause: match of.cause {
                LagCause::Rows => "rows".into(),
                LagCause::Merges => "merges".into(),
            },
            lag_ms: of.behind.as_millis() as u64,
            rate_max: of.rate_max,
        });
        status.lagging_tables.extend(tables);
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        self.reads.poll_event(cx)
    }
}
