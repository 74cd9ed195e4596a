//! The subscriptions and assignments that classic consumers embed in their requests. Every version starts
//! with these fields:
//!
//! ```text
//! subscription = i16 version | [topic] | user data | [topic, [partition]] owned, from version 1 on
//! assignment   = i16 version | [topic, [partition]] | user data
//! ```
//!
//! `kafka-protocol` is not used, because it allocates whatever count an array claims.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};

use crate::state::rows::{ConsumerGroupRow, ConsumerRow, Partition};
use crate::wire::ELEMENTS_MAX;

pub(super) type Named<'a> = Vec<(&'a str, Vec<i32>)>;

/// The topics, and the owned partitions.
pub(in crate::groups) fn subscription(mut rest: &[u8]) -> Option<(Vec<&str>, Named<'_>)> {
    let (version, topics) = (rest.try_get_i16().ok()?, array(&mut rest, text)?);
    // kafka-go declares version 1 without its field.
    let has_owned = version > 0 && user_data(&mut rest).is_some() && !rest.is_empty();
    Some((topics, if has_owned { partitions(&mut rest)? } else { Vec::new() }))
}

/// `None` also if it has user data, which only its own assignor can produce.
pub(super) fn assignment(bytes: &[u8]) -> Option<Named<'_>> {
    let Some(mut rest) = bytes.get(2..) else { return Some(Vec::new()) };
    partitions(&mut rest).filter(|_| user_data(&mut rest).is_none_or(<[u8]>::is_empty))
}

/// Leaves out the partitions of deleted topics.
pub(super) fn encode_assignment(group: &ConsumerGroupRow, member: &ConsumerRow) -> Bytes {
    let topics = named(group, &member.assigned.keys().copied().collect());
    let mut out = vec![0; 2];
    out.put_u32(topics.len() as u32);
    for (name, indexes) in topics {
        out.put_u16(name.len() as u16);
        out.put_slice(name.as_bytes());
        out.put_u32(indexes.len() as u32);
        indexes.into_iter().for_each(|index| out.put_i32(index));
    }
    out.put_i32(-1);
    out.into()
}

pub(super) fn named<'a>(
    group: &'a ConsumerGroupRow,
    partitions: &BTreeSet<Partition>,
) -> Named<'a> {
    let indexes =
        |topic| Vec::from_iter(partitions.range((topic, 0)..=(topic, i32::MAX)).map(|of| of.1));
    group
        .topics
        .iter()
        .map(|(name, (topic, _))| (name.as_str(), indexes(*topic)))
        .filter(|of| !of.1.is_empty())
        .collect()
}

fn partitions<'a>(rest: &mut &'a [u8]) -> Option<Named<'a>> {
    array(rest, |rest| Some((text(rest)?, array(rest, |rest| rest.try_get_i32().ok())?)))
}

fn array<'a, T>(
    rest: &mut &'a [u8],
    element: impl Fn(&mut &'a [u8]) -> Option<T>,
) -> Option<Vec<T>> {
    let count = rest.try_get_i32().ok().filter(|count| *count <= ELEMENTS_MAX as i32)?;
    (0..count).map(|_| element(rest)).collect()
}

fn text<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let bytes = usize::try_from(rest.try_get_i16().ok()?).ok()?;
    str::from_utf8(rest.split_off(..bytes)?).ok()
}

fn user_data<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let bytes = rest.try_get_i32().ok()?.max(0) as usize;
    rest.split_off(..bytes)
}
