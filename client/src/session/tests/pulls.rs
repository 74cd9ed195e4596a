//! Scripted tests of pulls from several log servers.

use core::time::Duration;

use common::{Code, NodeId, StreamId, Version};

use super::fake::Fake;
use crate::session::{Answer, CallId, PullFrom, Pulled, PullerId};
use crate::{Error, Transaction};

/// More than one log server can hold.
const STREAMS: core::ops::Range<u64> = 16..24;
const FIRST: StreamId = StreamId(STREAMS.start);

fn open(fake: &mut Fake) -> PullerId {
    let from = PullFrom::after(STREAMS.map(StreamId).collect(), Version::ZERO);
    fake.drive(|session, cx| session.open_puller(cx, from)).unwrap()
}

fn ask(fake: &mut Fake, call: u64, puller: PullerId) {
    fake.drive(|session, cx| session.pull(cx, CallId(call), puller, Version::ZERO));
}

fn answer(fake: &mut Fake, call: u64) -> Result<Pulled, Error> {
    match fake.answer(call).result? {
        Answer::Pulled(pulled) => Ok(pulled),
        other => panic!("{other:?}"),
    }
}

/// Commits a record of one stream, and nothing of the others.
fn commit(fake: &mut Fake, call: u64, stream: StreamId) {
    let mut transaction = Transaction::new();
    transaction.append(stream, "x");
    fake.drive(|session, cx| session.commit(cx, CallId(call), transaction));
    fake.answer(call).result.unwrap();
}

fn pulls_seen(fake: &Fake) -> usize {
    fake.seen.iter().filter(|name| **name == "Pull").count()
}

#[test]
fn news_from_one_log_server_do_not_wait_for_news_from_the_others() {
    let mut fake = Fake::connected(1);
    fake.waits = true;
    let puller = open(&mut fake);
    for call in 1..=20 {
        ask(&mut fake, 100 + call, puller);
        let asked = fake.now;
        commit(&mut fake, call, FIRST);
        let pulled = answer(&mut fake, 100 + call).unwrap();
        assert_eq!(pulled.batches.len(), 1);
        let took = fake.now.since(asked);
        let wait = Duration::from_millis(fake.knobs.pull_wait_ms_max);
        assert!(took < wait / 2, "it took {took:?}; a log server waits for {wait:?}");
    }
}

#[test]
fn a_pull_goes_on_at_once_when_another_connection_to_the_same_node_takes_over() {
    let mut fake = Fake::connected(2);
    fake.waits = true;
    let puller = open(&mut fake);
    ask(&mut fake, 100, puller);
    fake.deliver_all();
    let (asked, now) = (pulls_seen(&fake), fake.now);
    assert!(asked >= 2, "{asked} log servers were asked");
    // Nobody says that the connection before has ended.
    (1..=3).for_each(|node| fake.connect(NodeId(node)));
    commit(&mut fake, 1, FIRST);
    assert_eq!(answer(&mut fake, 100).unwrap().batches.len(), 1);
    let (took, wait) = (fake.now.since(now), Duration::from_millis(fake.knobs.pull_wait_ms_max));
    assert!(took < wait / 2, "it took {took:?}; to ask again takes {wait:?}");
}

#[test]
fn damage_to_all_copies_is_told_though_other_streams_have_news() {
    let mut fake = Fake::connected(3);
    for (call, stream) in (1..).zip(STREAMS) {
        commit(&mut fake, call, StreamId(stream));
    }
    fake.corrupt_stream = Some(FIRST);
    let puller = open(&mut fake);
    ask(&mut fake, 100, puller);
    assert_eq!(answer(&mut fake, 100).unwrap_err().code(), Code::Corrupt);
}

#[test]
fn a_slow_link_gets_more_time_with_each_answer_that_came_too_late() {
    let mut fake = Fake::connected(4);
    commit(&mut fake, 1, FIRST);
    fake.late_name = "Pulled";
    fake.late_by =
        Duration::from_millis(5 * fake.knobs.client_timeout_ms + fake.knobs.pull_wait_ms_max);
    let puller = open(&mut fake);
    ask(&mut fake, 100, puller);
    assert_eq!(answer(&mut fake, 100).unwrap().batches.len(), 1);
}
