//! The checks of a request that take time for each record, as a pure function for any thread.
//!
//! The proxy makes the same checks for a request that comes without the result, or whose streams the given
//! catalog lacked.

use std::sync::Arc;

use common::catalog::{Catalog, Kind};
use common::internal::is_large_upload;
use common::message::CommitRequest;
use common::schema::Schema;
use common::transaction::validate;
use common::{InjectedBug, Knobs, Message, Ranges, Refusal, StreamId};

use crate::catalog::what_it_changes;
use crate::{schemas, tables};

/// What [`prepare`] has found.
#[derive(Clone, Debug, Default)]
pub struct Prepared {
    pub(crate) validity: Option<Result<(), Refusal>>,
    /// The verdicts on the records of typed streams.
    verdicts: Vec<(StreamId, Arc<Schema>, Result<(), Refusal>)>,
    /// The write ranges that its rows need, and that it does not declare.
    pub(crate) table_writes: Option<Result<Ranges, Refusal>>,
}

/// The request of a message, if its checks take over about a millisecond. Less is not worth two hand-overs.
/// The request of a batch is bounded by `batch_bytes_max`.
#[must_use]
pub fn request_to_prepare<'a>(knobs: &Knobs, message: &'a Message) -> Option<&'a CommitRequest> {
    let is_single = matches!(message, Message::CommitRequest(_) | Message::KafkaCommit(_));
    let request = message.commit_request().filter(|_| is_single)?;
    let record_count = request.sections.iter().map(|of| u64::from(of.record_count)).sum::<u64>();
    let item_count = record_count + (request.reads.len() + request.writes.len()) as u64;
    let is_large =
        item_count >= knobs.transaction_ranges_max / 50 || is_large_upload(request, knobs);
    (is_large && !knobs.plants.is_active(InjectedBug::ChecksOnMainThread)).then_some(request)
}

/// Checks the request of a single transaction.
#[must_use]
pub fn prepare(knobs: &Knobs, catalog: &Catalog, request: &CommitRequest) -> Prepared {
    let validity = validate(request, knobs);
    let changes = validity.is_ok().then(|| what_it_changes(request).ok()).flatten();
    let mut prepared = Prepared { validity: Some(validity), ..Prepared::default() };
    let Some((definitions, _)) = changes else { return prepared };
    for (stream, schema, encoded) in schemas::typed_sections(catalog, request, &definitions) {
        prepared.verdicts.push((
            stream,
            schema.clone(),
            schemas::check_section(schema, &encoded()),
        ));
    }
    let kind = |stream| tables::kind_of(catalog, &definitions, stream);
    let is_known = |stream: StreamId| stream.is_system() || kind(stream).is_some();
    if request.sections.iter().all(|section| is_known(section.stream)) {
        let is_table = |stream| kind(stream) == Some(Kind::Table);
        prepared.table_writes = Some(tables::missing_writes(knobs, request, is_table));
    }
    prepared
}

impl Prepared {
    /// `None` unless the stream's records were checked against this schema.
    pub(crate) fn verdict(
        &self,
        stream: StreamId,
        schema: &Arc<Schema>,
    ) -> Option<Result<(), Refusal>> {
        let found =
            self.verdicts.iter().find(|(id, checked, _)| *id == stream && checked == schema);
        found.map(|(.., verdict)| verdict.clone())
    }

    /// What also holds for another request with the same records.
    pub(crate) fn of_records(self) -> Self {
        Self { verdicts: self.verdicts, ..Self::default() }
    }
}
