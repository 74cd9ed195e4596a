//! A compressed map from streams to a few numbers, for the trims of very many streams.
//!
//! ```text
//! map   = for each group, ascending: varint group number | varint length | rows
//! row   = u8 stream id mod 32 | for each column, a zigzag varint: its difference from the row before
//! ```
//!
//! A *group* has the streams with the same id divided by 32. Its first row is relative to zeros. Streams with
//! neighbouring ids are usually written and trimmed at similar versions, so a row takes 4 to 12 bytes.

use std::collections::BTreeMap;

use common::StreamId;
use common::internal::put_varint;

/// A lookup decodes up to this many rows, and a change encodes them again.
const GROUP_STREAMS: u64 = 32;

/// A stream and its `N` columns.
pub(crate) type Row<const N: usize> = (StreamId, [u64; N]);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PackedMap<const N: usize> {
    /// None of them is empty.
    groups: BTreeMap<u64, Box<[u8]>>,
    len: usize,
    row_bytes: usize,
}

impl<const N: usize> PackedMap<N> {
    /// Returns `None` unless `bytes` are a whole map.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut map = Self::default();
        while !bytes.is_empty() {
            let number = take_varint(&mut bytes)?;
            let length = usize::try_from(take_varint(&mut bytes)?).ok()?;
            let group = bytes.split_off(..length)?;
            let follows = map.groups.last_key_value().is_none_or(|(last, _)| *last < number);
            if !follows || group.is_empty() || number > group_of(StreamId(u64::MAX)) {
                return None;
            }
            let (mut rows, mut last) = (Rows::<N>::new(number, group), None);
            while !rows.bytes.is_empty() {
                last = Some(rows.next().filter(|(stream, _)| Some(*stream) > last)?.0);
                map.len += 1;
            }
            map.row_bytes += group.len();
            map.groups.insert(number, group.into());
        }
        Some(map)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_bytes());
        for (number, group) in &self.groups {
            put_varint(&mut bytes, *number);
            put_varint(&mut bytes, group.len() as u64);
            bytes.extend_from_slice(group);
        }
        bytes
    }

    /// An upper bound on the length of [`PackedMap::encode`].
    pub(crate) fn encoded_bytes(&self) -> usize {
        const GROUP_HEAD_BYTES_MAX: usize = 12;
        self.row_bytes + self.groups.len() * GROUP_HEAD_BYTES_MAX
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<[u64; N]> {
        self.rows_near(stream).find(|(of, _)| *of == stream).map(|(_, columns)| columns)
    }

    /// Ascending by stream.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<N>> {
        self.groups.iter().flat_map(|(number, group)| Rows::new(*number, group))
    }

    pub(crate) fn insert(&mut self, stream: StreamId, columns: [u64; N]) {
        self.extend([(stream, columns)]);
    }

    /// Adds or replaces rows. Consecutive rows of one group are encoded together.
    pub(crate) fn extend(&mut self, new: impl IntoIterator<Item = Row<N>>) {
        let mut new = new.into_iter().peekable();
        let mut rows = Vec::with_capacity(GROUP_STREAMS as usize);
        while let Some(&(first, _)) = new.peek() {
            rows.extend(self.rows_near(first));
            self.len -= rows.len();
            while let Some(row) = new.next_if(|(of, _)| group_of(*of) == group_of(first)) {
                match rows.iter().rposition(|(of, _)| *of <= row.0) {
                    Some(place) if rows[place].0 == row.0 => rows[place] = row,
                    before => rows.insert(before.map_or(0, |place| place + 1), row),
                }
            }
            self.len += rows.len();
            self.set_group(group_of(first), &rows);
            rows.clear();
        }
    }

    pub(crate) fn remove(&mut self, stream: StreamId) -> Option<[u64; N]> {
        let columns = self.get(stream)?;
        let mut rows = Vec::with_capacity(GROUP_STREAMS as usize);
        rows.extend(self.rows_near(stream).filter(|(of, _)| *of != stream));
        self.set_group(group_of(stream), &rows);
        self.len -= 1;
        Some(columns)
    }

    fn rows_near(&self, stream: StreamId) -> Rows<'_, N> {
        let number = group_of(stream);
        Rows::new(number, self.groups.get(&number).map_or(&[], |group| group))
    }

    fn set_group(&mut self, number: u64, rows: &[Row<N>]) {
        let (mut bytes, mut before) = (Vec::with_capacity(rows.len() * 4 * N), [0_u64; N]);
        for (stream, columns) in rows {
            bytes.push((stream.0 % GROUP_STREAMS) as u8);
            for (value, before) in columns.iter().zip(before) {
                let difference = value.wrapping_sub(before).cast_signed();
                put_varint(&mut bytes, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
            }
            before = *columns;
        }
        self.row_bytes += bytes.len();
        let old = if rows.is_empty() {
            self.groups.remove(&number)
        } else {
            // A copy, because shrinking in place would leave a gap in the heap after each group.
            self.groups.insert(number, bytes.as_slice().into())
        };
        self.row_bytes -= old.map_or(0, |old| old.len());
    }
}

