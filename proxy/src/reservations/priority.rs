//! Turns the priority requests of releases up to 0.4.0 into reservations, at the proxy that commits them.
//!
//! Those clients append them to `__priority` and `__priority/ID`, and expect other clients to pause. Later
//! clients do not read them. The format is 1, big-endian:
//!
//! ```text
//! value   = u8 format | u64 read version of the first conflict | u64 random | u32 pause in microseconds
//! headers = (begin, end) of each conflict range; an empty end for a single key
//! ```

use core::time::Duration;

use bytes::Buf;
use common::catalog::Kind;
use common::internal::ReservationId;
use common::record::{Record, records};
use common::{Cx, KeyRange, RangeEnd, Ranges};

use crate::Proxy;
use crate::batch::Transaction;

const STREAM_PREFIX: &str = "__priority";
const FORMAT: u8 = 1;

impl Proxy {
    /// A later request of the same transaction replaces an earlier one, and one without a pause withdraws it.
    pub(crate) fn adopt_priority_request(&mut self, cx: &Cx<'_>, transaction: &Transaction) {
        let (request, catalog) = (&transaction.request, self.catalog.get());
        let [section] = &request.sections[..] else { return };
        if request.id.is_some()
            || request.writes.is_empty()
            || catalog.kind(section.stream) != Some(Kind::Internal)
            || !catalog.name(section.stream).is_some_and(|name| name.starts_with(STREAM_PREFIX))
        {
            return;
        }
        let payload = request.payload.contiguous();
        let Some((random, pause, ranges)) = records(&payload).flatten().next().and_then(decode)
        else {
            return;
        };
        // Its permissions were checked only for the ranges that it declares written.
        let declared = ranges.iter().filter(|range| request.writes.iter().any(|of| of == *range));
        let (id, ranges) = (ReservationId(random), Ranges::from_ranges(declared));
        self.reservations.end(id);
        self.delays.review_at(cx.now);
        if !pause.is_zero() {
            let _refused = self.reserve(cx, (transaction.client, None), id, &ranges, pause);
        }
    }
}

/// `None` for another format.
fn decode(Record { mut value, headers, .. }: Record) -> Option<(u64, Duration, Ranges)> {
    value.try_get_u8().ok().filter(|format| *format == FORMAT)?;
    value.try_get_u64().ok()?;
    let random = value.try_get_u64().ok()?;
    let pause = Duration::from_micros(value.try_get_u32().ok()?.into());
    let ranges = headers.iter().take(super::RESERVED_RANGES_MAX).map(|(begin, end)| KeyRange {
        begin,
        end: if end.is_empty() { RangeEnd::Point } else { RangeEnd::Before(end) },
    });
    Some((random, pause, Ranges::from_ranges(ranges)))
}

#[test]
fn format_1_is_read() {
    let value = &b"\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\x09"[..];
    let headers = vec![("a".into(), "c".into()), ("k".into(), "".into())];
    let ranges = Ranges::from_ranges([KeyRange::new(b"a", b"c").unwrap(), KeyRange::point(b"k")]);
    let stored = Record { headers, ..Record::append(value) };
    assert_eq!(decode(stored), Some((8, Duration::from_micros(9), ranges)));
    assert_eq!(decode(Record::append(&value[..20])), None);
}
