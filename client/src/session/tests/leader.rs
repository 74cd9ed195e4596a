//! Requests to the leader.

use core::time::Duration;

use common::membership::MemberChange;
use common::{Code, NodeId, RequestId, Role};

use super::fake::{Fake, peer};
use crate::session::{CallId, Input};

#[test]
fn each_of_four_recoveries_restarts_the_timeout_of_a_change() {
    for (recovery_count, expected_fifths) in [(0, 5), (2, 7), (6, 9)] {
        let mut fake = Fake::connected(1);
        fake.stalled = Some(Role::Leader);
        let began = fake.now;
        let fifth = Duration::from_millis(fake.knobs.client_timeout_ms) / 5;
        fake.drive(|session, cx| {
            session.change_member(cx, CallId(1), NodeId(2), MemberChange::Drain)
        });
        for number in 1..=recovery_count {
            fake.now = began.plus(fifth * number);
            fake.recover();
            let from = peer(NodeId(1)).endpoint(Role::Node);
            let view = Input::Message {
                from,
                epoch: fake.epoch,
                message: fake.view(RequestId::ZERO).into(),
            };
            fake.drive(|session, cx| session.handle(cx, view));
        }
        assert_eq!(fake.answer(1).result.unwrap_err().code(), Code::TimedOut);
        assert_eq!(fake.now.since(began).as_millis() / fifth.as_millis(), expected_fifths);
    }
}
