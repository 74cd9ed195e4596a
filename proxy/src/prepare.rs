//! The work on a request that takes time for each record, as a pure function for any thread.
//!
//! The proxy does the same work for a request that comes without the result, or whose streams the given
//! catalog lacked.

use std::sync::Arc;

use common::catalog::{Catalog, Kind};
use common::internal::is_large_upload;
use common::message::{CommitKind, CommitRequest};
use common::schema::Schema;
use common::{InjectedBug, Knobs, Message, Ranges, Refusal, StreamId};

use crate::batch::Form;
use crate::blocks::CompressedBlocks;
use crate::catalog::what_it_changes;
use crate::{schemas, tables};

/// What [`prepare`] has found.
#[derive(Clone, Debug, Default)]
pub struct Prepared {
    pub(crate) validity: Option<Result<(), Refusal>>,
    /// The verdicts on the sections of typed streams, by their indexes.
    verdicts: Vec<(usize, Arc<Schema>, Result<(), Refusal>)>,
    /// The write ranges that its rows need, and that it does not declare.
    pub(crate) table_writes: Option<Result<Ranges, Refusal>>,
    /// Empty unless the request is large.
    pub(crate) blocks: CompressedBlocks,
    /// The request's own reads and writes.
    ranges: [Ranges; 2],
}

/// The request of a message, if its checks take over about a millisecond. Less is not worth two hand-overs.
#[must_use]
pub fn request_to_prepare<'a>(knobs: &Knobs, message: &'a Message) -> Option<&'a CommitRequest> {
    let request =
        message.commit_request().filter(|_| !matches!(message, Message::RepeatCommit(_)))?;
    let record_count = request.sections.iter().map(|of| u64::from(of.record_count)).sum::<u64>();
    let item_count = record_count + (request.reads.len() + request.writes.len()) as u64;
    let is_large =
        item_count >= knobs.transaction_ranges_max / 50 || is_large_upload(request, knobs);
    (is_large && !knobs.plants.is_active(InjectedBug::ChecksOnMainThread)).then_some(request)
}

/// Checks the request of a message. `None` if it has none, or lacks its records.
#[must_use]
pub fn prepare(knobs: &Knobs, catalog: &Catalog, message: &Message) -> Option<Prepared> {
    let request = message.commit_request()?;
    let (owned, form) = Form::split(message.clone())?;
    let validity = form.validate(request, knobs);
    let changes = validity.is_ok().then(|| what_it_changes(request).ok()).flatten();
    let ranges = [owned.reads, owned.writes];
    let mut prepared = Prepared { validity: Some(validity), ranges, ..Prepared::default() };
    let Some((definitions, _)) = changes else { return Some(prepared) };
    // Checking a row against an invalid schema can take any amount of memory.
    let mut declared = definitions.iter().filter_map(|of| of.properties.as_ref()?.schema.as_ref());
    if declared.any(|schema| schema.validate().is_err()) {
        return Some(prepared);
    }
    for (section, _, schema, encoded) in schemas::typed_sections(catalog, request, &definitions) {
        let verdict = schemas::check_section(schema, &encoded());
        prepared.verdicts.push((section, schema.clone(), verdict));
    }
    let kind = |stream| tables::kind_of(catalog, &definitions, stream);
    let is_known = |stream: StreamId| stream.is_system() || kind(stream).is_some();
    if request.sections.iter().all(|section| is_known(section.stream)) {
        let is_table = |stream| kind(stream) == Some(Kind::Table);
        prepared.table_writes = Some(tables::missing_writes(knobs, request, is_table));
    }
    if is_large_upload(request, knobs) {
        prepared.blocks = CompressedBlocks::of(knobs, catalog, request, &form);
    }
    Some(prepared)
}

impl Prepared {
    /// Whether it has compressed the request's records.
    #[must_use]
    pub fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// `None` unless the section's records were checked against this schema.
    pub(crate) fn verdict(
        &self,
        section: usize,
        schema: &Arc<Schema>,
    ) -> Option<Result<(), Refusal>> {
        let place = self.verdicts.binary_search_by_key(&section, |(of, ..)| *of).ok()?;
        let (_, checked, verdict) = &self.verdicts[place];
        (checked == schema).then(|| verdict.clone())
    }

    /// What also holds for a request with the same records.
    pub(crate) fn for_repeat(self, request: &CommitRequest) -> Self {
        if self.ranges.each_ref() == [&request.reads, &request.writes]
            && request.kind == CommitKind::User
        {
            return self;
        }
        Self { verdicts: self.verdicts, blocks: self.blocks, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use common::internal::{NewStream, PropertyChange};
    use common::record::Record;

    use super::*;
    use crate::tests::{request, with_records};

    const TABLE: StreamId = StreamId(40);

    #[test]
    fn rows_are_checked_only_against_a_valid_schema_of_their_own_request() {
        for (key, verdict_count) in [(vec!["a"], 1), (vec!["a", "a"], 0)] {
            let mut schema: Schema = "a text primary key".parse().unwrap();
            schema.is_typed = true;
            schema.key = key.into_iter().map(str::to_owned).collect();
            let creation = creation(Some(PropertyChange::first(schema, None)));
            assert_eq!(prepare_with_row(creation).verdicts.len(), verdict_count);
        }
    }

    #[test]
    fn the_deletion_of_an_unknown_table_does_not_make_it_a_plain_stream() {
        let mut catalog = Catalog::default();
        catalog.apply(&creation(None)).unwrap();
        assert!(
            prepare_with_row(catalog.deletion(TABLE).unwrap().to_record()).table_writes.is_none()
        );
    }

    fn creation(properties: Option<PropertyChange>) -> Record {
        let new = NewStream { name: "t".into(), kind: Kind::Table, properties };
        new.records(&Catalog::default(), TABLE).remove(0).1
    }

    fn prepare_with_row(entry: Record) -> Prepared {
        let sections = [(StreamId::CATALOG, vec![entry]), (TABLE, vec![Record::put("k", "{}")])];
        let message = with_records(request(1), &sections).into();
        prepare(&Knobs::default(), &Catalog::default(), &message).unwrap()
    }
}
