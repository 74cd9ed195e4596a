//! The calls that manage streams, tables and cursors. They use no cached names.

use core::time::Duration;

use common::catalog::Kind;
use common::internal::Selector;
use common::retention::Expiry;
use millrace_client::{Code, Error, Result, Retention, Stream, Version};

use crate::v1::{self, Empty};
use crate::{Caller, Gateway, Permission, malformed, schemas};

/// Streams in one response.
const LISTED_MAX: usize = 10_000;

impl Gateway {
    pub async fn create_stream(
        &self,
        caller: &dyn Caller,
        request: v1::CreateStreamRequest,
    ) -> Result<v1::Stream> {
        let v1::CreateStreamRequest { name, is_table, schema } = request;
        caller.require(Permission::Describe(&name))?;
        // As in the SDKs, whoever uses a stream may open it.
        match self.db.find(&name).await {
            Ok(stream) if stream.is_table() == is_table => {
                schema.map_or(Ok(()), |schema| stream.check_takes(&schemas::decode(schema)))?;
                return Ok(describe(&stream));
            }
            Err(error) if error.code() != Code::UnknownStream => return Err(error),
            _ => caller.require(Permission::Admin(&name))?,
        }
        let stream = if let Some(schema) = schema {
            let kind = if is_table { Kind::Table } else { Kind::Plain };
            self.db.open_typed(&name, kind, &schemas::decode(schema)).await?
        } else if is_table {
            self.db.table(&name).await?.stream().clone()
        } else {
            self.db.stream(&name).await?
        };
        Ok(describe(&stream))
    }

    pub async fn set_retention(
        &self,
        caller: &dyn Caller,
        request: v1::SetRetentionRequest,
    ) -> Result<Empty> {
        let v1::SetRetentionRequest { name, age_ms, size_bytes, forever, until_consumed } = request;
        caller.require(Permission::Admin(&name))?;
        let retention = match (age_ms, size_bytes, forever, until_consumed) {
            (Some(ms @ 1..), None, false, false) => Retention::Age(Duration::from_millis(ms)),
            (None, Some(bytes @ 1..), false, false) => Retention::Bytes(bytes),
            (None, None, true, false) => Retention::Forever,
            (None, None, false, true) => Retention::UntilConsumed,
            _ => {
                return Err(malformed(
                    "set one of age_ms, size_bytes, forever and until_consumed, and not to 0",
                ));
            }
        };
        let stream = self.db.find(&name).await?;
        match (self.db.table_of(stream.clone()), retention) {
            (Err(_), _) => {
                self.db.retain(&stream, retention).await.map_err(unknown_if_transient)?
            }
            (Ok(table), Retention::Age(age)) => {
                self.db.expire_rows(&table, Some(age)).await.map_err(unknown_if_transient)?
            }
            (Ok(table), Retention::Forever) => {
                self.db.expire_rows(&table, None).await.map_err(unknown_if_transient)?
            }
            (Ok(_), _) => {
                return Err(Error::new(Code::WrongKind, "a table takes only age_ms or forever"));
            }
        }
        Ok(Empty {})
    }

    pub async fn describe_stream(
        &self,
        caller: &dyn Caller,
        request: v1::StreamRequest,
    ) -> Result<v1::DescribeStreamResponse> {
        caller.require(Permission::Describe(&request.name))?;
        let stream = self.db.find(&request.name).await?;
        let offsets = self.db.offsets(&stream).await?;
        let cursors = self.db.retrying(|| self.db.session().retention(stream.id())).await?.cursors;
        let cursors = cursors.into_iter().map(|(consumer, of)| {
            let lease_ms = Some(of.lease_ms).filter(|ms| *ms > 0 && of.expiry == Expiry::Drop);
            v1::Cursor { consumer, version: of.through.0, lease_ms }
        });
        let retention = self.db.retention(&stream).await?;
        let (age_ms, size_bytes) = retention.limits();
        let catalog =
            self.db.retrying(|| self.db.session().look_up(vec![Selector::Id(stream.id())])).await?;
        let properties = catalog.properties(stream.id());
        Ok(v1::DescribeStreamResponse {
            schema: properties.map(|of| schemas::encode(&of.schema)),
            unfinished_writers: properties.iter().flat_map(|of| of.writers.clone()).collect(),
            retention: Some(v1::Retention {
                age_ms,
                size_bytes,
                forever: retention == Retention::Forever,
                until_consumed: retention == Retention::UntilConsumed,
            }),
            stream: Some(describe(&stream)),
            first_offset: offsets.start.0,
            next_offset: offsets.end.0,
            cursors: cursors.collect(),
        })
    }

