//! Connecting, and the calls of a connection.

use std::borrow::Cow;
use std::path::PathBuf;
use std::time::Duration;

use millrace_client::gateway::incomplete_topic_warning;
use millrace_client::{
    self as sdk, Config, Offset, PullOptions, ReadOptions, Retention, SubscribeOptions, Version,
};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

use crate::call::Call;
use crate::connection::{Connection, Handle};
use crate::consume::{
    Checkpointer, Feed, FilterTerms, Reader, Service, Start, record_fields, schema_fields,
};
use crate::convert::{Data, Failure, Result, Timeout};
use crate::tables::{ReaderTerms, TableReader};
use crate::transaction::{Attempts, Options};

#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct Database(Handle<sdk::Database>);

/// A named sequence of records, valid with the connection that opened it.
#[pyclass(frozen, module = "millrace")]
pub(crate) struct Stream(sdk::Stream);

/// Ordered keys with values, valid with the connection that opened it.
#[pyclass(frozen, module = "millrace")]
pub(crate) struct Table {
    stream: sdk::Stream,
    pub(crate) handle: Handle<sdk::Table>,
}

/// A stream, or the changes of a table.
pub(crate) struct Source(pub(crate) sdk::Stream);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Settings {
    cluster: Cluster,
    identity: Option<(PathBuf, PathBuf)>,
    tls_name: Option<String>,
    table_bytes_max: usize,
    table_load_bytes_max: usize,
    table_replay_ratio_max: u64,
}

#[derive(FromPyObject)]
enum Cluster {
    Local(PathBuf),
    /// Addresses and the CA file.
    Remote(Vec<String>, PathBuf),
}

#[pyfunction]
pub(crate) fn connect(
    settings: Settings,
    timeout: Timeout,
    connect_timeout: Timeout,
    is_blocking: bool,
) -> PyResult<Call> {
    let config = settings.config(timeout, connect_timeout);
    let connection = Connection::start(is_blocking)?;
    // On the new thread: after a fork, this thread's random generators would repeat the parent's.
    let connecting = connection.enter(|| tokio::spawn(sdk::Database::connect(config)))?;
    Ok(Call::new(&connection.clone(), async move {
        let db = connecting.await.map_err(|_| Failure::Closed("connection"))??;
        Ok(Database(connection.handle(db)))
    }))
}

#[pymethods]
impl Database {
    fn table(&self, name: String, create: bool, columns: Option<String>) -> Result<Call> {
        let connection = self.0.connection().clone();
        self.0.call(|db| async move {
            let table = match columns {
                Some(columns) => db.typed_table(&name, &parse_schema(&columns)?).await?,
                None if create => db.table(&name).await?,
                None => db.existing_table(&name).await?,
            };
            Ok(Table { stream: table.stream().clone(), handle: connection.handle(table) })
        })
    }

    fn stream(&self, name: String, columns: Option<String>) -> Result<Call> {
        self.0.call(|db| async move {
            Ok(Stream(match columns {
                Some(columns) => db.typed_stream(&name, &parse_schema(&columns)?).await?,
                None => db.stream(&name).await?,
            }))
        })
    }

    fn schema(&self, stream: Source) -> Result<Call> {
        self.0
            .call(|db| async move { Ok(db.schema(&stream.0).await?.as_deref().map(schema_fields)) })
    }

    fn set_schema(&self, stream: Source, columns: &str) -> Result<Call> {
        let schema = parse_schema(columns)?;
        self.0.call(|db| async move { Ok(db.set_schema(&stream.0, &schema).await?) })
    }

    fn streams(&self) -> Result<Call> {
        self.0.call(
            |db| async move { Ok(Vec::from_iter(db.streams().await?.into_iter().map(Stream))) },
        )
    }

    fn streams_with_prefix(&self, prefix: String) -> Result<Call> {
        self.0.call(|db| async move {
            Ok(Vec::from_iter(db.streams_with_prefix(&prefix).await?.into_iter().map(Stream)))
        })
    }

    fn dropped_tables(&self, consumer: String) -> Result<Call> {
        self.0.call(|db| async move {
            Ok(Vec::from_iter(db.dropped_tables(&consumer).await?.into_iter().map(Stream)))
        })
    }

    fn attempts(&self, options: Options) -> Result<Attempts> {
        Attempts::new(&self.0, sdk::Database::attempts, options)
    }

