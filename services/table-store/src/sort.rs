//! Turns writes into a sorted run.

use std::cmp::Ordering;

use tables::Write;

const ABBREVIATION_BYTES: usize = size_of::<u128>();

/// Each key with its last value, by key. A deleted key has an empty value.
pub(crate) fn last_by_key(writes: &[Write]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let split = writes.iter().rev().map(|write| write.bytes.split_at(write.key_length));
    // Most comparisons end at the abbreviation, and so cause no cache miss.
    let mut order = Vec::from_iter(split.map(|(key, value)| (abbreviate(key), key, value)));
    order.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| break_tie(a.1, b.1)));
    order.dedup_by(|a, b| a.0 == b.0 && break_tie(a.1, b.1).is_eq());
    order.into_iter().map(|(_, key, value)| (key, value))
}

fn break_tie(a: &[u8], b: &[u8]) -> Ordering {
    if a.len().min(b.len()) <= ABBREVIATION_BYTES { a.len().cmp(&b.len()) } else { a.cmp(b) }
}

fn abbreviate(key: &[u8]) -> u128 {
    let mut start = [0; ABBREVIATION_BYTES];
    start.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    u128::from_be_bytes(start)
}

#[test]
fn a_run_equals_a_map_of_the_writes() {
    let mut prng = common::Prng::new(1);
    let writes = Vec::from_iter((0..2000_u32).map(|number| {
        let key = Vec::from_iter((0..prng.below(20)).map(|_| u8::from(prng.chance(1, 12))));
        Write { bytes: [&key[..], &number.to_be_bytes()].concat().into(), key_length: key.len() }
    }));
    let map = std::collections::BTreeMap::from_iter(
        writes.iter().map(|of| (of.key(), of.value().unwrap())),
    );
    assert!(last_by_key(&writes).eq(map));
}
