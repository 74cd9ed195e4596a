//! A ledger service. Any number of them share one stream, and each keeps a full replica in SQLite.
//!
//! A request reads the replica and appends to the stream; only the feed writes to the replica. Locks name
//! what a request depends on, so it runs again if another service has changed that in the meantime.

mod replica;

use anyhow::{Result, bail};
use millrace_client::{Database, Error, Feed, Retention, Service, Stream, Transaction};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use self::replica::Replica;
use crate::console::Console;

/// A record of the stream.
#[derive(Serialize, Deserialize)]
struct Entry {
    id: i64,
    /// The paying account and its remaining balance; `None` for a deposit.
    from: Option<(String, i64)>,
    to: String,
    amount: u32,
}

struct Ledger {
    service: Service,
    stream: Stream,
    replica: Replica,
}

pub(crate) async fn run(db: Database, console: Console, name: &str) -> Result<()> {
    let stream = db.stream("ledger").await?;
    // A new replica needs the whole history.
    db.retain(&stream, Retention::Forever).await?;
    let (writer, replica) = (Replica::open(name)?, Replica::open(name)?);
    let (service, feed) = db.service(name, &[&stream], replica.mark()?).await?;
    let ledger = Ledger { service, stream, replica };
    tokio::select! {
        result = follow(feed, writer) => result,
        result = console.serve(async |request| ledger.handle(request).await) => result,
    }
}

async fn follow(mut feed: Feed, mut replica: Replica) -> Result<()> {
    loop {
        let update = feed.next_update().await?;
        replica = spawn_blocking(move || replica.apply(&update).map(|()| replica)).await??;
        feed.confirm();
    }
}

impl Ledger {
    async fn handle(&self, request: &[&str]) -> Result<String> {
        Ok(self.service.run(async |tx| self.attempt(&tx, request).map_err(Error::abort)).await?)
    }

    fn attempt(&self, tx: &Transaction, request: &[&str]) -> Result<String> {
        match *request {
            ["deposit", id, to, amount] => self.pay(tx, id.parse()?, None, to, amount.parse()?),
            ["transfer", id, from, to, amount] => {
                self.pay(tx, id.parse()?, Some(from), to, amount.parse()?)
            }
            // One SQLite snapshot needs no lock: the replica has every earlier commit.
            ["balance", account] => Ok(self.replica.balance(account)?.to_string()),
            ["audit"] => self.replica.audit(),
            _ => bail!(
                "expected deposit ID TO AMOUNT, transfer ID FROM TO AMOUNT, balance ACCOUNT or audit"
            ),
        }
    }

    fn pay(
        &self,
        tx: &Transaction,
        id: i64,
        from: Option<&str>,
        to: &str,
        amount: u32,
    ) -> Result<String> {
        // A caller that got no response repeats its request, at any service.
        tx.write_lock(format!("entry/{id}"))?;
        if self.replica.contains(id)? {
            return Ok("already done".into());
        }
        let mut entry = Entry { id, from: None, to: to.into(), amount };
        if let Some(from) = from {
            tx.write_lock(format!("account/{from}"))?;
            let remaining = self.replica.balance(from)? - i64::from(amount);
            if remaining < 0 {
                // `Ok` commits the locks, so a copy of this request that is still in flight conflicts.
                return Ok("insufficient funds".into());
            }
            entry.from = Some((from.into(), remaining));
        }
        // A credit does not read the balance, so credits do not conflict with each other.
        tx.append_lock(format!("account/{to}"))?;
        tx.append(&self.stream, serde_json::to_vec(&entry)?)?;
        Ok("ok".into())
    }
}
