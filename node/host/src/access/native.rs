//! What each message of a native client needs. A message without a rule here is for cluster admins.
//!
//! Creating or deleting a stream and changing its cursors or retention are writes to system streams. They are
//! judged record by record, by the stream that each concerns.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cli_support::escape;
use common::catalog::{Entry, Kind, PREFIX_STREAMS};
use common::internal::PropertyChange;
use common::internal::{NewStream, ReservationId};
use common::message::{CommitRequest, Pulled};
use common::record::{Record, records};
use common::retention::{Change, Subject, Value};
use common::{Code, KeyRange, Message, Ranges, Refusal, StreamId};

use super::keys::{self, Owner};
use super::names::Companion;
use super::policy::Operation::{self, Admin, Describe, Read, Write};
use super::{Denied, Grants, Names};

/// Streams without a known name in one message.
const MISSING_MAX: usize = 1 << 16;
/// How far above the catalog's next id a stream may be created. Ids thus stay below 2^56: see `keys`.
const ID_GAP_MAX: u64 = 1 << 14;
/// A stream, its import positions and their snapshot are the longest chain.
const COMPANIONS_MAX: u32 = 2;
const ALIAS_PREFIX: &str = "__reused/";
/// Bytes of a key that a denial shows.
const KEY_BYTES_SHOWN: usize = 64;

#[derive(PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum Verdict {
    Allowed,
    Denied(Denied),
    /// It cannot be judged, and would be refused under any policy.
    Invalid(Refusal),
    /// These streams are not in [`Names`].
    NeedsNames(BTreeSet<StreamId>),
}

/// `Ok` is provisional while names are missing.
type Checked = Result<(), Verdict>;

struct Judge<'a> {
    grants: &'a Grants,
    names: &'a Names,
    /// The streams that the transaction creates. It commits only if their ids are unused.
    created: BTreeMap<StreamId, (String, Kind)>,
    missing: BTreeSet<StreamId>,
    /// The previous change, if it has dropped a cursor.
    dropped: Option<(StreamId, Subject)>,
}

pub(crate) fn check_message(grants: &Grants, names: &Names, message: &Message) -> Verdict {
    Judge::run(grants, names, |judge| judge.message(message))
}

/// The names of the cursors that a message creates or moves back.
pub(crate) fn begun_cursors(message: &Message) -> BTreeSet<String> {
    let (mut names, mut start) = (BTreeSet::new(), 0);
    let Some(request) = message.commit_request() else { return names };
    for section in &request.sections {
        let bytes = section.bytes as usize;
        if section.stream == StreamId::RETENTION {
            let _judged = each_record(request.payload.slice(start, bytes), |record| {
                let Change { subject, value, .. } = Change::from_record(record)?;
                if let (Subject::Cursor(name), Some(Value::Begin(_))) = (subject, value) {
                    names.insert(name);
                }
                Ok(())
            });
        }
        start += bytes;
    }
    names
}

/// A pull may have waited for records while the policy changed.
pub(crate) fn check_pulled(grants: &Grants, names: &Names, pulled: &Pulled) -> Verdict {
    Judge::run(grants, names, |judge| {
        pulled.blocks.iter().try_for_each(|block| judge.stream(Read, block.stream))
    })
}

impl<'a> Judge<'a> {
    fn run(
        grants: &'a Grants,
        names: &'a Names,
        check: impl FnOnce(&mut Self) -> Checked,
    ) -> Verdict {
        let mut judge = Self {
            grants,
            names,
            created: BTreeMap::new(),
            missing: BTreeSet::new(),
            dropped: None,
        };
        match check(&mut judge) {
            Err(verdict) => verdict,
            Ok(()) if judge.missing.is_empty() => Verdict::Allowed,
            Ok(()) => Verdict::NeedsNames(judge.missing),
        }
    }

