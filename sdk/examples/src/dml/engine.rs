//! Keeps each customer's totals in memory. After a crash, it loads its checkpoint and replays the rest.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Result, bail};
use millrace_client::{Batch, Checkpointer, Database, Start, Stream, Subscription, Version};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{Change, ENGINE, open_streams};
use crate::console::Console;

const CHECKPOINT_FILE: &str = "engine.json";
const SELECT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Serialize, Deserialize)]
struct View {
    /// The last version applied.
    version: u64,
    /// By customer: the amounts ordered and paid.
    totals: BTreeMap<String, (i64, i64)>,
}

type SharedView = watch::Sender<View>;

pub(crate) async fn run(db: Database, console: Console, interval: Duration) -> Result<()> {
    let [orders, payments] = open_streams(&db).await?;
    let view = SharedView::new(View::load()?);
    // The file decides where to resume. The cursor keeps later records from being trimmed.
    let start = Start::After(Version(view.borrow().version));
    let subscription = db.subscribe(ENGINE, &[&orders, &payments], start).await?;
    tokio::select! {
        result = checkpoint(&view, subscription.checkpointer(), interval) => result,
        result = follow(&view, subscription, &orders) => result,
        result = console.serve(async |request| select(&view, request).await) => result,
    }
}

async fn follow(view: &SharedView, mut subscription: Subscription, orders: &Stream) -> Result<()> {
    loop {
        // A batch holds whole transactions, so no query or checkpoint sees part of a statement.
        let (batch, mut result) = (subscription.next_batch().await?, Ok(()));
        view.send_modify(|view| result = view.apply(&batch, orders));
        result?;
    }
}

async fn checkpoint(view: &SharedView, cursor: Checkpointer, interval: Duration) -> Result<()> {
    loop {
        sleep(interval).await;
        let snapshot = view.borrow().clone();
        let version = Version(snapshot.version);
        // The file comes first, because advancing the cursor lets Millrace delete the records.
        spawn_blocking(move || snapshot.save()).await??;
        match cursor.checkpoint(version).await {
            Err(error) if error.is_retryable() || error.is_outcome_unknown() => {}
            result => result?,
        }
    }
}

/// A caller passes the version of its last statement, and so reads its own writes.
async fn select(view: &SharedView, request: &[&str]) -> Result<String> {
    let ["select", customer, version] = *request else { bail!("expected select CUSTOMER VERSION") };
    let (version, mut view): (u64, _) = (version.parse()?, view.subscribe());
    let view = timeout(SELECT_TIMEOUT, view.wait_for(|view| view.version >= version)).await??;
    let (ordered, paid) = view.totals.get(customer).copied().unwrap_or_default();
    Ok(format!("ordered {ordered}, paid {paid}"))
}

impl View {
    fn apply(&mut self, batch: &Batch, orders: &Stream) -> Result<()> {
        for delivered in &batch.records {
            let (customer, delta) = match serde_json::from_slice(&delivered.record.value)? {
                Change::Insert { customer, amount } => (customer, i64::from(amount)),
                Change::Delete { customer, amount } => (customer, -i64::from(amount)),
            };
            let (ordered, paid) = self.totals.entry(customer).or_default();
            let total = if delivered.stream == orders.id() { ordered } else { paid };
            *total += delta;
        }
        self.version = batch.version.0;
        Ok(())
    }

    fn load() -> Result<Self> {
        match fs::read(CHECKPOINT_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    fn save(&self) -> Result<()> {
        let temporary = format!("{CHECKPOINT_FILE}.new");
        fs::write(&temporary, serde_json::to_vec(self)?)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(temporary, CHECKPOINT_FILE)?;
        Ok(File::open(".")?.sync_all()?)
    }
}