/// Decodes a group, up to its first malformed row.
struct Rows<'a, const N: usize> {
    first_id: u64,
    bytes: &'a [u8],
    columns: [u64; N],
}

impl<'a, const N: usize> Rows<'a, N> {
    const fn new(number: u64, bytes: &'a [u8]) -> Self {
        Self { first_id: number * GROUP_STREAMS, bytes, columns: [0; N] }
    }
}

impl<const N: usize> Iterator for Rows<'_, N> {
    type Item = Row<N>;

    fn next(&mut self) -> Option<Row<N>> {
        let place = u64::from(*self.bytes.split_off_first()?);
        for column in &mut self.columns {
            let zigzag = take_varint(&mut self.bytes)?;
            *column = column.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        }
        (place < GROUP_STREAMS).then(|| (StreamId(self.first_id + place), self.columns))
    }
}

const fn group_of(stream: StreamId) -> u64 {
    stream.0 / GROUP_STREAMS
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![0..100_u64, u64::MAX - 40.., any::<u64>()]
    }

    #[test]
    fn neighbours_with_close_versions_take_a_few_bytes() {
        let row = |id: u64| (StreamId(id), [(1 << 45) + id / 100, id % 7, (1 << 44) + id * 900]);
        let mut map = PackedMap::default();
        map.extend((0..10_000).map(row));
        assert!(map.encode().len() < 70_000, "{}", map.encode().len());
    }

    #[test]
    fn malformed_maps_are_refused() {
        assert_eq!(PackedMap::<1>::decode(&[1, 2, 3, 8]).unwrap().get(StreamId(35)), Some([4]));
        let (cut, twice, outside) = ([1, 2, 3, 0x88], [1, 4, 3, 8, 3, 8], [1, 2, 32, 8]);
        for bytes in [&cut[..], &twice, &outside, &[1, 0], &[1, 3, 3, 8], &[1, 2, 3, 8, 1, 2, 4, 8]]
        {
            assert_eq!(PackedMap::<1>::decode(bytes), None, "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_plain_map(
            changes in prop::collection::vec((number(), prop::option::of([number(), number()])), 0..200),
        ) {
            let (mut map, mut plain) = (PackedMap::default(), BTreeMap::new());
            for (stream, columns) in changes.into_iter().map(|(id, of)| (StreamId(id), of)) {
                if let Some(columns) = columns {
                    map.insert(stream, columns);
                    plain.insert(stream, columns);
                } else {
                    prop_assert_eq!(map.remove(stream), plain.remove(&stream));
                }
                prop_assert_eq!((map.get(stream), map.len()), (columns, plain.len()));
            }
            prop_assert!(map.iter().eq(plain.clone()));
            prop_assert!(map.encode().len() <= map.encoded_bytes());
            let mut at_once = PackedMap::default();
            at_once.extend(plain);
            prop_assert_eq!(&at_once, &map);
            prop_assert_eq!(PackedMap::decode(&map.encode()), Some(map));
        }

        #[test]
        fn any_bytes_are_refused_or_give_ascending_rows(bytes in prop::collection::vec(0..200_u8, 0..12)) {
            let rows = PackedMap::<1>::decode(&bytes).map(|map| Vec::from_iter(map.iter()));
            prop_assert!(rows.is_none_or(|rows| rows.is_sorted_by(|a, b| a.0 < b.0)));
        }
    }
}
