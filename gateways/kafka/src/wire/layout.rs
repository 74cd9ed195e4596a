//! The supported requests and their layouts.
//!
//! `kafka-protocol` allocates whatever count an array claims, and a failed allocation aborts the process.
//! So each request is first walked by its layout, without allocating.

use core::ops::RangeInclusive;

use bytes::Buf;
use kafka_protocol::messages::ApiKey;

use self::Field::{Array, Blob, Fixed, Nullable, Since, Struct, Structs, Tagged, Text, Until};
use crate::records::varint;

/// Array elements and tagged fields in one request. Each takes up to 200 bytes once decoded.
pub const ELEMENTS_MAX: usize = 65_536;

/// A supported request.
#[derive(Debug)]
pub struct Api {
    /// Its key.
    pub key: ApiKey,
    /// Its supported versions.
    pub versions: RangeInclusive<i16>,
    pub(super) fields: &'static [Field],
}

#[derive(Debug)]
pub(super) enum Field {
    /// Numbers and booleans of this many bytes in all.
    Fixed(usize),
    Text,
    Blob,
    Array(&'static Self),
    /// An array whose elements end in tagged fields in flexible versions.
    Structs(&'static [Self]),
    Struct(&'static [Self]),
    /// Present if the byte before it is 1.
    Nullable(&'static Self),
    /// A tagged field that the library decodes, ignoring its declared size.
    Tagged(usize, &'static Self),
    Since(i16, &'static Self),
    Until(i16, &'static Self),
}

const INTS: Field = Array(&Fixed(4));
const TEXTS: Field = Array(&Text);
const PARTITIONS: Field = Structs(&[Text, INTS]);
const ACL: &[Field] = &[Fixed(1), Text, Fixed(1), Text, Text, Fixed(2)];
/// Produce and Fetch name a topic by one of these.
const NAME: Field = Until(12, &Text);
const ID: Field = Since(13, &Fixed(16));

/// All supported requests.
#[rustfmt::skip]
pub const APIS: &[Api] = &[
    api(ApiKey::Produce, 3..=13, &[Text, Fixed(6), Structs(&[NAME, ID, Structs(&[Fixed(4), Blob])])]),
    api(ApiKey::Fetch, 4..=18, &[
        Until(14, &Fixed(4)), Fixed(13), Since(7, &Fixed(8)),
        Structs(&[NAME, ID, Structs(&[
            Fixed(16), Since(5, &Fixed(8)), Since(9, &Fixed(4)), Since(12, &Fixed(4)),
            Tagged(0, &Fixed(16)), Tagged(1, &Fixed(8)),
        ])]),
        Since(7, &Structs(&[NAME, ID, INTS])), Since(11, &Text),
        Tagged(0, &Text), Tagged(1, &Struct(&[Fixed(12)])),
    ]),
    api(ApiKey::ListOffsets, 1..=10, &[
        Fixed(4), Since(2, &Fixed(1)), Structs(&[Text, Structs(&[Fixed(12), Since(4, &Fixed(4))])]),
        Since(10, &Fixed(4)),
    ]),
    api(ApiKey::Metadata, 0..=13, &[
        Structs(&[Since(10, &Fixed(16)), Text]),
        Since(4, &Fixed(1)), Since(8, &Fixed(1)), Since(8, &Until(10, &Fixed(1))),
    ]),
    api(ApiKey::OffsetCommit, 2..=9, &[
        Text, Fixed(4), Text, Since(7, &Text), Until(4, &Fixed(8)),
        Structs(&[Text, Structs(&[Fixed(12), Since(6, &Fixed(4)), Text])]),
    ]),
    api(ApiKey::OffsetFetch, 1..=9, &[
        Until(7, &Text), Until(7, &PARTITIONS),
        Since(8, &Structs(&[Text, Since(9, &Text), Since(9, &Fixed(4)), PARTITIONS])), Since(7, &Fixed(1)),
    ]),
    api(ApiKey::FindCoordinator, 0..=6, &[Until(3, &Text), Since(1, &Fixed(1)), Since(4, &TEXTS)]),
    api(ApiKey::JoinGroup, 0..=9, &[
        Text, Fixed(4), Since(1, &Fixed(4)), Text, Since(5, &Text), Text, Structs(&[Text, Blob]),
        Since(8, &Text),
    ]),
    api(ApiKey::Heartbeat, 0..=4, &[Text, Fixed(4), Text, Since(3, &Text)]),
    api(ApiKey::LeaveGroup, 0..=5, &[
        Text, Until(2, &Text), Since(3, &Structs(&[Text, Text, Since(5, &Text)])),
    ]),
    api(ApiKey::SyncGroup, 0..=5, &[
        Text, Fixed(4), Text, Since(3, &Text), Since(5, &Text), Since(5, &Text), Structs(&[Text, Blob]),
    ]),
    api(ApiKey::DescribeGroups, 0..=6, &[TEXTS, Since(3, &Fixed(1))]),
    api(ApiKey::ListGroups, 0..=5, &[Since(4, &TEXTS), Since(5, &TEXTS)]),
    api(ApiKey::SaslHandshake, 0..=1, &[Text]),
    api(ApiKey::ApiVersions, 0..=4, &[Since(3, &Text), Since(3, &Text)]),
    api(ApiKey::CreateTopics, 2..=7, &[
        Structs(&[Text, Fixed(6), Structs(&[Fixed(4), INTS]), Structs(&[Text, Text])]), Fixed(5),
    ]),
    api(ApiKey::DeleteTopics, 1..=6, &[Since(6, &Structs(&[Text, Fixed(16)])), Until(5, &TEXTS), Fixed(4)]),
    api(ApiKey::DeleteRecords, 0..=2, &[Structs(&[Text, Structs(&[Fixed(12)])]), Fixed(4)]),
    api(ApiKey::InitProducerId, 0..=5, &[Text, Fixed(4), Since(3, &Fixed(10))]),
    api(ApiKey::AddPartitionsToTxn, 0..=3, &[Text, Fixed(10), PARTITIONS]),
    api(ApiKey::AddOffsetsToTxn, 0..=4, &[Text, Fixed(10), Text]),
    api(ApiKey::EndTxn, 0..=5, &[Text, Fixed(11)]),
    api(ApiKey::TxnOffsetCommit, 0..=5, &[
        Text, Text, Fixed(10), Since(3, &Fixed(4)), Since(3, &Text), Since(3, &Text),
        Structs(&[Text, Structs(&[Fixed(12), Since(2, &Fixed(4)), Text])]),
    ]),
    api(ApiKey::DescribeConfigs, 1..=4, &[Structs(&[Fixed(1), Text, TEXTS]), Fixed(1), Since(3, &Fixed(1))]),
    api(ApiKey::AlterConfigs, 0..=2, &[Structs(&[Fixed(1), Text, Structs(&[Text, Text])]), Fixed(1)]),
    api(ApiKey::SaslAuthenticate, 0..=2, &[Blob]),
    api(ApiKey::CreatePartitions, 0..=3, &[Structs(&[Text, Fixed(4), Structs(&[INTS])]), Fixed(5)]),
    api(ApiKey::DeleteGroups, 0..=2, &[TEXTS]),
    api(ApiKey::IncrementalAlterConfigs, 0..=1, &[
        Structs(&[Fixed(1), Text, Structs(&[Text, Fixed(1), Text])]), Fixed(1),
    ]),
    api(ApiKey::OffsetDelete, 0..=0, &[Text, Structs(&[Text, Structs(&[Fixed(4)])])]),
    api(ApiKey::DescribeProducers, 0..=0, &[PARTITIONS]),
    api(ApiKey::DescribeTransactions, 0..=0, &[TEXTS]),
    api(ApiKey::ListTransactions, 0..=2, &[TEXTS, Array(&Fixed(8)), Since(1, &Fixed(8)), Since(2, &Text)]),
    api(ApiKey::OffsetForLeaderEpoch, 2..=4, &[Since(3, &Fixed(4)), Structs(&[Text, Structs(&[Fixed(12)])])]),
    api(ApiKey::ConsumerGroupHeartbeat, 0..=1, &[
        Text, Text, Fixed(4), Text, Text, Fixed(4), TEXTS, Since(1, &Text), Text, Structs(&[Fixed(16), INTS]),
    ]),
    api(ApiKey::ConsumerGroupDescribe, 0..=1, &[TEXTS, Fixed(1)]),
    api(ApiKey::DescribeCluster, 0..=2, &[Fixed(1), Since(1, &Fixed(1)), Since(2, &Fixed(1))]),
    api(ApiKey::DescribeLogDirs, 1..=4, &[PARTITIONS]),
    api(ApiKey::DescribeTopicPartitions, 0..=0, &[
        Structs(&[Text]), Fixed(4), Nullable(&Struct(&[Text, Fixed(4)])),
    ]),
    api(ApiKey::DescribeAcls, 1..=3, ACL),
    api(ApiKey::CreateAcls, 1..=3, &[Structs(ACL)]),
    api(ApiKey::DeleteAcls, 1..=3, &[Structs(ACL)]),
    api(ApiKey::AlterPartitionReassignments, 0..=1, &[
        Fixed(4), Since(1, &Fixed(1)), Structs(&[Text, Structs(&[Fixed(4), INTS])]),
    ]),
    api(ApiKey::ListPartitionReassignments, 0..=0, &[Fixed(4), PARTITIONS]),
    api(ApiKey::ElectLeaders, 0..=2, &[Since(1, &Fixed(1)), PARTITIONS, Fixed(4)]),
    api(ApiKey::DescribeClientQuotas, 0..=1, &[Structs(&[Text, Fixed(1), Text]), Fixed(1)]),
    api(ApiKey::AlterClientQuotas, 0..=1, &[
        Structs(&[Structs(&[Text, Text]), Structs(&[Text, Fixed(9)])]), Fixed(1),
    ]),
    api(ApiKey::ListConfigResources, 0..=1, &[Since(1, &Array(&Fixed(1)))]),
];

const fn api(key: ApiKey, versions: RangeInclusive<i16>, fields: &'static [Field]) -> Api {
    Api { key, versions, fields }
}

impl Api {
    /// Advances `frame` over the header and the body, and returns the number of elements.
    pub(super) fn check(&self, frame: &mut &[u8], version: i16) -> Result<usize, String> {
        let mut walk = Walk { rest: frame, version, is_flexible: false, element_count: 0 };
        let walked = walk.fields(&[Fixed(8), Text]).and_then(|()| {
            walk.is_flexible = self.key.request_header_version(version) >= 2;
            walk.tagged_fields(&[])?;
            walk.fields(self.fields)
        });
        *frame = walk.rest;
        match (walked, walk.element_count) {
            (Some(()), count) => Ok(count),
            (None, ..=ELEMENTS_MAX) => Err("a length is invalid or exceeds the frame".to_owned()),
            (None, count) => {
                Err(format!("the request has {count} elements; the limit is {ELEMENTS_MAX}"))
            }
        }
    }
}

struct Walk<'a> {
    rest: &'a [u8],
    version: i16,
    is_flexible: bool,
    element_count: usize,
}

impl Walk<'_> {
    fn fields(&mut self, fields: &[Field]) -> Option<()> {
        fields.iter().try_for_each(|field| self.field(field))?;
        self.tagged_fields(fields)
    }

    fn field(&mut self, field: &Field) -> Option<()> {
        match *field {
            Fixed(bytes) => self.skip(bytes),
            // What a flexible version stores must also fit the response to an older one.
            Text => self
                .length(2)
                .filter(|bytes| *bytes <= i16::MAX as usize)
                .and_then(|bytes| self.skip(bytes)),
            Blob => self.length(4).and_then(|bytes| self.skip(bytes)),
            Array(element) => {
                self.length(4).and_then(|count| self.repeat(count, |walk| walk.field(element)))
            }
            Structs(fields) => {
                self.length(4).and_then(|count| self.repeat(count, |walk| walk.fields(fields)))
            }
            Since(first, field) if self.version >= first => self.field(field),
            Until(last, field) if self.version <= last => self.field(field),
            Struct(fields) => self.fields(fields),
            Nullable(field) => match self.rest.split_off_first()? {
                1 => self.field(field),
                _ => Some(()),
            },
            Since(..) | Until(..) | Tagged(..) => Some(()),
        }
    }

    fn tagged_fields(&mut self, fields: &[Field]) -> Option<()> {
        let count = if self.is_flexible { self.varint()? } else { 0 };
        self.repeat(count, |walk| {
            let (tag, bytes) = (walk.varint()?, walk.varint()?);
            let left = walk.rest.len().checked_sub(bytes)?;
            let known = fields.iter().find_map(|field| match field {
                Tagged(number, field) if *number == tag => Some(*field),
                _ => None,
            });
            walk.field(known.unwrap_or(&Fixed(bytes)))?;
            (walk.rest.len() == left).then_some(())
        })
    }

    fn repeat(&mut self, count: usize, element: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        self.element_count += count;
        (self.element_count <= ELEMENTS_MAX).then(|| (0..count).try_for_each(|_| element(self)))?
    }

    /// Null counts as empty.
    fn length(&mut self, classic_bytes: usize) -> Option<usize> {
        if self.is_flexible {
            return Some(self.varint()?.saturating_sub(1));
        }
        let is_negative = *self.rest.first()? >= 0x80;
        let length = self.rest.try_get_uint(classic_bytes).ok()?;
        Some(if is_negative { 0 } else { length as usize })
    }

    /// The library stops after five bytes and wraps at 32 bits, so it would read a longer one differently.
    fn varint(&mut self) -> Option<usize> {
        let before = self.rest.len();
        let value = u32::try_from(varint::get_unsigned(&mut self.rest)?).ok()?;
        (before - self.rest.len() <= 5).then_some(value as usize)
    }

    fn skip(&mut self, bytes: usize) -> Option<()> {
        self.rest.split_off(..bytes).map(drop)
    }
}
