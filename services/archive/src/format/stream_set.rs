//! The streams that an object, or a part of the index, has.

use common::StreamId;
use roaring::RoaringTreemap;

use super::Codec;
use super::codec::stored;

stored! {
    /// It is exact unless it covers an object of format 1 that is not indexed yet.
    struct StreamSet {
        /// Stored as a list of bytes, in the portable format of 64-bit Roaring bitmaps.
        exact: RoaringTreemap,
        filter: StreamFilter,
    }
}

stored! {
    /// The filter of format 1: a bit for each system stream, and 240 that the others share.
    #[derive(Copy)]
    struct StreamFilter {
        low: u128,
        high: u128,
    }
}

impl StreamSet {
    pub(crate) fn may_have(&self, stream: StreamId) -> bool {
        self.filter.may_have(stream) || self.exact.contains(stream.0)
    }

    pub(crate) fn is_exact(&self) -> bool {
        self.filter == StreamFilter::default()
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        self.exact |= &other.exact;
        self.filter.low |= other.filter.low;
        self.filter.high |= other.filter.high;
    }
}

impl FromIterator<StreamId> for StreamSet {
    fn from_iter<I: IntoIterator<Item = StreamId>>(streams: I) -> Self {
        Self { exact: streams.into_iter().map(|stream| stream.0).collect(), ..Self::default() }
    }
}

impl StreamFilter {
    const fn may_have(self, stream: StreamId) -> bool {
        let first = StreamId::FIRST_USER.0;
        let bit = if stream.is_system() { stream.0 } else { first + stream.0 % (256 - first) };
        [self.low, self.high][bit as usize / 128] >> (bit % 128) & 1 == 1
    }
}

impl Codec for RoaringTreemap {
    fn put(&self, out: &mut Vec<u8>) {
        let mut compact = self.clone();
        compact.optimize();
        let mut bytes = Vec::new();
        compact.serialize_into(&mut bytes).expect("a vector grows");
        bytes.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let length = u32::take(input)? as usize;
        Self::deserialize_from(input.split_off(..length)?).ok()
    }
}