    fn new_idempotency_id(&self) -> Result<Cow<'static, [u8]>> {
        Ok(self.0.get()?.new_idempotency_id().to_vec().into())
    }

    fn latest_version(&self) -> Result<Call> {
        self.0.call(|db| async move { Ok(db.latest_version().await?.0) })
    }

    fn offsets(&self, stream: Source) -> Result<Call> {
        self.0.call(|db| async move {
            let offsets = db.offsets(&stream.0).await?;
            Ok((offsets.start.0, offsets.end.0))
        })
    }

    fn check_offset(&self, stream: Source, offset: u64) -> Result<Call> {
        self.0.call(move |db| async move { Ok(db.check_offset(&stream.0, Offset(offset)).await?) })
    }

    fn retain(
        &self,
        stream: Source,
        age_ms: Option<u64>,
        size_bytes: Option<u64>,
        forever: bool,
    ) -> Result<Call> {
        let retention = match (age_ms, size_bytes) {
            (Some(age_ms), _) => Retention::Age(Duration::from_millis(age_ms)),
            (_, Some(bytes)) => Retention::Bytes(bytes),
            _ if forever => Retention::Forever,
            _ => Retention::UntilConsumed,
        };
        self.0.call(|db| async move { Ok(db.retain(&stream.0, retention).await?) })
    }

    fn retention(&self, stream: Source) -> Result<Call> {
        self.0.call(|db| async move {
            let retention = db.retention(&stream.0).await?;
            let (age_ms, size_bytes) = retention.limits();
            Ok((age_ms, size_bytes, retention == Retention::Forever))
        })
    }

    fn add(&self, table: &Table, key: Data, amount: i64) -> Result<Call> {
        let table = table.handle.get()?.clone();
        self.0.call(|db| async move { Ok(db.add(&table, key.0, amount).await?) })
    }

    fn read_stream(
        &self,
        stream: Source,
        offset: Option<u64>,
        limit: u64,
        reverse: bool,
    ) -> Result<Call> {
        let options = ReadOptions::new().limit(limit);
        let options = offset.map(Offset).into_iter().fold(options, ReadOptions::offset);
        let options = if reverse { options.reverse() } else { options };
        self.0.call(|db| async move {
            let page = db.read_stream(&stream.0, options).await?;
            let records = Vec::from_iter(page.records.into_iter().map(record_fields));
            Ok((records, page.has_more, page.offsets.start.0, page.offsets.end.0))
        })
    }

    fn expire_rows(&self, table: Source, age_ms: Option<u64>) -> Result<Call> {
        let age = age_ms.map(Duration::from_millis);
        self.0.call(|db| async move { Ok(db.expire_rows(&db.table_of(table.0)?, age).await?) })
    }

    fn trim(&self, stream: Source, before: u64) -> Result<Call> {
        self.0.call(|db| async move { Ok(db.trim(&stream.0, Offset(before)).await?) })
    }

    fn delete(&self, stream: Source) -> Result<Call> {
        self.0.call(|db| async move { Ok(db.delete(&stream.0).await?) })
    }

    fn check_topics(&self, streams: Vec<Source>) -> Result<Call> {
        self.0.call(|db| async move {
            let topics = db.incomplete_topics(&borrowed(&streams)).await?;
            Ok(Vec::from_iter(topics.iter().map(|topic| incomplete_topic_warning(topic))))
        })
    }

    fn pull(
        &self,
        streams: Vec<Source>,
        start: Start,
        offset: Option<u64>,
        follow: bool,
        terms: FilterTerms,
        annotate: bool,
    ) -> Result<Call> {
        let options = PullOptions::new().start(start.into()).filter(terms.into());
        let options = offset.map(Offset).into_iter().fold(options, PullOptions::offset);
        let options = if annotate { options.annotate() } else { options };
        let options = if follow { options.follow() } else { options };
        let connection = self.0.connection().clone();
        self.0.call(|db| async move {
            let pull = db.pull(&borrowed(&streams), options).await?;
            let trimmed = Vec::from_iter(pull.trimmed_streams().iter().map(|id| id.0));
            Ok((Reader::pull(&connection, pull), trimmed))
        })
    }

    fn subscribe(
        &self,
        consumer: String,
        streams: Vec<Source>,
        start: Start,
        prefix: Option<String>,
        watermarks: Option<Timeout>,
        choices: (u64, bool, bool, bool),
    ) -> Result<Call> {
        let (skip_deleted_through, continues, annotate, resets) = choices;
        let options = SubscribeOptions::new()
            .start(start.into())
            .skip_deleted_through(Version(skip_deleted_through));
        let options = if annotate { options.annotate() } else { options };
        let options = if resets { options.deliver_resets() } else { options };
        let options = if continues { options.continue_after_deletions() } else { options };
        let options = prefix.into_iter().fold(options, SubscribeOptions::prefix);
        let options = watermarks
            .into_iter()
            .fold(options, |options, Timeout(interval)| options.watermarks(interval));
        let connection = self.0.connection().clone();
        self.0.call(|db| async move {
            let subscription = db.subscribe_with(&consumer, &borrowed(&streams), options).await?;
            let checkpointer = Checkpointer(connection.handle(subscription.checkpointer()));
            let streams = Vec::from_iter(subscription.streams().iter().cloned().map(Stream));
            let whole_after = subscription.whole_after().0;
            let trimmed = Vec::from_iter(subscription.trimmed_streams().iter().map(|id| id.0));
            let warning = subscription.warning().map(str::to_owned);
            Ok((
                Reader::subscription(&connection, subscription),
                checkpointer,
                streams,
                whole_after,
                trimmed,
                warning,
            ))
        })
    }

    fn read_tables(&self, names: Vec<String>, terms: ReaderTerms) -> Result<Call> {
        let connection = self.0.connection().clone();
        self.0.call(|db| async move {
            let names = Vec::from_iter(names.iter().map(String::as_str));
            let reader = db.read_tables(&names, terms.try_into()?).await?;
            Ok(TableReader::new(&connection, reader))
        })
    }

    fn unsubscribe(&self, consumer: String, streams: Vec<Source>) -> Result<Call> {
        self.0.call(|db| async move { Ok(db.unsubscribe(&consumer, &borrowed(&streams)).await?) })
    }

    fn mark_applied(&self, consumer: String, streams: Vec<Source>, version: u64) -> Result<Call> {
        self.0.call(|db| async move {
            Ok(db.mark_applied(&consumer, &borrowed(&streams), Version(version)).await?)
        })
    }

    fn wait_applied(&self, consumer: String, streams: Vec<Source>, version: u64) -> Result<Call> {
        self.0.call(|db| async move {
            Ok(db.wait_applied(&consumer, &borrowed(&streams), Version(version)).await?)
        })
    }

    fn service(&self, name: String, streams: Vec<Source>, mark: u64) -> Result<Call> {
        let connection = self.0.connection().clone();
        self.0.call(|db| async move {
            let (service, feed) = db.service(&name, &borrowed(&streams), Version(mark)).await?;
            Ok((Service(connection.handle(service)), Feed(connection.exclusive("feed", feed))))
        })
    }

    fn close(&self, py: Python<'_>) {
        py.detach(|| self.0.connection().close());
    }
}

