//! Streams of events: opening, appending, retention and deletion.

use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use common::catalog::{Catalog, Kind, is_under_prefix};
use common::internal::Selector;
use common::message::{Place, StreamState};
use common::retention::Policy;

use crate::database::Shared;
use crate::{
    Code, Committed, Database, Error, Offset, Result, RunOptions, Schema, StreamId, Version, lock,
};

/// A named sequence of records, valid with the [`Database`] that opened it.
#[derive(Clone, Debug)]
pub struct Stream {
    pub(crate) id: StreamId,
    pub(crate) name: Arc<str>,
    pub(crate) kind: Kind,
    /// As of when it was opened. A plain stream may have been opened without it.
    pub(crate) schema: Option<Arc<Schema>>,
    /// Whether a deleted stream may have had its name.
    pub(crate) may_be_successor: bool,
    /// The version of the deletion, for one of [`Database::dropped_tables`].
    pub(crate) dropped_at: Option<Version>,
    database: Weak<Shared>,
}

/// What a deleted stream was.
pub(crate) struct Deleted {
    pub(crate) name: String,
    pub(crate) kind: Kind,
}

/// When a stream's records are deleted. Records that a consumer has not checkpointed always stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// Once every consumer has checkpointed them; never, if there is no consumer. The default.
    UntilConsumed,
    /// Only by [`Database::trim`].
    Forever,
    /// Once they are this old.
    Age(Duration),
    /// Once newer records take so many bytes.
    Bytes(u64),
    /// Once either limit is reached.
    AgeOrBytes(Duration, u64),
}

impl Retention {
    /// The limits of age and size, in milliseconds and bytes.
    #[doc(hidden)]
    #[must_use]
    pub const fn limits(self) -> (Option<u64>, Option<u64>) {
        match self {
            Self::UntilConsumed | Self::Forever => (None, None),
            Self::Age(age) => (Some(age.as_millis() as u64), None),
            Self::Bytes(bytes) => (None, Some(bytes)),
            Self::AgeOrBytes(age, bytes) => (Some(age.as_millis() as u64), Some(bytes)),
        }
    }
}

impl Stream {
    /// The id that [`Delivered`](crate::Delivered) records carry.
    #[must_use]
    pub const fn id(&self) -> StreamId {
        self.id
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it is the stream of a table.
    #[must_use]
    pub fn is_table(&self) -> bool {
        self.kind == Kind::Table
    }

    /// Its schema when it was listed, or opened as a table or typed stream. See also [`Database::schema`].
    #[must_use]
    pub fn known_schema(&self) -> Option<&Schema> {
        self.schema.as_deref()
    }

    /// A handle through which a typed table's records have their stored keys.
    #[doc(hidden)]
    #[must_use]
    pub fn with_stored_keys(self) -> Self {
        Self { schema: None, ..self }
    }

    pub(crate) fn new(db: &Database, id: StreamId, name: &str, kind: Kind) -> Self {
        let database = Arc::downgrade(&db.0);
        Self {
            id,
            name: name.into(),
            kind,
            schema: None,
            may_be_successor: true,
            dropped_at: None,
            database,
        }
    }

    pub(crate) fn with_schema_in(self, catalog: &Catalog) -> Self {
        // Only the first stream of a name has it as its key.
        let may_be_successor = catalog.find_key(&self.name) != Some(self.id);
        Self { schema: catalog.schema(self.id).cloned(), may_be_successor, ..self }
    }

    /// Valid on no connection.
    pub(crate) fn detached(self) -> Self {
        Self { database: Weak::new(), ..self }
    }

    /// In another cluster, the same id is another stream.
    pub(crate) fn id_in(&self, db: &Database) -> Result<StreamId> {
        if self.database.as_ptr() != Arc::as_ptr(&db.0) {
            return Err(Error::new(
                Code::UnknownStream,
                format!("{:?} was opened on another connection, or by create_table", self.name),
            ));
        }
        Ok(self.id)
    }
}

impl Deleted {
    pub(crate) fn find(catalog: &Catalog, id: StreamId) -> Option<Self> {
        Some(Self { name: catalog.deleted_name(id)?.to_owned(), kind: catalog.deleted_kind(id)? })
    }
}

impl Database {
    /// Opens a stream, or creates it. Fails with [`Code::WrongKind`] for a table.
    pub async fn stream(&self, name: &str) -> Result<Stream> {
        self.open(name, Kind::Plain).await
    }

