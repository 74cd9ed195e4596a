//! Marks a change that takes several commits.

use common::internal::Selector;
use common::wire::SCHEMA_PROTOCOL;

use super::Transaction;
use crate::schema::deleted;
use crate::{Code, Error, Result, Stream, StreamId};

impl Transaction {
    /// Says whether `writer` leaves these streams in the middle of a change that takes several commits. Set
    /// it in the first commit, and clear it in the last: readers see the versions between as
    /// [unfinished](crate::Batch::is_unfinished). The streams need schemas, and a transaction may name each
    /// of them once.
    pub async fn set_unfinished(
        &self,
        writer: &str,
        streams: &[&Stream],
        is_unfinished: bool,
    ) -> Result<()> {
        let db = &self.attempt.db;
        self.count_unfinished_writes(1)?;
        // A change of the streams' properties after this version is a conflict.
        self.read_version().await?;
        let look_up = async {
            db.0.session.require_protocol(SCHEMA_PROTOCOL, "an unfinished stream").await?;
            db.look_up(streams.iter().map(|stream| Selector::Id(stream.id)).collect()).await
        };
        let catalog = self.keep_error(look_up.await)?;
        self.update(|open| {
            for stream in streams {
                catalog.name(stream.id_in(db)?).ok_or_else(|| deleted(stream))?;
                if is_unfinished && catalog.schema(stream.id).is_none() {
                    let detail = format!("{:?} needs a schema to be unfinished", stream.name);
                    return Err(Error::new(Code::SchemaMismatch, detail));
                }
                if let Some(record) =
                    catalog.property_change(stream.id, None, Some((writer, is_unfinished)))
                {
                    open.buffer.record(StreamId::CATALOG, &record);
                }
            }
            Ok(())
        })?;
        self.count_unfinished_writes(-1)
    }
}
