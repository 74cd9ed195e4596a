//! Creations whose ids concern the proxy.
//!
//! A [`NewStream`] has the records of an ordinary creation, with the id 0 and the header `millrace.assign`.
//! The proxy replaces them, so they never reach the log. Earlier releases refuse that id.

use bytes::Bytes;

use super::properties::PropertyChange;
use super::{Catalog, Entry, KIND_HEADER, Kind, parse_name};
use crate::StreamId;
use crate::message::CommitRequest;
use crate::record::{Record, records};
use crate::retention::{Change, Policy};

const ASSIGN_HEADER: &str = "millrace.assign";
const SKIPS_HEADER: &str = "millrace.skips";

/// A creation without an id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewStream {
    /// A valid name.
    pub name: String,
    /// Its kind.
    pub kind: Kind,
    /// Its schema, if it begins with one.
    pub properties: Option<PropertyChange>,
}

impl NewStream {
    /// `None` for any other transaction.
    #[must_use]
    pub fn from_request(request: &CommitRequest) -> Option<Self> {
        let record = first_catalog_record(request)?;
        let header = |wanted: &str| record.headers.iter().find(|(name, _)| name == wanted);
        header(ASSIGN_HEADER)?;
        let name = parse_name(&record.key).ok()?.to_owned();
        let kind = header(KIND_HEADER).and_then(|(_, name)| Kind::from_name(name));
        let kind = kind.unwrap_or_else(|| Kind::implied_by(Some(&name)));
        let new = Self { name, kind, properties: PropertyChange::from_record(&record).ok()? };
        let expected = new.request_records();
        let sections = request.sections.iter().map(|of| (of.stream, of.record_count));
        let is_alone = sections.eq(expected.iter().map(|(stream, _)| (*stream, 1)));
        (is_alone && record == expected[0].1).then_some(new)
    }

    /// The records that a client sends, each with its stream.
    #[must_use]
    pub fn request_records(&self) -> Vec<(StreamId, Record)> {
        let mut all = self.records(&Catalog::default(), StreamId::ZERO);
        all[0].1.headers.push((ASSIGN_HEADER.into(), Bytes::new()));
        all
    }

    /// The records that create it as `id`, each with its stream.
    #[must_use]
    pub fn records(&self, catalog: &Catalog, id: StreamId) -> Vec<(StreamId, Record)> {
        let mut creation = catalog.creation_of_kind(&self.name, id, self.kind);
        self.properties.iter().for_each(|change| change.add_to(&mut creation));
        let mut all = vec![(StreamId::CATALOG, creation)];
        if self.kind != Kind::Plain {
            // Without a policy, the first cursor would trim it.
            all.push((StreamId::RETENTION, Change::policy(id, Policy::UNLIMITED).to_record()));
        }
        all
    }

    /// For checks that need no id.
    #[must_use]
    pub fn to_entry(&self) -> Entry {
        let creation =
            Entry::new(self.name.clone(), Some(self.name.clone()), self.kind, StreamId::ZERO);
        Entry { properties: self.properties.clone(), ..creation }
    }
}

/// Marks a transaction's first creation as leaving lower ids unused. They then cannot commit after it.
#[must_use]
pub fn skipping_ids(mut creation: Record) -> Record {
    creation.headers.push((SKIPS_HEADER.into(), Bytes::new()));
    creation
}

/// Whether the transaction has a record of [`skipping_ids`].
#[must_use]
pub fn skips_ids(request: &CommitRequest) -> bool {
    let first = first_catalog_record(request);
    first.is_some_and(|first| first.headers.iter().any(|(name, _)| name == SKIPS_HEADER))
}

/// Whether the transaction creates a typed stream.
#[must_use]
pub fn creates_typed(request: &CommitRequest) -> bool {
    let encoded = catalog_section(request).unwrap_or_default();
    let mut schemas =
        records(&encoded).flatten().filter_map(|of| PropertyChange::from_record(&of).ok()??.schema);
    schemas.any(|of| of.is_typed && of.revision == 1)
}

fn first_catalog_record(request: &CommitRequest) -> Option<Record> {
    records(&catalog_section(request)?).next()?.ok()
}

pub(crate) fn catalog_section(request: &CommitRequest) -> Option<Bytes> {
    let index = request.sections.iter().position(|of| of.stream == StreamId::CATALOG)?;
    let start = request.sections[..index].iter().map(|of| of.bytes as usize).sum();
    request.payload.slice(start, request.sections[index].bytes as usize)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::message::{CommitKind, SectionEntry};
    use crate::{Code, RequestId};

    fn request(records: &[(StreamId, Record)]) -> CommitRequest {
        let mut request = CommitRequest::empty(CommitKind::User, RequestId(1));
        for (stream, record) in records {
            let mut encoded = BytesMut::new();
            record.encode(&mut encoded);
            let bytes = encoded.len() as u32;
            request.sections.push(SectionEntry { stream: *stream, record_count: 1, bytes });
            request.payload.push(encoded.freeze());
        }
        request
    }

    #[test]
    fn only_the_exact_request_asks_for_an_id() {
        for (name, kind) in [("a", Kind::Plain), ("t", Kind::Table), ("__import/17", Kind::Plain)] {
            let new = NewStream { name: name.to_owned(), kind, properties: None };
            let mut all = new.request_records();
            assert_eq!(NewStream::from_request(&request(&all)), Some(new.clone()));
            assert_eq!(Entry::from_record(&all[0].1).unwrap_err().code(), Code::SystemStream);
            all.push((StreamId(17), Record::append("x")));
            assert_eq!(NewStream::from_request(&request(&all)), None);
            for id in [StreamId::ZERO, StreamId(17)] {
                let ordinary = request(&new.records(&Catalog::default(), id));
                assert_eq!(NewStream::from_request(&ordinary), None);
            }
        }
    }

    #[test]
    fn the_request_is_frozen() {
        let all = NewStream { name: "t".to_owned(), kind: Kind::Table, properties: None }
            .request_records();
        let headers = [("millrace.kind", "table"), ("millrace.assign", "")];
        let headers = headers.map(|(name, value)| (name.into(), value.into())).into();
        assert_eq!(all[0].1, Record { headers, ..Record::put("t", vec![0; 8]) });
        assert_eq!((all.len(), all[1].0), (2, StreamId::RETENTION));
    }
}
