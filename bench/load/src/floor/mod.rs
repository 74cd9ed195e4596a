//! The floor: the least that a durable server with TLS has to do. This module is its client.
//!
//! A request is `kind u8 | length u32 | body`. Replies are in RESP, so Redis's connection serves here too.

mod log;
pub(crate) mod server;

use anyhow::{Result, ensure};
use bytes::Bytes;
use common::Prng;

use crate::Options;
use crate::resp::{Connection, Connector, Pipeline, Reply};
use crate::store::{Follow, Outcome, Store};
use crate::value::{self, VALUE_BYTES};

const HEADER_BYTES: usize = 5;
/// The body is the values.
const APPEND: u8 = 0;
/// The body is two keys. Returns their values.
const READ: u8 = 1;
/// The body is two keys and their values. Returns null unless those succeed the stored ones.
const WRITE: u8 = 2;
/// Waits for the values that were appended since the last such request.
const FOLLOW: u8 = 3;
const COUNT_RECORDS: u8 = 4;
const COUNT_UPDATES: u8 = 5;

/// The server has one log and one table, so each run needs a new one.
pub(crate) struct Floor {
    connector: Connector,
    admin: Connection,
}

impl Store for Floor {
    type Connection = Connection;

    async fn create(options: &Options) -> Result<Self> {
        let connector = Connector::new(options)?;
        Ok(Self { admin: connector.open().await?, connector })
    }

    async fn connect(&self, _index: u32) -> Result<Connection> {
        self.connector.open().await
    }

    async fn append(&self, connection: &Connection, values: Vec<Bytes>) -> Result<Outcome> {
        connection.send(request(APPEND, &values)).await.map(|_| Outcome::Committed)
    }

    async fn transact(
        &self,
        connection: &Connection,
        keys: [u32; 2],
        prng: &mut Prng,
    ) -> Result<Outcome> {
        let keys = keys.map(u32::to_be_bytes);
        let old = connection.send(request(READ, &keys)).await?.into_string()?;
        ensure!(old.len() == 2 * VALUE_BYTES, "two values have {} bytes", old.len());
        let (a, b) = old.split_at(VALUE_BYTES);
        let (a, b) = (value::successor(a, prng)?, value::successor(b, prng)?);
        let reply = connection.send(request(WRITE, &[keys.as_flattened(), &a, &b])).await?;
        Ok(if reply == Reply::Null { Outcome::Aborted } else { Outcome::Committed })
    }

    async fn count_records(&self) -> Result<u64> {
        self.admin.send(request(COUNT_RECORDS, &[""])).await?.into_count()
    }

    async fn count_updates(&self) -> Result<u64> {
        self.admin.send(request(COUNT_UPDATES, &[""])).await?.into_count()
    }
}

impl Follow for Floor {
    async fn follow(&self, mut received: impl FnMut(usize) -> Result<()>) -> Result<()> {
        loop {
            received(
                self.admin.send(request(FOLLOW, &[""])).await?.into_string()?.len() / VALUE_BYTES,
            )?;
        }
    }
}

fn request(kind: u8, parts: &[impl AsRef<[u8]>]) -> Pipeline {
    let length: usize = parts.iter().map(|part| part.as_ref().len()).sum();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + length);
    bytes.push(kind);
    bytes.extend((length as u32).to_be_bytes());
    parts.iter().for_each(|part| bytes.extend_from_slice(part.as_ref()));
    Pipeline::encoded(bytes)
}
