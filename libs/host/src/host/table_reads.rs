//! Passes clients' reads of rows to the table server, which has a thread of its own.

use std::collections::BTreeMap;
use std::task::Context;

use anyhow::Result;
use common::message::{ReadRows, Refused};
use common::{Code, Endpoint, Halt, Message, NodeId, Refusal};
use futures_util::{StreamExt, stream};
use millrace_client::Limits;
use table_store::DiskStore;
use tables::{Settings, TableServer};
use tokio::sync::{mpsc, oneshot};

use super::service::{Service, ServiceEvent, receive};
use crate::own_client::OwnClient;
use crate::worker::Worker;

/// Reads that wait for the server, of all clients and of one.
const QUEUED_MAX: usize = 4096;
const QUEUED_OF_CLIENT_MAX: usize = 1024;
/// Reads in the server or on their way back. Each may have a response of 1 MiB and one row.
const RUNNING_MAX: usize = 256;

pub(super) struct TableReads {
    requests: mpsc::Sender<(Endpoint, ReadRows)>,
    responses: mpsc::Receiver<(Endpoint, Message)>,
    open_counts: BTreeMap<Endpoint, usize>,
    /// Dropping it lets the server connect.
    until_serving: Option<oneshot::Sender<()>>,
    _worker: Worker,
}

impl TableReads {
    pub(super) fn start(node: NodeId, store: DiskStore, cluster: OwnClient) -> Result<Self> {
        let (requests, mut queue) = mpsc::channel::<(_, ReadRows)>(QUEUED_MAX);
        let ((respond, responses), (until_serving, serving)) =
            (mpsc::channel(RUNNING_MAX / 8), oneshot::channel());

        let _worker = Worker::start("tables", async move || {
            let _dropped = serving.await;
            let db = cluster.database(Limits::default()).await;
            let (server, run) = TableServer::new(db, Box::new(store), Settings::new(node));
            let answer = stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(
                RUNNING_MAX,
                async |(client, read)| {
                    let request = read.request;
                    let message = match server.clone().read(read).await {
                        Ok(rows) => rows.into(),
                        Err(error) => Refused { request, refusal: error.refusal().clone() }.into(),
                    };
                    let _stopping = respond.send((client, message)).await;
                },
            );
            tokio::join!(run, answer);
        })?;
        Ok(Self {
            requests,
            responses,
            open_counts: BTreeMap::new(),
            until_serving: Some(until_serving),
            _worker,
        })
    }

    pub(super) fn has_responses(&self) -> bool {
        !self.responses.is_empty()
    }

    pub(super) fn submit(&mut self, client: Endpoint, read: &ReadRows) -> Result<(), Refusal> {
        read.query.check()?;
        if self.requests.is_closed() {
            return Err(Refusal::new(Code::Internal, "the table server has stopped"));
        }
        let is_at_limit =
            self.open_counts.get(&client).is_some_and(|count| *count >= QUEUED_OF_CLIENT_MAX);
        if is_at_limit || self.requests.try_send((client, read.clone())).is_err() {
            let detail = format!(
                "{QUEUED_MAX} reads of rows may wait, {QUEUED_OF_CLIENT_MAX} of one client"
            );
            return Err(Refusal::new(Code::Overloaded, detail));
        }
        *self.open_counts.entry(client).or_default() += 1;
        Ok(())
    }
}

impl Service for TableReads {
    fn serve(&mut self) -> Result<(), Halt> {
        self.until_serving = None;
        Ok(())
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        let first = receive(&mut self.responses, cx)?;
        let ready = std::iter::from_fn(|| self.responses.try_recv().ok());
        let responses = Vec::from_iter([first].into_iter().chain(ready).take(RUNNING_MAX));
        for (client, _) in &responses {
            if let Some(count @ 2..) = self.open_counts.remove(client) {
                self.open_counts.insert(*client, count - 1);
            }
        }
        Some(ServiceEvent::Rows(responses))
    }
}
