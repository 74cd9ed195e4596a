//! Tests of deferred announcements.

use common::Version;
use common::message::{Announce, Message};

use crate::testing::rig::{Rig, proxy, push, versions};

#[test]
fn a_request_asks_for_a_deferred_announcement_and_waits_for_it() {
    let mut rig = serving();
    assert_eq!(flush(&mut rig, 1, 17), ["DurableWithoutReaders"]);
    rig.pull(&[17], 0, 1000, 0);
    assert_eq!(sent(&mut rig), ["Durable"]);
    rig.send(proxy(), 1, Announce { known_committed: Version(1) });
    assert_eq!(versions(&rig.last_pulled()), [1]);
    assert_eq!(flush(&mut rig, 2, 17), ["Durable"], "the reader may return");
}

#[test]
fn too_many_requests_are_refused_instead_of_missing_a_commit() {
    let mut rig = serving();
    flush(&mut rig, 1, 17);
    (0..1025).for_each(|_| rig.pull(&[17], 0, 1000, 0));
    assert_eq!(sent(&mut rig), ["Durable", "Refused"]);
}

#[test]
fn a_request_does_not_wait_for_ever() {
    let mut rig = serving();
    flush(&mut rig, 1, 17);
    rig.pull(&[17], 0, 1000, 0);
    rig.pass_ms(101);
    assert_eq!(rig.last_pulled().through, Version::ZERO);
}

#[test]
fn a_waiting_pull_needs_only_the_versions_of_its_streams_at_once() {
    let mut rig = serving();
    rig.pull(&[17], 0, 1000, 1000);
    rig.pass_ms(21);
    flush(&mut rig, 1, 18);
    assert_eq!(flush(&mut rig, 2, 18), ["DurableWithoutReaders"]);
    assert_eq!(flush(&mut rig, 3, 17), ["Durable"]);
}

fn serving() -> Rig {
    let mut rig = Rig::serving(1);
    rig.awaits_announce = true;
    rig
}

fn flush(rig: &mut Rig, version: u64, stream: u64) -> Vec<&'static str> {
    sent(rig);
    rig.push(1, push(version - 1, version, &[(stream, 1, 5)]));
    rig.settle();
    sent(rig)
}

fn sent(rig: &mut Rig) -> Vec<&'static str> {
    rig.take_sent(|message: Message| Some(message.name()))
}
