//! Tests contents and index pages against the entries that they were built from.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const OWNER: PageOwner =
    PageOwner { node: NodeId(0x0102), segment: SegmentId(0x0304), contents: 0x0506_0708 };

/// Blocks of some streams, by stream, then by version.
fn entries(shape: &[(u64, u32)]) -> Vec<PageEntry> {
    let counts: BTreeMap<u64, u32> = shape.iter().copied().collect();
    let mut entries = vec![];
    for (stream, count) in counts {
        for number in 0..u64::from(count) {
            entries.push(PageEntry {
                stream: StreamId(stream),
                version: Version(10 + 10 * number),
                commit_time: WallTime(1000 + number),
                base_offset: Offset(stream + 3 * number),
                record_count: 3,
                offset: 4096 + 100 * entries.len() as u64,
                bytes: 50,
                checksum: 7,
            });
        }
    }
    entries
}

#[test]
fn the_bytes_of_an_index_page_are_frozen() {
    let entry = PageEntry {
        stream: StreamId(0x11),
        version: Version(0x1213),
        commit_time: WallTime(0x1415),
        base_offset: Offset(0x1617),
        record_count: 0x18,
        offset: 0x1900,
        bytes: 0x1a,
        checksum: 0x1b1c_1d1e,
    };
    let page = encode_index_pages(OWNER, &[entry]);
    let fields: &[&[u8]] = &[
        b"MRLF",
        &crc32c::crc32c(&page[8..]).to_le_bytes(),
        &[1, 0, 1, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 4, 3, 0, 0, 0, 0, 0, 0],
        &[8, 7, 6, 5, 0, 0, 0, 0],
        &[0x11, 0, 0, 0, 0, 0, 0, 0, 0x13, 0x12, 0, 0, 0, 0, 0, 0],
        &[0x15, 0x14, 0, 0, 0, 0, 0, 0, 0x17, 0x16, 0, 0, 0, 0, 0, 0],
        &[0, 0x19, 0, 0, 0, 0, 0, 0, 0x18, 0, 0, 0, 0x1a, 0, 0, 0],
        &[0x1e, 0x1d, 0x1c, 0x1b],
    ];
    assert_eq!(page.len() as u64, PAGE_BYTES);
    assert_eq!(page[..92], fields.concat());
    assert!(page[92..].iter().all(|byte| *byte == 0));
}

#[test]
fn an_index_page_of_something_else_is_told_apart() {
    let pages = encode_index_pages(OWNER, &entries(&[(20, 100)]));
    let (first, second) = pages.split_at(PAGE_BYTES as usize);
    assert_eq!(
        (check_index_page(first, OWNER, 0), check_index_page(second, OWNER, 1)),
        (Ok(()), Ok(()))
    );
    assert!(matches!(check_index_page(second, OWNER, 0), Err(SegmentError::Contradiction { .. })));
    let other = PageOwner { segment: SegmentId(9), ..OWNER };
    let found = OWNER.segment;
    assert_eq!(check_index_page(first, other, 0), Err(SegmentError::OtherSegment { found }));
    let other = PageOwner { node: NodeId(9), ..OWNER };
    assert_eq!(
        check_index_page(first, other, 0),
        Err(SegmentError::OtherNode { found: OWNER.node })
    );
    let sealed_again = PageOwner { contents: 9, ..OWNER };
    assert!(matches!(
        check_index_page(first, sealed_again, 0),
        Err(SegmentError::Contradiction { .. })
    ));
    let mut harmed = first.to_vec();
    harmed[4000] ^= 1;
    assert!(matches!(check_index_page(&harmed, OWNER, 0), Err(SegmentError::Flaw(_))));
}

#[test]
fn bytes_are_shared_out_by_records() {
    let contents = Contents::new(&entries(&[(20, 4)]));
    let summary = contents.summary(StreamId(20)).unwrap();
    assert_eq!((summary.base_offset, summary.end_offset), (Offset(20), Offset(32)));
    let left = [0, 20, 23, 31, 32, 40].map(|first| summary.bytes_from(Offset(first)));
    assert_eq!(left, [200, 200, 150, 16, 0, 0]);
}

#[test]
fn impossible_summaries_are_not_decoded() {
    let decode = |summaries: &[[u64; 6]]| {
        let mut bytes = Vec::new();
        Contents::with(Rows::new(summaries), Rows::new(&[[10, 1000, 0]])).encode(&mut bytes);
        Contents::decode(&Bytes::from(bytes), 4, summaries.len())
    };
    let valid = [[20, 2, 10, 6, 6, 100], [21, 4, 10, 6, 6, 100]];
    assert!(decode(&valid).is_some());
    for (row, column, number) in [
        (0, RECORDS, 7),
        (0, ENTRIES_END, 0),
        (0, ENTRIES_END, 500),
        (1, ENTRIES_END, 4 + (1 << 32)),
        (1, STREAM, 20),
        (1, BYTES, u64::MAX),
    ] {
        let mut summaries = valid;
        summaries[row][column] = number;
        assert_eq!(decode(&summaries), None, "{summaries:?}");
    }
}

proptest! {
    #[test]
    fn contents_say_what_the_entries_are(
        shape in prop::collection::vec((16_u64..40, 1_u32..200), 0..8),
        asked in 0_u64..2100,
    ) {
        let entries = entries(&shape);
        let contents = Contents::new(&entries);
        prop_assert_eq!(contents.entry_count() as usize, entries.len());
        let pages = encode_index_pages(OWNER, &entries);
        prop_assert_eq!(contents.page_count() as usize, pages.len() / PAGE_BYTES as usize);
        let entry = |place: u32| {
            let index_page = place as usize / PAGE_ENTRIES;
            page_entry(&pages[index_page * PAGE_BYTES as usize..], place)
        };
        for stream in (15..41).map(StreamId) {
            let of_stream: Vec<_> = entries.iter().filter(|e| e.stream == stream).copied().collect();
            let Some(summary) = contents.summary(stream) else {
                prop_assert!(of_stream.is_empty());
                continue;
            };
            let listed: Vec<_> = summary.entries.clone().map(entry).collect();
            prop_assert_eq!(&listed, &of_stream);
            let last = of_stream.last().unwrap();
            prop_assert_eq!((summary.last, summary.end_offset), (last.version, last.end_offset()));
            prop_assert_eq!(summary.bytes, 50 * of_stream.len() as u64);
            // The last entry at or below a version, if there is one, is in the returned index page.
            let index_page = contents.page_of_last(&summary, |first| first.version.0 <= asked);
            prop_assert!(summary.index_pages().contains(&index_page));
            if let Some(found) = of_stream.iter().rposition(|entry| entry.version.0 <= asked) {
                let place = summary.entries.start as usize + found;
                prop_assert_eq!(index_page as usize, place / PAGE_ENTRIES);
            }
        }
        prop_assert_eq!(contents.summaries().len(), contents.summary_count());
    }
}
