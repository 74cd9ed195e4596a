//! etcd through its leader. A table is a prefix of the keys.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use common::Prng;
use etcd_client::{Client, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse};

use crate::store::{Outcome, Store};
use crate::{Options, Work, value};

/// The default of `--max-txn-ops`.
const OPERATIONS_MAX: usize = 128;

pub(crate) struct Etcd {
    leader: String,
    prefix: String,
}

impl Store for Etcd {
    type Connection = KvClient;

    async fn create(options: &Options) -> Result<Self> {
        let store = Self {
            leader: find_leader(&options.address).await?,
            prefix: format!("{:x}/", std::process::id()),
        };
        if options.work == Work::Transact {
            let mut client = store.connect(0).await?;
            for rows in value::initial(options.keys) {
                for some in rows.chunks(OPERATIONS_MAX) {
                    let puts = some.iter().map(|(key, value)| store.put((*key).into(), value));
                    client.txn(Txn::new().and_then(Vec::from_iter(puts))).await?;
                }
            }
        }
        Ok(store)
    }

    async fn connect(&self, _index: u32) -> Result<KvClient> {
        let client = Client::connect([&self.leader], None).await?;
        Ok(client.kv_client().max_decoding_message_size(usize::MAX))
    }

    async fn append(&self, _client: &KvClient, _values: Vec<Bytes>) -> Result<Outcome> {
        bail!("etcd has no log")
    }

    async fn insert(&self, client: &KvClient, rows: Vec<(i64, Bytes)>) -> Result<Outcome> {
        let puts = Vec::from_iter(rows.iter().map(|(key, value)| self.put(*key, value)));
        client.clone().txn(Txn::new().and_then(puts)).await?;
        Ok(Outcome::Committed)
    }

    /// The comparisons make a linearizable read unnecessary.
    async fn transact(
        &self,
        client: &KvClient,
        keys: [u32; 2],
        prng: &mut Prng,
    ) -> Result<Outcome> {
        let (mut client, keys) = (client.clone(), keys.map(i64::from));
        let get = |key| TxnOp::get(self.key(key), Some(GetOptions::new().with_serializable()));
        let read = client.txn(Txn::new().and_then(keys.map(get))).await?;
        let (mut conditions, mut puts) = (Vec::new(), Vec::new());
        for (key, response) in keys.into_iter().zip(read.op_responses()) {
            let TxnOpResponse::Get(found) = response else { bail!("{response:?} answers no get") };
            let old = found.kvs().first().context("no such key")?;
            conditions.push(Compare::mod_revision(old.key(), CompareOp::Equal, old.mod_revision()));
            puts.push(self.put(key, &value::successor(old.value(), prng)?));
        }
        let written = client.txn(Txn::new().when(conditions).and_then(puts)).await?;
        Ok(if written.succeeded() { Outcome::Committed } else { Outcome::Aborted })
    }

    async fn count_records(&self) -> Result<u64> {
        let count = GetOptions::new().with_prefix().with_count_only();
        Ok(self.connect(0).await?.get(&*self.prefix, Some(count)).await?.count().try_into()?)
    }

    async fn count_updates(&self) -> Result<u64> {
        let all = GetOptions::new().with_prefix();
        let rows = self.connect(0).await?.get(&*self.prefix, Some(all)).await?;
        rows.kvs().iter().map(|row| value::updates(row.value())).sum()
    }
}

impl Etcd {
    fn key(&self, key: i64) -> Vec<u8> {
        [self.prefix.as_bytes(), &key.to_be_bytes()].concat()
    }

    fn put(&self, key: i64, value: &[u8]) -> TxnOp {
        TxnOp::put(self.key(key), value, None)
    }
}

/// Another member would forward each write.
async fn find_leader(addresses: &str) -> Result<String> {
    for address in addresses.split(',') {
        let status = Client::connect([address], None).await?.status().await?;
        if status.header().is_some_and(|header| header.member_id() == status.leader()) {
            return Ok(address.to_owned());
        }
    }
    bail!("none of {addresses} leads")
}