    fn message(&mut self, message: &Message) -> Checked {
        let grants = self.grants;
        match message {
            // Without it a client could not connect, and would time out instead of being refused.
            Message::FindCluster(_) => Ok(()),
            Message::Join(join) => {
                let name = &join.card.tls_name;
                require(grants.joins_as(name), || Denied::named("join", "the cluster as", name))
            }
            _ if !grants.is_listed => require(false, || Denied::of("use", "the cluster")),
            Message::ReadVersionRequest(_) => Ok(()),
            Message::CommitRequest(request) => self.commit(request),
            Message::AppendBatch(batch) => self.commit(&batch.request),
            Message::CommitBatch(batch) => self.commit(&batch.request),
            Message::RepeatCommit(repeat) => self.commit(&repeat.request),
            // It holds back the writers of these keys.
            Message::Reserve(reserve) => self.ranges(Write, &reserve.ranges),
            Message::EndReservation(_) | Message::CommitProbe(_) => Ok(()),
            Message::FindId(_) => {
                require(grants.commits(), || Denied::of("read", "idempotency ids"))
            }
            Message::Pull(pull) => {
                // It may be held until names are known, at the price of the largest valid filter.
                pull.filter.check()?;
                pull.streams.iter().try_for_each(|id| self.stream(Read, *id))
            }
            Message::FindChanges(find) => {
                let denied = || Denied::named("read", "all streams with the prefix", &find.prefix);
                require(grants.reads_prefix(&find.prefix), denied)?;
                find.streams.iter().try_for_each(|id| self.stream(Read, *id))
            }
            Message::Describe(describe) => {
                describe.streams.iter().try_for_each(|id| self.stream(Describe, *id))
            }
            Message::ReadRows(read) => self.stream(Read, read.table),
            Message::ReadCatalog(_) => self.stream(Read, StreamId::CATALOG),
            Message::ReadLedger(_) => self.stream(Read, StreamId::RETENTION),
            Message::Locate(locate) => self.stream(Describe, locate.stream),
            Message::Trim(trim) => self.stream(Admin, trim.stream),
            Message::Status(_) => {
                require(grants.monitors(), || Denied::of("monitor", "the cluster"))
            }
            // Roles act on the refusals of other roles.
            Message::Refused(_) => require(false, || Denied::of("send", "refusals")),
            _ => require(grants.cluster_admin, || Denied::of("administer", "the cluster")),
        }
    }

    fn commit(&mut self, request: &CommitRequest) -> Checked {
        match NewStream::from_request(request) {
            Some(NewStream { name, kind: Kind::Internal, properties: None })
                if name
                    .strip_prefix(PREFIX_STREAMS)
                    .is_some_and(|of| self.grants.reads_prefix(of)) => {}
            Some(new) => self.named(Admin, &new.name, 0)?,
            None => self.sections(request)?,
        }
        self.ranges(Read, &request.reads)?;
        self.ranges(Write, &request.writes)?;
        // Even an empty transaction takes an idempotency id.
        require(self.grants.commits(), || Denied::of("commit", "transactions"))
    }

