//! The age at which a table's rows expire: the last record of the stream `__expiry/ID`.
//!
//! ```text
//! value = u8 format (1) | u64 milliseconds, little-endian; 0 for never
//! ```

use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;

use client::{Error, Transaction, conflict_key};
use common::catalog::{expiry_name, ttl_name};
use common::internal::{Feature, Selector};

use crate::{Code, Database, Result, StreamId, Table};

const FORMAT: u8 = 1;

impl Database {
    /// Has the cluster delete each row some time after its last write is `age` old, or never. This includes
    /// existing rows. Consumers see ordinary deletes.
    pub async fn expire_rows(&self, table: &Table, age: Option<Duration>) -> Result<()> {
        let (id, session) = (table.stream.id_in(self)?, &self.0.session);
        if age.is_some()
            && table.stream.known_schema().is_some_and(|of| of.is_typed && of.source.is_some())
        {
            let detail = format!("only its source deletes the rows of {:?}", table.name());
            return Err(crate::Error::new(Code::SchemaMismatch, detail));
        }
        let set = || async {
            session.check_not_deleted(vec![id]).await?;
            let stream = session.ensure_internal(expiry_name(id)).await?;
            let mut transaction = Transaction::new();
            // The deletes of expired rows read this key.
            transaction.write_point(&conflict_key(stream, b"")).append(stream, encode(age));
            session.commit(transaction).await
        };
        self.retrying(set).await.map(drop)
    }

    /// The setting of [`Database::expire_rows`].
    pub async fn row_expiry(&self, table: &Table) -> Result<Option<Duration>> {
        self.row_expiry_of(table.stream.id_in(self)?).await
    }

    pub(crate) async fn row_expiry_of(&self, id: StreamId) -> Result<Option<Duration>> {
        let session = &self.0.session;
        let read = || async {
            let catalog = session.look_up(vec![Selector::Name(expiry_name(id))]).await?;
            let Some(stream) = catalog.find_internal(&expiry_name(id)) else { return Ok(None) };
            let state = session.describe_at(vec![stream], session.read_version().await?).await?[0];
            if state.next_offset == state.first_offset {
                return Ok(None);
            }
            let runs = session.runs_at(stream, state.last_version).await?;
            let last = runs.last().and_then(|run| run.records().last()).transpose()?;
            decode(last.map_or(&[], |(_, record)| record.value))
        };
        self.retrying(read).await
    }
}

impl Table {
    /// Has the cluster follow the table for rows with a TTL. It must precede the first one's commit.
    pub(crate) async fn enable_ttls(&self, db: &Database) -> Result<()> {
        let (id, session) = (self.stream.id, &db.0.session);
        session.require(Feature::RowTtl).await?;
        // A restore may have undone it.
        let disruptions = session.with(|session, _| session.disruption_count()).await?;
        if self.replica.ttls_enabled_at.load(Relaxed) != disruptions {
            let enable = || async {
                session.check_not_deleted(vec![id]).await?;
                session.ensure_internal(ttl_name(id)).await
            };
            // The transaction itself is not sent yet, so its outcome is known.
            db.retrying(enable).await.map_err(|error| Error::new(error.code(), error.detail()))?;
            self.replica.ttls_enabled_at.store(disruptions, Relaxed);
        }
        Ok(())
    }
}

fn encode(age: Option<Duration>) -> Vec<u8> {
    let ms = age.map_or(0, |age| u64::try_from(age.as_millis().max(1)).unwrap_or(u64::MAX));
    [&[FORMAT][..], &ms.to_le_bytes()].concat()
}

fn decode(value: &[u8]) -> Result<Option<Duration>, Error> {
    let ms =
        value.strip_prefix(&[FORMAT]).and_then(|ms| ms.try_into().ok()).map(u64::from_le_bytes);
    let ms = ms
        .ok_or_else(|| Error::new(Code::Unsupported, "the expiry setting has an unknown format"))?;
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

#[test]
fn format_1_is_frozen() {
    let (stored, age) = (b"\x01\xe8\x03\0\0\0\0\0\0", Some(Duration::from_secs(1)));
    assert_eq!((encode(age), decode(stored)), (stored.to_vec(), Ok(age)));
    assert_eq!(decode(&encode(None)), Ok(None));
    assert_eq!(decode(b"\x02").unwrap_err().code(), Code::Unsupported);
}
