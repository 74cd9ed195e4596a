//! One detector with default knobs and a scripted peer.

use common::{Knobs, Prng, WallTime};

use super::*;

const PEER: Peer = Peer { node: NodeId(2), incarnation: Incarnation(1) };

#[derive(Default)]
struct Rig {
    detector: Detector,
    now: Time,
    peer_tick: u64,
}

impl Rig {
    fn linked() -> Self {
        let mut rig = Self::default();
        rig.run(3);
        rig
    }

    fn with<T>(&mut self, run: impl FnOnce(&mut Detector, &mut Cx<'_>) -> T) -> T {
        let me = Peer { node: NodeId(1), ..PEER }.endpoint(Role::Node);
        let (knobs, rng, out) = (&Knobs::default(), &mut Prng::new(1), &mut Vec::new());
        run(&mut self.detector, &mut Cx { now: self.now, wall: WallTime(0), knobs, rng, me, out })
    }

    fn tick_after(&mut self, ms: u64) {
        self.now = self.now.plus(Duration::from_millis(ms));
        self.with(|detector, cx| detector.tick(cx));
    }

    fn hear(&mut self, hears_receiver: bool) {
        self.peer_tick += 1;
        let mut heartbeat = NodeHeartbeat::default();
        (heartbeat.tick, heartbeat.hears_receiver) = (self.peer_tick, hears_receiver);
        self.with(|detector, cx| detector.hear(cx, PEER, heartbeat));
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.tick_after(50);
            self.hear(true);
        }
    }

    fn link(&mut self) -> LinkState {
        self.with(|detector, cx| {
            detector.connectivity(cx, NodeHeartbeat::default()).link(PEER.node)
        })
    }

    /// The peer falls silent: the ticks until its link is broken.
    fn ticks_until_broken(&mut self) -> u64 {
        let is_broken = |_: &u64| {
            self.tick_after(50);
            self.link() == LinkState::Broken
        };
        (1..1000).find(is_broken).unwrap()
    }
}

#[test]
fn a_timeout_doubles_for_a_slow_peer_and_decays_in_minutes() {
    let mut rig = Rig::linked();
    for expected in [6, 10, 20, 38] {
        assert!(rig.ticks_until_broken().abs_diff(expected) <= 2);
        rig.hear(true);
    }
    rig.run(6 * 60 * 20);
    assert_eq!(rig.ticks_until_broken(), 6);
}

#[test]
fn lost_heartbeats_teach_nothing() {
    let mut rig = Rig::linked();
    rig.peer_tick += rig.ticks_until_broken();
    rig.hear(true);
    assert_eq!(rig.ticks_until_broken(), 6);
}

#[test]
fn a_pause_of_this_node_breaks_no_link() {
    let mut rig = Rig::linked();
    rig.tick_after(10_000);
    assert_eq!(rig.link(), LinkState::Up);
    assert_eq!(
        rig.with(|detector, cx| detector.connectivity(cx, NodeHeartbeat::default()))
            .timeout_factor(),
        2
    );
}

#[test]
fn a_link_needs_both_directions_and_a_live_process() {
    let mut rig = Rig::linked();
    rig.hear(false);
    assert_eq!(rig.link(), LinkState::Broken);
    rig.hear(true);
    rig.detector.note_dead(Peer { incarnation: Incarnation(0), ..PEER });
    assert_eq!(rig.link(), LinkState::Up, "that was an earlier process");
    rig.detector.note_dead(PEER);
    assert_eq!(rig.link(), LinkState::Dead);
    rig.hear(true);
    assert_eq!(rig.link(), LinkState::Dead, "that heartbeat was overtaken");
    (0..OVERTAKEN_TICKS).for_each(|_| rig.tick_after(50));
    rig.hear(true);
    assert_eq!(rig.link(), LinkState::Up, "the process had not ended");
}

#[test]
fn a_peer_of_an_earlier_release_is_trusted_while_it_is_connected() {
    let mut rig = Rig::default();
    rig.detector.note_unmonitored(PEER);
    (0..100).for_each(|_| rig.tick_after(50));
    assert_eq!(rig.link(), LinkState::Unmonitored);
    rig.detector.note_closed(PEER);
    assert_eq!(rig.link(), LinkState::Broken);
}