    pub async fn list_streams(
        &self,
        caller: &dyn Caller,
        request: v1::ListStreamsRequest,
    ) -> Result<v1::ListStreamsResponse> {
        let mut all = self.db.streams_with_prefix(&request.prefix).await?;
        all.retain(|of| {
            *of.name() > *request.after && caller.allows(Permission::Describe(of.name()))
        });
        Ok(v1::ListStreamsResponse {
            streams: all.iter().take(LISTED_MAX).map(describe).collect(),
            more: all.len() > LISTED_MAX,
        })
    }

    pub async fn delete_stream(
        &self,
        caller: &dyn Caller,
        request: v1::StreamRequest,
    ) -> Result<Empty> {
        caller.require(Permission::Admin(&request.name))?;
        self.db.delete(&self.db.find(&request.name).await?).await.map_err(unknown_if_transient)?;
        self.forget(&request.name);
        Ok(Empty {})
    }

    pub async fn advance_cursor(
        &self,
        caller: &dyn Caller,
        request: v1::AdvanceCursorRequest,
    ) -> Result<Empty> {
        let v1::AdvanceCursorRequest { consumer, streams, version, prefix } = request;
        let streams =
            self.streams_of_cursor(caller, &consumer, &streams, prefix.as_deref()).await?;
        let (streams, version) = (Vec::from_iter(&streams), Version(version));
        let advanced = match &prefix {
            Some(prefix) => self.db.advance_prefix(&consumer, &streams, prefix, version).await,
            None => self.db.advance_cursors(&consumer, &streams, version).await,
        };
        advanced.map_err(unknown_if_transient)?;
        Ok(Empty {})
    }

    pub async fn delete_cursor(
        &self,
        caller: &dyn Caller,
        request: v1::DeleteCursorRequest,
    ) -> Result<Empty> {
        let v1::DeleteCursorRequest { consumer, streams, prefix } = request;
        let find = || self.streams_of_cursor(caller, &consumer, &streams, prefix.as_deref());
        let mut found = find().await?;
        // A name stands for a dropped table while the consumer is in it, and then for the next.
        loop {
            let streams = Vec::from_iter(&found);
            let deleted = match &prefix {
                Some(prefix) => self.db.unsubscribe_prefix(&consumer, &streams, prefix).await,
                None => self.db.unsubscribe(&consumer, &streams).await,
            };
            deleted.map_err(unknown_if_transient)?;
            found = match find().await {
                Ok(next) if next.iter().map(Stream::id).ne(found.iter().map(Stream::id)) => next,
                Err(error) if error.code() != Code::UnknownStream => {
                    return Err(unknown_if_transient(error));
                }
                _ => return Ok(Empty {}),
            };
        }
    }

    async fn streams_of_cursor(
        &self,
        caller: &dyn Caller,
        consumer: &str,
        names: &[String],
        prefix: Option<&str>,
    ) -> Result<Vec<Stream>> {
        if let Some(prefix) = prefix {
            caller.require(Permission::ReadPrefix(prefix))?;
            caller.require(Permission::Cursor(consumer))?;
        } else if names.is_empty() {
            return Err(malformed("streams is empty"));
        }
        names.iter().try_for_each(|name| caller.require_cursor(consumer, name))?;
        match prefix {
            Some(_) => self.db.find_readable(names).await,
            None => self.db.find_for_consumer(consumer, names, Version::ZERO).await,
        }
    }
}

pub(crate) fn describe(stream: &Stream) -> v1::Stream {
    v1::Stream { name: stream.name().to_owned(), id: stream.id().0, is_table: stream.is_table() }
}

/// These calls may time out while their commit is on its way.
pub(crate) fn unknown_if_transient(error: Error) -> Error {
    if !error.is_retryable() {
        return error;
    }
    client::Error::Unknown(common::Refusal::new(error.code(), error.detail())).into()
}
