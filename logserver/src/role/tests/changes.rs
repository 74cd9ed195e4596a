//! Tests of the changes under a prefix.

use common::catalog::Catalog;
use common::message::{Announce, FindChanges, Message};
use common::{Epoch, RequestId, StreamId, Version};

use crate::testing::rig::{Rig, client, proxy, push};

#[test]
fn a_request_waits_for_its_prefix_and_takes_an_unknown_name_for_a_match() {
    let mut rig = named_rig();
    assert_eq!(find(&mut rig, 1, 0), []);
    assert_eq!(commit(&mut rig, 10, &[18]), []);
    assert_eq!(commit(&mut rig, 20, &[17, 18, 19]), [(20, Some(vec![17, 19]))]);
    assert_eq!(find(&mut rig, 1, 20), []);
    rig.pass_ms(100);
    assert_eq!(responses(&mut rig), [(20, Some(vec![]))]);
}

#[test]
fn versions_that_were_not_tracked_may_have_changed_any_stream() {
    let mut rig = named_rig();
    rig.knobs.pull_streams_max = 2;
    commit(&mut rig, 10, &[17]);
    assert_eq!(find(&mut rig, 1, 0), [(10, None)]);
    commit(&mut rig, 20, &[17]);
    assert_eq!(find(&mut rig, 1, 10), [(20, Some(vec![17]))]);
    assert_eq!(find(&mut rig, 2, 10), [(20, None)], "the placement may differ");
    commit(&mut rig, 30, &[18, 19]);
    assert_eq!(find(&mut rig, 1, 10), [(30, None)]);
    assert_eq!(find(&mut rig, 1, 20), [(30, Some(vec![19]))]);
}

type Responses = Vec<(u64, Option<Vec<u64>>)>;

/// Stream 17 is under the prefix, 18 is not, and 19 is not in the catalog yet.
fn named_rig() -> Rig {
    let (mut rig, mut catalog) = (Rig::serving(1), Catalog::default());
    for (name, id) in [("order-1", 17), ("other", 18)] {
        catalog.apply(&catalog.creation(name, StreamId(id))).unwrap();
    }
    rig.server.observe_catalog(&catalog);
    rig
}

fn find(rig: &mut Rig, epoch: u64, after: u64) -> Responses {
    let (request, epoch, after) = (RequestId(1), Epoch(epoch), Version(after));
    let find = FindChanges {
        request,
        epoch,
        prefix: "order-".into(),
        after,
        wait_ms: 100,
        ..Default::default()
    };
    rig.send(client(), 0, find);
    responses(rig)
}

fn commit(rig: &mut Rig, version: u64, streams: &[u64]) -> Responses {
    rig.push(
        1,
        push(version - 10, version, &Vec::from_iter(streams.iter().map(|id| (*id, 1, 10)))),
    );
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(version) });
    responses(rig)
}

fn responses(rig: &mut Rig) -> Responses {
    rig.take_sent(|message| match message {
        Message::Changes(of) => {
            Some((of.through.0, of.streams.map(|all| all.iter().map(|id| id.0).collect())))
        }
        _ => None,
    })
}