    fn sections(&mut self, request: &CommitRequest) -> Checked {
        let mut start = 0;
        let sections = request.sections.iter().map(|section| {
            start += section.bytes as usize;
            (section.stream, start - section.bytes as usize, section.bytes as usize)
        });
        let sections = Vec::from_iter(sections);
        let of = |wanted| {
            let found = sections.iter().filter(move |(stream, ..)| *stream == wanted);
            found.map(|(_, start, bytes)| request.payload.slice(*start, *bytes))
        };
        // The catalog first: the other sections may use the streams that it creates.
        for encoded in of(StreamId::CATALOG) {
            each_record(encoded, |record| self.entry(Entry::from_record(record)?))?;
        }
        for encoded in of(StreamId::RETENTION) {
            each_record(encoded, |record| self.change(&Change::from_record(record)?))?;
        }
        for (stream, ..) in &sections {
            if ![StreamId::CATALOG, StreamId::RETENTION].contains(stream) {
                self.stream(Write, *stream)?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, entry: Entry) -> Checked {
        if entry.compression.is_some() {
            return match &entry.properties {
                Some(change) => self.properties(entry.stream, change),
                None => self.stream(Admin, entry.stream),
            };
        }
        let alias_of = entry.key.strip_prefix(ALIAS_PREFIX).and_then(|alias| alias.split_once('.'));
        let alias_of = alias_of.and_then(|(id, _)| id.parse().ok()).map(StreamId);
        let Some(name) = &entry.name else {
            // A deletion commits only if its key and id match, and a client probes proxies with a wrong id.
            return match alias_of {
                Some(stream) => self.stream(Admin, stream),
                None => self.named(Admin, &entry.key, 0),
            };
        };
        self.named(Admin, name, 0)?;
        if entry.reused_name().is_some() && alias_of != Some(entry.stream) {
            self.named(Admin, &entry.key, 0)?;
        }
        let is_far = entry.stream.0.saturating_sub(self.names.next_id.0) > ID_GAP_MAX;
        if is_far && !self.grants.cluster_admin {
            self.miss(entry.stream)?;
        }
        self.created.insert(entry.stream, (name.clone(), entry.kind));
        Ok(())
    }

    /// A source describes and marks the streams that it writes.
    fn properties(&mut self, stream: StreamId, change: &PropertyChange) -> Checked {
        if let Some(schema) = &change.schema {
            match &schema.source {
                Some(source) => self.named(Admin, &format!("ingest/{source}"), 0)?,
                None => self.stream(Admin, stream)?,
            }
        }
        if let Some((source, _)) = change.writer.as_ref().filter(|of| of.0.starts_with("ingest/")) {
            self.named(Admin, source, 0)?;
        }
        self.stream(Write, stream)
    }

    fn change(&mut self, change: &Change) -> Checked {
        let dropped = change.value.is_none().then(|| (change.stream, change.subject.clone()));
        let previous = core::mem::replace(&mut self.dropped, dropped);
        match &change.subject {
            // Whoever may drop the last cursor under a prefix ends the subscription.
            Subject::Cursor(_)
                if change.value.is_none()
                    && previous.is_some_and(|(stream, subject)| {
                        subject == change.subject && self.is_under(stream, change.stream)
                    }) =>
            {
                Ok(())
            }
            Subject::Cursor(name) if self.grants.uses_cursor(name) => {
                self.stream(Read, change.stream)
            }
            Subject::Cursor(name) => {
                self.stream(Admin, change.stream).map_err(|verdict| match verdict {
                    Verdict::Denied(_) => Verdict::Denied(Denied::named("use", "cursor", name)),
                    other => other,
                })
            }
            Subject::Floor | Subject::Policy => self.stream(Admin, change.stream),
        }
    }

    /// Whether `main` stands for a prefix of the stream's name. Provisionally true while a name is missing.
    fn is_under(&mut self, stream: StreamId, main: StreamId) -> bool {
        let name = |id| self.names.get(id).map(|(name, _)| name);
        match (name(stream), name(main)) {
            (Some(name), Some(main)) => {
                main.strip_prefix(PREFIX_STREAMS).is_some_and(|of| name.starts_with(of))
            }
            (_, None) => self.miss(main).is_ok(),
            (None, _) => self.missing.contains(&stream),
        }
    }

    fn ranges(&mut self, operation: Operation, ranges: &Ranges) -> Checked {
        if self.grants.cluster_admin {
            return Ok(());
        }
        let valid = ranges.validate(usize::MAX);
        valid.map_err(|error| Refusal::new(Code::Malformed, error.to_string()))?;
        let mut ranges = ranges.iter().filter(|range| !range.is_empty());
        ranges.try_for_each(|range| self.range(operation, range))
    }

    fn range(&mut self, operation: Operation, range: KeyRange<'_>) -> Checked {
        let denied = || {
            let shown = &range.begin[..range.begin.len().min(KEY_BYTES_SHOWN)];
            Denied::named(operation.name(), "conflict keys from", &escape::bytes(shown))
        };
        match keys::owner(range) {
            _ if ReservationId::of_range(range).is_some() => Ok(()),
            Owner::Rows(mut ids) => ids.try_for_each(|id| self.stream(operation, StreamId(id))),
            Owner::End(stream) if operation == Read => self.stream(Describe, stream),
            Owner::End(stream) => self.stream(operation, stream),
            Owner::Catalog => self.stream(operation, StreamId::CATALOG),
            Owner::Source(stream) => self.named(Admin, stream, 0),
            Owner::Application => require(keys::is_granted(self.grants, range), denied),
            Owner::Nodes | Owner::Mixed => require(false, denied),
        }
    }

    fn stream(&mut self, operation: Operation, stream: StreamId) -> Checked {
        self.stream_within(operation, stream, 0)
    }

    fn stream_within(&mut self, operation: Operation, stream: StreamId, depth: u32) -> Checked {
        let grants = self.grants;
        let only_looks = matches!(operation, Describe | Read);
        // These need no name, so backups and monitoring do not depend on the catalog.
        if (only_looks && grants.cluster_admin) || (operation == Describe && grants.monitors()) {
            return Ok(());
        }
        if stream.is_system() {
            // Every client needs names and cursors.
            let is_shared = [StreamId::CATALOG, StreamId::RETENTION].contains(&stream);
            let is_allowed = (grants.cluster_admin && operation != Write)
                || (only_looks && is_shared && grants.is_listed);
            return require(is_allowed, || {
                Denied::of(operation.name(), format!("system stream {stream}"))
            });
        }
        let (names, created) = (self.names, self.created.get(&stream).cloned());
        let Some((name, kind)) = created.as_ref().or_else(|| names.get(stream)) else {
            return self.miss(stream);
        };
        if let Some(prefix) = name.strip_prefix(PREFIX_STREAMS)
            && only_looks
            && *kind == Kind::Internal
            && grants.reads_prefix(prefix)
        {
            return Ok(());
        }
        self.named(operation, name, depth)?;
        if operation == Write && *kind == Kind::Internal {
            return self.named(Admin, name, depth);
        }
        Ok(())
    }

    fn named(&mut self, operation: Operation, name: &str, depth: u32) -> Checked {
        let only_looks = matches!(operation, Describe | Read);
        match Companion::of(name).filter(|_| depth < COMPANIONS_MAX) {
            Some(Companion::Snapshot(of) | Companion::Priority(of) | Companion::Expiry(of))
                if only_looks =>
            {
                self.stream_within(operation, of, depth + 1)
            }
            Some(Companion::Snapshot(of) | Companion::Expiry(of)) => {
                self.stream_within(Admin, of, depth + 1)
            }
            Some(Companion::Import(of) | Companion::Ttl(of)) if only_looks => self
                .stream_within(Write, of, depth + 1)
                .or_else(|_| self.stream_within(operation, of, depth + 1)),
            Some(Companion::Import(of) | Companion::Priority(of) | Companion::Ttl(of)) => {
                self.stream_within(Write, of, depth + 1)
            }
            None => require(self.grants.allows(operation, name), || {
                Denied::named(operation.name(), "stream", name)
            }),
        }
    }

    fn miss(&mut self, stream: StreamId) -> Checked {
        self.missing.insert(stream);
        if self.missing.len() > MISSING_MAX {
            let detail = format!("the request names over {MISSING_MAX} streams");
            return Err(Refusal::new(Code::LimitExceeded, detail).into());
        }
        Ok(())
    }
}

impl From<Refusal> for Verdict {
    fn from(refusal: Refusal) -> Self {
        Self::Invalid(refusal)
    }
}

fn require(is_allowed: bool, denied: impl FnOnce() -> Denied) -> Checked {
    if is_allowed { Ok(()) } else { Err(Verdict::Denied(denied())) }
}

fn each_record(encoded: Option<Bytes>, mut check: impl FnMut(&Record) -> Checked) -> Checked {
    let malformed = |what: String| Refusal::new(Code::Malformed, what);
    let encoded = encoded.ok_or_else(|| malformed("a section is truncated".to_owned()))?;
    records(&encoded)
        .try_for_each(|record| check(&record.map_err(|error| malformed(error.to_string()))?))
}