    /// All streams, without tables, in the order of their names.
    pub async fn streams(&self) -> Result<Vec<Stream>> {
        let mut streams = self.streams_with_prefix("").await?;
        streams.retain(|stream| stream.kind == Kind::Plain);
        Ok(streams)
    }

    /// The streams whose names start with `prefix`, those of tables included, in the order of their names.
    pub async fn streams_with_prefix(&self, prefix: &str) -> Result<Vec<Stream>> {
        let catalog = self.look_up(vec![Selector::Prefix(prefix.to_owned())]).await?;
        let found = catalog.with_prefix(prefix).filter(|(_, id)| catalog.is_under(*id, prefix));
        Ok(found
            .filter_map(|(name, id)| {
                Some(Stream::new(self, id, name, catalog.kind(id)?).with_schema_in(&catalog))
            })
            .collect())
    }

    /// The former names and the ids of the deleted streams and tables under `prefix`, by id.
    #[doc(hidden)]
    pub async fn deleted_with_prefix(&self, prefix: &str) -> Result<Vec<(String, StreamId)>> {
        self.deleted_after(prefix, Version::ZERO).await
    }

    /// Like [`Database::deleted_with_prefix`], but it may leave out those that were deleted through
    /// `version`.
    #[doc(hidden)]
    pub async fn deleted_after(
        &self,
        prefix: &str,
        version: Version,
    ) -> Result<Vec<(String, StreamId)>> {
        let found = self.deleted_under(prefix, version).await?;
        Ok(found.into_iter().map(|(id, deleted)| (deleted.name, id)).collect())
    }

    /// As [`Database::deleted_after`].
    pub(crate) async fn deleted_under(
        &self,
        prefix: &str,
        version: Version,
    ) -> Result<BTreeMap<StreamId, Deleted>> {
        let catalog =
            self.look_up(vec![Selector::DeletedAfter(prefix.to_owned(), version)]).await?;
        let all = catalog.deleted_with_prefix(prefix);
        let all = all.filter_map(|(_, id)| Some((id, Deleted::find(&catalog, id)?)));
        Ok(all.filter(|(_, of)| is_under_prefix(&of.name, of.kind, prefix)).collect())
    }

    /// Appends one event, exactly once. For several, use [`Transaction::append`](crate::Transaction::append).
    pub async fn append(&self, stream: &Stream, value: impl AsRef<[u8]>) -> Result<Committed> {
        let value = value.as_ref();
        self.run_with(RunOptions::new(), |tx| core::future::ready(tx.append(stream, value))).await
    }

    /// The offsets of the retained records. The end is the next record's offset.
    pub async fn offsets(&self, stream: &Stream) -> Result<Range<Offset>> {
        let state = self.describe(stream.id_in(self)?, self.latest_version().await?).await?;
        Ok(state.first_offset..state.next_offset)
    }

    /// Returns a warning if a restore or salvage may have given a stored offset to another record. Fails with
    /// [`Code::AbandonedVersion`] instead while an operator refuses such offsets. A pull or trim by offset
    /// makes this check, and logs the warning through `tracing`.
    pub async fn check_offset(&self, stream: &Stream, offset: Offset) -> Result<Option<String>> {
        let id = stream.id_in(self)?;
        let catalog = self.look_up(Selector::for_offsets_of(id).into()).await?;
        Ok(catalog.check_offset(id, offset).map_err(client::Error::from)?)
    }

