//! The outcome of each request that has an id, stored in the same commit as its writes.
//!
//! Failed conditions and conflicts are stored too. Otherwise a delayed copy of the request could commit after
//! its caller was told that it had not.
//!
//! ```text
//! key   = u64 id owner, big-endian | request id
//! value = u8 format (1) | XXH3-128 of the request, big-endian | WriteResponse without position and offsets
//! ```

use core::time::Duration;

use bytes::Bytes;
use common::catalog::{API_OUTCOMES, expiry_name};
use common::message::RowQuery;
use millrace_client::gateway::ReadRange;
use millrace_client::{
    Code, Committed, Error, Position, Result, RunOptions, Table, Transaction, Version,
};
use prost::Message;

use crate::read::read_checked;
use crate::v1::WriteResponse;
use crate::write::Decided;
use crate::{Caller, Gateway};

const FORMAT: u8 = 1;
const ID_BYTES_MAX: usize = 256;
const DEFAULT_EXPIRY: Duration = Duration::from_hours(1);

/// The row of one request's outcome.
#[derive(Clone)]
pub(crate) struct OutcomeRow {
    pub(crate) table: Table,
    pub(crate) key: Bytes,
    request_hash: [u8; 16],
}

pub(crate) enum Stored {
    Outcome(Box<Committed<Decided>>),
    NothingAt(Version),
}

impl Gateway {
    /// At the latest version.
    pub(crate) async fn stored_outcome(&self, row: &OutcomeRow) -> Result<Stored> {
        let mut read =
            self.db.run_with(RunOptions::new(), |tx| async move { row.read(&tx).await }).await?;
        Ok(match read.value.take() {
            Some((outcome, position)) => {
                Stored::Outcome(read.with_value((outcome, Some(position))).into())
            }
            None => Stored::NothingAt(read.version),
        })
    }

    /// `None` without an id.
    pub(crate) async fn outcome_row(
        &self,
        caller: &dyn Caller,
        id: &str,
        request: &impl Message,
    ) -> Result<Option<OutcomeRow>> {
        if id.is_empty() {
            return Ok(None);
        }
        if id.len() > ID_BYTES_MAX {
            return Err(Error::new(
                Code::KeyTooLong,
                format!("request_id has {} bytes; the limit is {ID_BYTES_MAX}", id.len()),
            ));
        }
        let table = match self.cached(API_OUTCOMES) {
            Some(stream) => self.db.table_of(stream)?,
            None => Box::pin(self.open_outcomes()).await?,
        };
        let key = [&caller.id_owner().to_be_bytes(), id.as_bytes()].concat().into();
        Ok(Some(OutcomeRow { table, key, request_hash: hash(request) }))
    }

    async fn open_outcomes(&self) -> Result<Table> {
        let table = self.db.table(API_OUTCOMES).await?;
        let (session, id) = (self.db.session(), table.stream().id());
        // An operator may have set "never".
        let is_unset = || async {
            let setting = session.ensure_internal(expiry_name(id)).await?;
            Ok(session.describe_at(vec![setting], session.read_version().await?).await?[0]
                .next_offset
                .0
                == 0)
        };
        if self.db.retrying(is_unset).await? {
            self.db.expire_rows(&table, Some(DEFAULT_EXPIRY)).await?;
        }
        self.remember(table.stream());
        Ok(table)
    }
}

impl OutcomeRow {
    /// The stored outcome, and the position of its commit.
    pub(crate) async fn read(&self, tx: &Transaction) -> Result<Option<(WriteResponse, Position)>> {
        let mut found = read_checked(tx, &self.table, &RowQuery::key(&self.key)).await?;
        found
            .rows
            .pop()
            .map(|row| Ok((decode(&row.value, self.request_hash)?, row.position)))
            .transpose()
    }

    /// The row must be absent at the transaction's read version.
    pub(crate) fn write(&self, tx: &Transaction, outcome: &WriteResponse) -> Result<()> {
        tx.declare_read(&self.table, ReadRange::Key(self.key.clone()), 0)?;
        tx.put(&self.table, &self.key, self.value(outcome))
    }

    pub(crate) fn value(&self, outcome: &WriteResponse) -> Vec<u8> {
        encode(outcome, self.request_hash)
    }
}

fn hash(request: &impl Message) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128(&request.encode_to_vec()).to_be_bytes()
}

fn encode(outcome: &WriteResponse, request_hash: [u8; 16]) -> Vec<u8> {
    [&[FORMAT][..], &request_hash, &outcome.encode_to_vec()].concat()
}

fn decode(value: &[u8], request_hash: [u8; 16]) -> Result<WriteResponse> {
    let unknown = || Error::new(Code::Unsupported, "the stored outcome has an unknown format");
    let outcome = value.strip_prefix(&[FORMAT]).ok_or_else(unknown)?.strip_prefix(&request_hash);
    let reused = || Error::new(Code::IdReused, "request_id belongs to a different request");
    WriteResponse::decode(outcome.ok_or_else(reused)?).map_err(|_| unknown())
}

#[test]
fn format_1_is_frozen() {
    let stored = b"\x01\x99\xaa\x06\xd3\x01\x47\x98\xd8\x60\x01\xc3\x24\x46\x8d\x49\x7f\x08\x01";
    let (request, outcome) =
        (hash(&()), WriteResponse { committed: true, ..WriteResponse::default() });
    assert_eq!(
        (encode(&outcome, request), decode(stored, request).unwrap()),
        (stored.to_vec(), outcome)
    );
    assert_eq!(decode(stored, [0; 16]).unwrap_err().code(), Code::IdReused);
}