#[pymethods]
impl Stream {
    #[getter]
    fn id(&self) -> u64 {
        self.0.id().0
    }

    #[getter]
    fn name(&self) -> &str {
        self.0.name()
    }

    fn __repr__(&self) -> String {
        format!("<Stream {}>", self.name())
    }
}

#[pymethods]
impl Table {
    #[getter]
    fn id(&self) -> u64 {
        self.stream.id().0
    }

    #[getter]
    fn name(&self) -> &str {
        self.stream.name()
    }

    /// The memory that counts against `table_bytes_max`.
    #[getter]
    fn memory_bytes(&self, py: Python<'_>) -> Result<usize> {
        py.detach(|| Ok(self.handle.get()?.memory_bytes()))
    }

    fn __repr__(&self) -> String {
        format!("<Table {}>", self.name())
    }
}

impl Settings {
    fn config(self, timeout: Timeout, connect_timeout: Timeout) -> Config {
        let mut config = match self.cluster {
            Cluster::Local(directory) => Config::local(directory),
            Cluster::Remote(addresses, ca) => Config::new(addresses, ca),
        };
        config.connect_timeout = connect_timeout.0;
        config.limits.timeout = timeout.0;
        config.limits.table_bytes_max = self.table_bytes_max;
        config.limits.table_load_bytes_max = self.table_load_bytes_max;
        config.limits.table_replay_ratio_max = self.table_replay_ratio_max;
        if let Some((certificate, key)) = self.identity {
            config = config.identity(certificate, key);
        }
        self.tls_name.into_iter().fold(config, Config::server_name)
    }
}

impl FromPyObject<'_, '_> for Source {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(stream) = object.cast::<Stream>() {
            Ok(Self(stream.get().0.clone()))
        } else if let Ok(table) = object.cast::<Table>() {
            Ok(Self(table.get().stream.clone()))
        } else {
            let found = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected a Stream or a Table, not {found}")))
        }
    }
}

fn parse_schema(columns: &str) -> sdk::Result<sdk::Schema> {
    Ok(columns.parse()?)
}

fn borrowed(streams: &[Source]) -> Vec<&sdk::Stream> {
    streams.iter().map(|stream| &stream.0).collect()
}
