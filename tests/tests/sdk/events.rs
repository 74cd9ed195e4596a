//! Appends at an expected offset, and reads by offset.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join_all;
use millrace_client::{Offset, ReadOptions, Retention};
use serde_json::json;

use super::api::{call, values, with_table};
use super::*;

#[test]
fn a_plain_append_conflicts_with_the_next_offset_also_across_a_restart() {
    with_node(async |node, db| {
        let node = std::cell::RefCell::new(node);
        for (appends, restarts) in [(true, false), (true, true), (false, true)] {
            let stream = db.stream(&format!("{appends}-{restarts}")).await.unwrap();
            let is_first = Cell::new(true);
            let committed = db.run_with(<_>::default(), async |tx| {
                let expected = tx.next_offset(&stream).await?;
                if is_first.get() && appends {
                    db.append(&stream, "plain").await?;
                }
                tx.append(&stream, "checked")?;
                assert_eq!(tx.next_offset(&stream).await?, expected.plus(1));
                if is_first.take() && restarts {
                    node.borrow_mut().kill();
                    node.borrow_mut().start_again();
                }
                Ok(expected)
            });
            let committed = committed.await.unwrap();
            assert_eq!(committed.offset(&stream), Some(committed.value));
            assert_eq!(committed.value, Offset(appends.into()));
        }
    });
}

#[test]
fn many_writers_of_one_stream_take_turns() {
    with_node(async |_, db| {
        let stream = db.stream("s").await.unwrap();
        let append = |_| {
            db.run_with(<_>::default(), async |tx| {
                tx.append(&stream, tx.next_offset(&stream).await?.0.to_string())
            })
        };
        let commits = try_join_all((0..64).map(append)).await.unwrap();
        assert!(commits.iter().map(|commit| commit.attempts).sum::<u32>() <= 4 * 64);
        let page = db.read_stream(&stream, ReadOptions::new()).await.unwrap();
        assert!(page.records.into_iter().map(|found| number(Some(found.record.value))).eq(0..64));
    });
}

#[test]
fn one_wrong_offset_stops_the_appends_to_all_streams() {
    with_table(async |node, _, _| {
        let append = |s: u64, other: u64| {
            let request = json!({
                "conditions": [{"stream": "s", "next_offset": s}, {"stream": "other", "next_offset": other}],
                "appends": [{"stream": "s", "value": format!("{s} {other}")}, {"stream": "other"}],
            });
            call(node, "transact", request)["failed_conditions"].take()
        };
        call(node, "create-stream", json!({"name": "other"}));
        assert_eq!(json!([append(0, 0), append(1, 0), append(2, 1)]), json!([[], [1], [0]]));
        node.cli(&["stream", "delete", "other"]);
        node.cli(&["stream", "create", "other"]);
        assert_eq!(append(1, 0), json!([]));
        let page = call(node, "read-stream", json!({"stream": "s", "reverse": true}));
        assert_eq!((&page["next_offset"], &page["more"]), (&json!("2"), &json!(false)));
        assert_eq!(values(&[page]), ["1 0", "0 0"]);
    });
}

#[test]
fn pages_cover_the_retained_records_in_both_directions() {
    with_node(async |_, db| {
        let stream = db.stream("s").await.unwrap();
        for bytes in [1, 1, 100_000, 1] {
            db.run(async |tx| (0..50).try_for_each(|_| tx.append(&stream, vec![0; bytes])))
                .await
                .unwrap();
        }
        db.trim(&stream, Offset(50)).await.unwrap();
        let forwards = ReadOptions::new();
        for (direction, step, first) in [(forwards, 1, 50), (forwards.reverse(), -1, 199)] {
            for limit in [13, u64::MAX] {
                let (mut options, mut offsets) = (direction.limit(limit), Vec::new());
                loop {
                    let page = db.read_stream(&stream, options).await.unwrap();
                    assert!(page.records.len() as u64 <= limit.min(72));
                    offsets.extend(page.records.iter().map(|found| found.offset.0 as i64));
                    if !page.has_more {
                        break;
                    }
                    options = options.offset(Offset((offsets[offsets.len() - 1] + step) as u64));
                }
                assert_eq!(offsets, Vec::from_iter((0..150).map(|index| first + index * step)));
            }
            let read = |offset| db.read_stream(&stream, direction.offset(Offset(offset)).limit(1));
            assert_eq!(code(read(49).await), Code::Trimmed);
            assert_eq!(read(u64::MAX).await.unwrap().records.len(), usize::from(step < 0));
        }
    });
}

#[test]
fn a_retention_policy_is_read_back() {
    with_table(async |node, db, table| {
        let (stream, hour) = (db.stream("s").await.unwrap(), Duration::from_hours(1));
        use Retention::*;
        for retention in [Age(hour), Bytes(9), AgeOrBytes(hour, 9), Forever, UntilConsumed] {
            db.retain(&stream, retention).await.unwrap();
            assert_eq!(db.retention(&stream).await.unwrap(), retention);
        }
        assert_eq!(db.retention(table.stream()).await.unwrap(), Forever);
        db.expire_rows(&table, Some(hour)).await.unwrap();
        let expected = json!({"age_ms": "3600000", "forever": false, "until_consumed": false});
        assert_eq!(call(node, "describe-stream", json!({"name": "t"}))["retention"], expected);
    });
}