    /// Sets when records are deleted.
    pub async fn retain(&self, stream: &Stream, retention: Retention) -> Result<()> {
        let id = stream.id_in(self)?;
        // In a policy, zero means no bound.
        let ms = |age: Duration| age.as_millis().max(1).try_into().unwrap_or(u64::MAX);
        let policy = match retention {
            Retention::UntilConsumed => Policy::default(),
            Retention::Forever => Policy::UNLIMITED,
            Retention::Age(age) => Policy { age_ms: ms(age), bytes: 0 },
            Retention::AgeOrBytes(age, bytes) => Policy { age_ms: ms(age), bytes: bytes.max(1) },
            Retention::Bytes(bytes) => Policy { age_ms: 0, bytes: bytes.max(1) },
        };
        self.retrying(|| self.0.session.set_policy(id, policy)).await
    }

    /// The setting of [`Database::retain`]. For a table, it is that of [`Database::expire_rows`].
    pub async fn retention(&self, stream: &Stream) -> Result<Retention> {
        let id = stream.id_in(self)?;
        self.retrying(|| self.0.session.check_not_deleted(vec![id])).await?;
        if stream.is_table() {
            return Ok(self.row_expiry_of(id).await?.map_or(Retention::Forever, Retention::Age));
        }
        let Policy { age_ms, bytes } = self.retrying(|| self.0.session.retention(id)).await?.policy;
        Ok(match (age_ms, bytes) {
            (0, 0) => Retention::UntilConsumed,
            (0, u64::MAX) => Retention::Forever,
            (0, _) => Retention::Bytes(bytes),
            (_, 0 | u64::MAX) => Retention::Age(Duration::from_millis(age_ms)),
            _ => Retention::AgeOrBytes(Duration::from_millis(age_ms), bytes),
        })
    }

    /// Deletes the records before an offset, except those that share its version. Fails with
    /// [`Code::CursorHolds`] if a consumer has not checkpointed them.
    pub async fn trim(&self, stream: &Stream, before: Offset) -> Result<()> {
        let id = stream.id_in(self)?;
        let through = self.version_before(stream, before).await?;
        let trim =
            || self.0.session.call(move |session, cx, call| session.trim(cx, call, id, through));
        self.retrying(trim).await.map(drop)
    }

    /// Deletes a stream or a table with its records and cursors, and frees the name.
    pub async fn delete(&self, stream: &Stream) -> Result<()> {
        let id = stream.id_in(self)?;
        self.0.catalog.forget(&stream.name);
        let delete = || {
            self.0.session.call(move |session, cx, call| session.delete_streams(cx, call, vec![id]))
        };
        match self.retrying(delete).await {
            Err(error) if error.code() != Code::UnknownStream => return Err(error),
            _ => lock(&self.0.tables).remove(&id),
        };
        Ok(())
    }

    pub(crate) async fn open(&self, name: &str, kind: Kind) -> Result<Stream> {
        let id = self.retrying(|| self.0.session.ensure_of_kind(name.to_owned(), kind)).await?;
        Ok(Stream::new(self, id, name, kind))
    }

    pub(crate) async fn describe(&self, stream: StreamId, at: Version) -> Result<StreamState> {
        Ok(self.retrying(|| self.0.session.describe_at(vec![stream], at)).await?[0])
    }

    /// A version whose records, and all earlier ones, come before `offset`.
    pub(crate) async fn version_before(&self, stream: &Stream, offset: Offset) -> Result<Version> {
        if let Some(warning) = self.check_offset(stream, offset).await? {
            tracing::warn!(stream = stream.name(), offset = offset.0, "{warning}");
        }
        let stream = stream.id;
        // Waits until the log server knows of every acknowledged record.
        let end = self.describe(stream, self.latest_version().await?).await?.next_offset;
        // The largest offset means "after everything", and so does any beyond the end without a restore.
        if offset > end
            && offset < Offset(u64::MAX)
            && self.look_up(Vec::new()).await?.is_restored()
        {
            let detail =
                format!("{stream} ends at {end}, so a restore may have taken {offset} back");
            return Err(Error::new(Code::AbandonedVersion, detail));
        }
        Ok(self.retrying(|| self.0.session.locate(stream, Place::Offset(offset))).await?.0)
    }
}
