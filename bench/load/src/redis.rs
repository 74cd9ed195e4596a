//! Redis: a stream is the log, and string keys under WATCH are the table.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use common::Prng;

use crate::resp::{Connection, Connector, Pipeline, Reply};
use crate::store::{Follow, Outcome, Store, unique_name};
use crate::{Options, Work, value};

/// Keys per MGET while counting.
const COUNT_KEYS: usize = 1000;

pub(crate) struct Redis {
    connector: Connector,
    admin: Connection,
    log: String,
    keys: u32,
}

impl Store for Redis {
    type Connection = Connection;

    async fn create(options: &Options) -> Result<Self> {
        let connector = Connector::new(options)?;
        let admin = connector.open().await?;
        if options.work == Work::Transact {
            ensure!(
                options.connections() == options.callers,
                "--connections ({}) must equal --callers ({}): WATCH applies to a whole connection",
                options.connections(),
                options.callers
            );
            for rows in value::initial(options.keys) {
                let mut pipeline = Pipeline::default();
                for (key, value) in rows {
                    pipeline.push(&[b"SET", &name(key), &value]);
                }
                admin.send(pipeline).await?;
            }
        }
        Ok(Self { connector, admin, log: unique_name()?, keys: options.keys })
    }

    async fn connect(&self, _index: u32) -> Result<Connection> {
        let connection = self.connector.open().await?;
        // Redis refuses a client only after it has accepted the socket.
        connection.send(Pipeline::of(&[b"PING"])).await?;
        Ok(connection)
    }

    /// A batch is atomic, as in the other systems.
    async fn append(&self, connection: &Connection, values: Vec<Bytes>) -> Result<Outcome> {
        let mut pipeline = Pipeline::default();
        if values.len() > 1 {
            pipeline.push(&[b"MULTI"]);
        }
        for value in &values {
            pipeline.push(&[b"XADD", self.log.as_bytes(), b"*", b"v", value]);
        }
        if values.len() > 1 {
            pipeline.push(&[b"EXEC"]);
        }
        connection.send(pipeline).await?;
        Ok(Outcome::Committed)
    }

    /// Two round trips.
    async fn transact(
        &self,
        connection: &Connection,
        keys: [u32; 2],
        prng: &mut Prng,
    ) -> Result<Outcome> {
        let [a, b] = keys.map(name);
        let mut read = Pipeline::of(&[b"WATCH", &a, &b]);
        read.push(&[b"MGET", &a, &b]);
        let old = connection.send(read).await?.into_strings()?;
        let [old_a, old_b] = &old[..] else { bail!("MGET returned {} of 2 values", old.len()) };
        let (new_a, new_b) = (value::successor(old_a, prng)?, value::successor(old_b, prng)?);

        let mut write = Pipeline::of(&[b"MULTI"]);
        write.push(&[b"MSET", &a, &new_a, &b, &new_b]);
        write.push(&[b"EXEC"]);
        Ok(match connection.send(write).await? {
            Reply::Null => Outcome::Aborted,
            _ => Outcome::Committed,
        })
    }

    async fn count_records(&self) -> Result<u64> {
        self.admin.send(Pipeline::of(&[b"XLEN", self.log.as_bytes()])).await?.into_count()
    }

    async fn count_updates(&self) -> Result<u64> {
        let mut updates = 0;
        for names in (0..self.keys).map(name).collect::<Vec<_>>().chunks(COUNT_KEYS) {
            let mut command: Vec<&[u8]> = vec![b"MGET"];
            command.extend(names.iter().map(|name| &name[..]));
            for value in self.admin.send(Pipeline::of(&command)).await?.into_strings()? {
                updates += value::updates(&value)?;
            }
        }
        Ok(updates)
    }
}

impl Follow for Redis {
    async fn follow(&self, mut received: impl FnMut(usize) -> Result<()>) -> Result<()> {
        let last = |reply: Reply| reply.into_items()?.pop().context("XREAD returned nothing");
        let mut after = b"0".to_vec();
        loop {
            let read =
                Pipeline::of(&[b"XREAD", b"BLOCK", b"0", b"STREAMS", self.log.as_bytes(), &after]);
            for entry in last(last(self.admin.send(read).await?)?)?.into_items()? {
                after = entry.into_items()?.into_iter().next().context("no id")?.into_string()?;
                received(1)?;
            }
        }
    }
}

/// Short, as the other systems' keys are, so a run overwrites the table of an earlier run.
fn name(key: u32) -> [u8; 9] {
    let [a, b, c, d] = key.to_be_bytes();
    [b'l', b'o', b'a', b'd', b':', a, b, c, d]
}
