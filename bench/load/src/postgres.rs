//! PostgreSQL with prepared statements. Callers that share a connection are pipelined.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use common::Prng;
use futures_util::future::join;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, NoTls, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::store::{Outcome, Store, unique_name};
use crate::{Options, Work, tls, value};

/// Serializable here, because a transaction writes every row that it reads, and cheaper than SERIALIZABLE.
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";

pub(crate) struct Postgres {
    config: Config,
    tls: Option<MakeRustlsConnect>,
    admin: Client,
    table: String,
}

pub(crate) struct Session {
    client: Client,
    insert_one: Statement,
    insert_many: Statement,
    insert_rows: Statement,
    select: Statement,
    update: Statement,
}

impl Store for Postgres {
    type Connection = Session;

    async fn create(options: &Options) -> Result<Self> {
        let mut config: Config = options.address.parse()?;
        if let Ok(password) = std::env::var("PGPASSWORD") {
            config.password(password);
        }
        let tls =
            options.tls_ca.as_deref().map(tls::client).transpose()?.map(MakeRustlsConnect::new);
        config.ssl_mode(if tls.is_some() { SslMode::Require } else { SslMode::Disable });
        let (admin, table) = (open(&config, tls.clone()).await?, unique_name()?);
        // Free space in each page lets most updates skip the index.
        let fillfactor = if options.work == Work::Transact { 80 } else { 100 };
        let columns = "k bigserial PRIMARY KEY, v bytea NOT NULL";
        let create = format!("CREATE TABLE {table} ({columns}) WITH (fillfactor = {fillfactor})");
        admin.batch_execute(&create).await?;
        // Before loading: after a checkpoint, the first update of each page would log the whole page.
        admin.batch_execute("CHECKPOINT").await?;
        if options.work == Work::Transact {
            ensure!(
                options.connections() == options.callers,
                "--connections ({}) must equal --callers ({}): a transaction occupies its connection",
                options.connections(),
                options.callers
            );
            let insert = insert_rows(&table);
            for rows in value::initial(options.keys) {
                let (keys, values): (Vec<i64>, Vec<&[u8]>) =
                    rows.iter().map(|(key, value)| (i64::from(*key), &value[..])).unzip();
                admin.execute(&insert, &[&keys, &values]).await?;
            }
            admin.batch_execute(&format!("VACUUM ANALYZE {table}")).await?;
        }
        Ok(Self { config, tls, admin, table })
    }

    async fn connect(&self, _index: u32) -> Result<Session> {
        let (client, table) = (open(&self.config, self.tls.clone()).await?, &self.table);
        let prepare = async |sql: String| client.prepare(&sql).await;
        let new_value = "CASE k WHEN $1::int8 THEN $3::bytea ELSE $4::bytea END";
        let (insert_one, insert_many, insert_rows, select, update) = tokio::try_join!(
            prepare(format!("INSERT INTO {table} (v) VALUES ($1)")),
            prepare(format!("INSERT INTO {table} (v) SELECT unnest($1::bytea[])")),
            prepare(insert_rows(table)),
            prepare(format!("SELECT v FROM {table} WHERE k IN ($1, $2) ORDER BY k")),
            prepare(format!("UPDATE {table} SET v = {new_value} WHERE k IN ($1, $2)")),
        )?;
        Ok(Session { client, insert_one, insert_many, insert_rows, select, update })
    }

    async fn append(&self, session: &Session, values: Vec<Bytes>) -> Result<Outcome> {
        let values: Vec<&[u8]> = values.iter().map(|value| &value[..]).collect();
        match &values[..] {
            [value] => session.client.execute(&session.insert_one, &[value]).await?,
            _ => session.client.execute(&session.insert_many, &[&values]).await?,
        };
        Ok(Outcome::Committed)
    }

    async fn insert(&self, session: &Session, rows: Vec<(i64, Bytes)>) -> Result<Outcome> {
        let (keys, values): (Vec<i64>, Vec<&[u8]>) =
            rows.iter().map(|(key, value)| (*key, &value[..])).unzip();
        session.client.execute(&session.insert_rows, &[&keys, &values]).await?;
        Ok(Outcome::Committed)
    }

    /// Two round trips: `join` polls in order, which pipelines its two statements.
    async fn transact(
        &self,
        session: &Session,
        keys: [u32; 2],
        prng: &mut Prng,
    ) -> Result<Outcome> {
        let (client, [a, b]) = (&session.client, keys.map(i64::from));
        let (begun, rows) =
            join(client.batch_execute(BEGIN), client.query(&session.select, &[&a, &b])).await;
        let rows = begun.and(rows)?;
        let [old_a, old_b] = &rows[..] else { bail!("SELECT returned {} of 2 rows", rows.len()) };
        let new_a = value::successor(old_a.try_get(0)?, prng)?;
        let new_b = value::successor(old_b.try_get(0)?, prng)?;

        // After a failed UPDATE, COMMIT rolls back.
        let (updated, committed) = join(
            client.execute(&session.update, &[&a, &b, &&new_a[..], &&new_b[..]]),
            client.batch_execute("COMMIT"),
        )
        .await;
        let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
        match updated.and(committed) {
            Ok(()) => Ok(Outcome::Committed),
            Err(error) if error.code().is_some_and(|code| conflicts.contains(code)) => {
                Ok(Outcome::Aborted)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn count_records(&self) -> Result<u64> {
        self.aggregate("count(*)").await
    }

    async fn count_updates(&self) -> Result<u64> {
        self.aggregate("sum(('x' || encode(substr(v, 1, 8), 'hex'))::bit(64)::int8)::int8").await
    }

    /// Otherwise autovacuum would process the table during a later run.
    async fn close(&self, _sessions: Vec<Session>) -> Result<()> {
        Ok(self.admin.batch_execute(&format!("DROP TABLE {}", self.table)).await?)
    }
}

impl Postgres {
    async fn aggregate(&self, expression: &str) -> Result<u64> {
        let query = format!("SELECT {expression} FROM {}", self.table);
        Ok(self.admin.query_one(&query, &[]).await?.try_get::<_, i64>(0)?.try_into()?)
    }
}

fn insert_rows(table: &str) -> String {
    format!("INSERT INTO {table} SELECT * FROM unnest($1::int8[], $2::bytea[])")
}

async fn open(config: &Config, tls: Option<MakeRustlsConnect>) -> Result<Client> {
    if let Some(tls) = tls {
        let (client, connection) = config.connect(tls).await?;
        tokio::spawn(connection);
        return Ok(client);
    }
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
