//! A compact table of numbers, used for the parts of a sealed segment's index that stay in memory.
//!
//! Each column stores its minimum, the *base*, once. Rows store the difference from it, in as few bytes as
//! the column's largest difference needs. The rows have the same bytes in memory and on disk.
//!
//! ```text
//! | base u64 of each column | width u8 of each column, zeros up to whole 8 bytes | rows, one after the other |
//!
//! row: for each column, the number minus the base, in `width` bytes, little-endian
//! ```

use core::ops::Range;

use bytes::Bytes;

/// Rows of `N` numbers.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Rows<const N: usize> {
    columns: [Column; N],
    row_bytes: usize,
    count: usize,
    rows: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Column {
    /// The smallest number.
    base: u64,
    /// The bytes that store a number's difference from `base`.
    width: usize,
    /// Where it begins in a row.
    at: usize,
}

impl<const N: usize> Rows<N> {
    /// Bytes in front of the rows.
    const HEAD_BYTES: usize = N * 8 + N.next_multiple_of(8);

    /// An upper bound of the encoded size of `count` rows.
    #[must_use]
    pub const fn bytes_max(count: usize) -> usize {
        Self::HEAD_BYTES + count * N * 8
    }

    /// Packs rows.
    #[must_use]
    pub fn new(rows: &[[u64; N]]) -> Self {
        let mut columns = [Column::default(); N];
        let mut row_bytes = 0;
        for (place, column) in columns.iter_mut().enumerate() {
            let numbers = rows.iter().map(|row| row[place]);
            column.base = numbers.clone().min().unwrap_or(0);
            let most = numbers.max().unwrap_or(0) - column.base;
            column.width = (u64::BITS - most.leading_zeros()).div_ceil(8) as usize;
            column.at = row_bytes;
            row_bytes += column.width;
        }
        let mut bytes = Vec::with_capacity(rows.len() * row_bytes);
        for row in rows {
            for (column, number) in columns.iter().zip(row) {
                let above = (number - column.base).to_le_bytes();
                bytes.extend_from_slice(&above[..column.width]);
            }
        }
        assert_eq!(bytes.len(), rows.len() * row_bytes, "{} rows of {row_bytes}", rows.len());
        Self { columns, row_bytes, count: rows.len(), rows: bytes.into() }
    }

    /// Bytes of its encoding.
    #[must_use]
    pub const fn encoded_bytes(&self) -> usize {
        Self::HEAD_BYTES + self.count * self.row_bytes
    }

    /// Appends its encoding.
    pub fn encode(&self, to: &mut Vec<u8>) {
        let begin = to.len();
        self.columns.iter().for_each(|column| to.extend_from_slice(&column.base.to_le_bytes()));
        to.extend(self.columns.iter().map(|column| column.width as u8));
        to.resize(begin + Self::HEAD_BYTES, 0);
        to.extend_from_slice(&self.rows);
    }

    /// Decodes `count` rows at the start of `bytes`, without a copy. `None` if they are truncated or
    /// malformed.
    #[must_use]
    pub fn decode(bytes: &Bytes, count: usize) -> Option<Self> {
        let (bases, widths) = bytes.get(..Self::HEAD_BYTES)?.split_at(N * 8);
        let mut columns = [Column::default(); N];
        let mut row_bytes = 0;
        for (place, column) in columns.iter_mut().enumerate() {
            let base = bases[place * 8..][..8].try_into().expect("eight bytes");
            let width = usize::from(widths[place]);
            if width > 8 {
                return None;
            }
            *column = Column { base: u64::from_le_bytes(base), width, at: row_bytes };
            row_bytes += width;
        }
        let end = Self::HEAD_BYTES.checked_add(count.checked_mul(row_bytes)?)?;
        let rows = (end <= bytes.len()).then(|| bytes.slice(Self::HEAD_BYTES..end))?;
        Some(Self { columns, row_bytes, count, rows })
    }

    /// Extends the checksum `before` with the bases and the rows.
    #[must_use]
    pub fn checksum(&self, before: u32) -> u32 {
        let bases = self.columns.iter().map(|column| column.base);
        let head = bases.fold(before, |sum, base| crc32c::crc32c_append(sum, &base.to_le_bytes()));
        crc32c::crc32c_append(head, &self.rows)
    }

    /// The number of rows.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.count
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// One number.
    #[must_use]
    pub fn number(&self, row: usize, column: usize) -> u64 {
        let Column { base, width, at } = self.columns[column];
        let from = row * self.row_bytes + at;
        let mut above = [0; 8];
        above[..width].copy_from_slice(&self.rows[from..from + width]);
        base.wrapping_add(u64::from_le_bytes(above))
    }

    /// One row.
    #[must_use]
    pub fn row(&self, row: usize) -> [u64; N] {
        core::array::from_fn(|column| self.number(row, column))
    }

    /// The number of leading rows whose value in `column` satisfies `below`. The column must be ascending.
    #[must_use]
    pub fn partition_point(&self, column: usize, below: impl Fn(u64) -> bool) -> usize {
        bisect(0..self.count, |row| below(self.number(row, column)))
    }

    /// Its size in memory, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.rows.len()
    }
}

/// Binary search: the first index for which `is_before` is false, or the end of the range. `is_before` must
/// be true for a prefix of the range and false for the rest.
pub(crate) fn bisect(places: Range<usize>, is_before: impl Fn(usize) -> bool) -> usize {
    let Range { start: mut low, end: mut high } = places;
    while low < high {
        let middle = low + (high - low) / 2;
        if is_before(middle) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn columns_are_as_wide_as_they_must_be() {
        let rows = Rows::new(&[[1000, 7, 0], [1255, 7, u64::MAX]]);
        let mut encoded = Vec::new();
        rows.encode(&mut encoded);
        let mut expected = [1000_u64, 7, 0].map(u64::to_le_bytes).concat();
        expected.extend_from_slice(&[1, 0, 8, 0, 0, 0, 0, 0]);
        expected.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend_from_slice(&[255; 9]);
        assert_eq!((encoded.len(), encoded), (rows.encoded_bytes(), expected));
    }

    proptest! {
        #[test]
        fn rows_come_back(
            mut rows in prop::collection::vec(prop::array::uniform3(any::<u64>()), 0..40),
            shifts in prop::array::uniform3(0_u32..64),
            behind in 0_usize..9,
        ) {
            for row in &mut rows {
                (0..3).for_each(|column| row[column] >>= shifts[column]);
            }
            rows.sort_unstable();
            let packed = Rows::new(&rows);
            let mut encoded = Vec::new();
            packed.encode(&mut encoded);
            prop_assert!(encoded.len() <= Rows::<3>::bytes_max(rows.len()));
            encoded.resize(encoded.len() + behind, 0);
            let found = Rows::<3>::decode(&encoded.into(), rows.len()).unwrap();
            prop_assert_eq!(&found, &packed);
            let back: Vec<_> = (0..found.len()).map(|row| found.row(row)).collect();
            prop_assert_eq!(&back, &rows);
            for row in &rows {
                let expected = rows.partition_point(|other| other[0] < row[0]);
                prop_assert_eq!(found.partition_point(0, |number| number < row[0]), expected);
            }
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80), count: usize) {
            if let Some(rows) = Rows::<2>::decode(&bytes.into(), count)
                && !rows.is_empty()
            {
                let _ = rows.row(rows.len() - 1);
            }
        }
    }
}
