//! Compares the layouts with `kafka-protocol` on generated and mutated requests.

use bytes::BufMut;
use common::Prng;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Decodable, Request as _};

use super::layout::Field;
use super::{APIS, Api, ELEMENTS_MAX, Request};
use crate::mutation::mutate;

#[test]
fn layouts_consume_what_the_library_does() {
    fuzz(200);
}

#[test]
#[ignore = "millions of requests"]
fn layouts_consume_what_the_library_does_long() {
    fuzz(25_000);
}

#[test]
fn a_huge_count_is_refused_in_every_array() {
    for (api, version) in all_versions() {
        for (bytes, at) in (0..20)
            .map(|seed| Frame::new(api, version, seed))
            .flat_map(|frame| frame.counts.into_iter().map(move |at| (frame.bytes.clone(), at)))
        {
            let huge: &[u8] = if is_flexible(api, version) {
                b"\xff\xff\xff\xff\x0f"
            } else {
                b"\x7f\xff\xff\xff"
            };
            let refusal = Request::parse([&bytes[..at], huge].concat().into()).unwrap_err().0;
            assert!(refusal.ends_with("the limit is 65536"), "{refusal}");
        }
    }
}

#[test]
fn the_element_limit_is_exact() {
    for count in [ELEMENTS_MAX, ELEMENTS_MAX + 1] {
        let mut frame = vec![0, ApiKey::DeleteGroups as u8, 0, 0, 0, 0, 0, 0, 0, 0];
        frame.put_u32(count as u32);
        frame.put_bytes(0, 2 * count);
        assert_eq!(Request::parse(frame.into()).is_ok(), count == ELEMENTS_MAX);
    }
}

#[test]
fn the_cluster_id_of_a_fetch_must_have_its_declared_size() {
    for (size, is_valid) in [(1, false), (2, true), (3, false)] {
        let frame = [&[0, 1, 0, 12][..], &[0; 32], &[1, 1, 1], &[1, 0, size, 2, b'c', 0]].concat();
        assert_eq!(undecoded_bytes(&frame).is_some(), is_valid, "size {size}");
    }
}

fn fuzz(seed_count: u64) {
    for (api, version) in all_versions() {
        let mut accepted_count = 0;
        for seed in 0..seed_count {
            let Frame { mut bytes, mut rng, .. } = Frame::new(api, version, seed);
            assert_eq!(undecoded_bytes(&bytes), Some(0), "{:?} v{version} {bytes:?}", api.key);
            mutate(&mut rng, &mut bytes, 4);
            if let Some(left) = undecoded_bytes(&bytes) {
                let mut rest = &bytes[..];
                api.check(&mut rest, version).unwrap();
                assert_eq!(rest.len(), left, "{:?} v{version} {bytes:?}", api.key);
                accepted_count += 1;
            }
        }
        assert!((1..seed_count).contains(&accepted_count), "{:?} v{version}", api.key);
    }
}

/// `None` if the request is refused.
fn undecoded_bytes(frame: &[u8]) -> Option<usize> {
    let Request { key, version, mut body, .. } = Request::parse(frame.to_vec().into()).ok()?;
    macro_rules! decode {
        ($($type:ident)*) => {
            match key as i16 {
                $($type::KEY => $type::decode(&mut body, version).is_ok(),)*
                _ => panic!("{key:?} is missing from this test"),
            }
        };
    }
    let is_decoded = decode! {
        ProduceRequest FetchRequest ListOffsetsRequest MetadataRequest OffsetCommitRequest OffsetFetchRequest
        FindCoordinatorRequest JoinGroupRequest HeartbeatRequest LeaveGroupRequest SyncGroupRequest
        DescribeGroupsRequest ListGroupsRequest SaslHandshakeRequest ApiVersionsRequest CreateTopicsRequest
        DeleteTopicsRequest DeleteRecordsRequest InitProducerIdRequest DescribeConfigsRequest
        AlterConfigsRequest SaslAuthenticateRequest CreatePartitionsRequest DeleteGroupsRequest
        IncrementalAlterConfigsRequest OffsetDeleteRequest AddPartitionsToTxnRequest AddOffsetsToTxnRequest
        EndTxnRequest TxnOffsetCommitRequest DescribeProducersRequest DescribeTransactionsRequest
        ListTransactionsRequest OffsetForLeaderEpochRequest ConsumerGroupHeartbeatRequest
        ConsumerGroupDescribeRequest DescribeClusterRequest DescribeLogDirsRequest DescribeAclsRequest
        DescribeTopicPartitionsRequest CreateAclsRequest DeleteAclsRequest AlterPartitionReassignmentsRequest
        ListPartitionReassignmentsRequest ElectLeadersRequest DescribeClientQuotasRequest
        AlterClientQuotasRequest ListConfigResourcesRequest
    };
    is_decoded.then_some(body.len())
}

fn all_versions() -> impl Iterator<Item = (&'static Api, i16)> {
    APIS.iter().flat_map(|api| api.versions.clone().map(move |version| (api, version)))
}

fn is_flexible(api: &Api, version: i16) -> bool {
    api.key.request_header_version(version) >= 2
}

/// A random request that follows its layout.
struct Frame {
    bytes: Vec<u8>,
    /// Where arrays start.
    counts: Vec<usize>,
    rng: Prng,
    version: i16,
    is_flexible: bool,
}

impl Frame {
    fn new(api: &Api, version: i16, seed: u64) -> Self {
        let bytes = [api.key as i16, version].map(i16::to_be_bytes).concat();
        let mut frame =
            Self { bytes, counts: Vec::new(), rng: Prng::new(seed), version, is_flexible: false };
        frame.fields(&[Field::Fixed(4), Field::Text]);
        frame.is_flexible = is_flexible(api, version);
        frame.fields(&[]);
        frame.fields(api.fields);
        frame
    }

    fn fields(&mut self, fields: &[Field]) {
        fields.iter().for_each(|field| self.field(field));
        if self.is_flexible {
            self.bytes.put_slice(self.rng.pick::<&[u8]>(&[&[0], &[1, 8, 2, 1, 0]]));
        }
    }

    fn field(&mut self, field: &Field) {
        if matches!(field, Field::Array(_) | Field::Structs(_)) {
            self.counts.push(self.bytes.len());
        }
        match *field {
            Field::Fixed(count) => self.bytes.extend((0..count).map(|_| self.rng.next() as u8)),
            Field::Text => self.repeat(2, |frame| frame.bytes.push(b't')),
            Field::Blob => self.repeat(4, |frame| frame.bytes.push(0xff)),
            Field::Array(element) => self.repeat(4, |frame| frame.field(element)),
            Field::Structs(fields) => self.repeat(4, |frame| frame.fields(fields)),
            Field::Struct(fields) => self.fields(fields),
            Field::Nullable(_) if self.rng.chance(1, 2) => self.bytes.push(0xff),
            Field::Nullable(field) => {
                self.bytes.push(1);
                self.field(field);
            }
            Field::Since(first, field) if self.version >= first => self.field(field),
            Field::Until(last, field) if self.version <= last => self.field(field),
            _ => {}
        }
    }

    fn repeat(&mut self, classic_bytes: usize, element: impl Fn(&mut Self)) {
        let count = self.rng.below(3);
        let (length, bytes) =
            if self.is_flexible { (count + 1, 1) } else { (count, classic_bytes) };
        self.bytes.put_uint(length, bytes);
        (0..count).for_each(|_| element(self));
    }
}
