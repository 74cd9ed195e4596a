//! Tests when a border between key shards moves, when it stays, and how the proxies learn of a move.

use common::machine::Output;
use common::message::{
    Cut, CutSide, FindCut, Load, Message, ResolverShare, VersionReply, VersionRequest,
};
use common::{
    Epoch, Event, Incarnation, Knobs, NodeId, Peer, Prng, Role, ShareMove, Time, WallTime,
};

use super::balance::*;
use super::tests::{endpoint, plan};
use super::*;

const KNOBS: [u64; 3] = [100, 25, 10];

/// A sequencer of three resolvers and two proxies.
struct Bench {
    sequencer: Sequencer,
    knobs: Knobs,
    rng: Prng,
    marks: Vec<Mark>,
    moves: Vec<Version>,
    /// What each resolver has decided.
    counts: [u64; 3],
    numbers: [u64; 2],
}

fn resolver(index: u8) -> Endpoint {
    endpoint(10 + u64::from(index), Role::Resolver(index))
}

fn proxy(index: u8) -> Endpoint {
    Peer { node: NodeId(2), incarnation: Incarnation(1) }.endpoint(Role::Proxy(index))
}

impl Bench {
    fn new() -> Self {
        let mut plan = plan(2);
        plan.resolvers = [("", 0), ("g", 1), ("p", 2)]
            .map(|(begin, index)| ResolverShare {
                resolver: resolver(index),
                begin: begin.as_bytes().to_vec(),
            })
            .to_vec();
        let [balance_ms, balance_percent, balance_ranges_min] = KNOBS;
        let knobs = Knobs { balance_ms, balance_percent, balance_ranges_min, ..Knobs::default() };
        let mut bench = Self {
            sequencer: Sequencer::new(&plan),
            knobs,
            rng: Prng::new(1),
            marks: Vec::new(),
            moves: Vec::new(),
            counts: [0; 3],
            numbers: [0; 2],
        };
        let armed = bench.run(|sequencer, cx| sequencer.start(cx));
        assert!(armed.is_empty());
        bench
    }

    fn run(&mut self, act: impl FnOnce(&mut Sequencer, &mut Cx<'_>)) -> Vec<(Endpoint, Message)> {
        let mut out = Vec::new();
        let mut cx = Cx {
            now: Time::ZERO,
            wall: WallTime(7),
            knobs: &self.knobs,
            rng: &mut self.rng,
            me: endpoint(1, Role::Sequencer),
            out: &mut out,
        };
        act(&mut self.sequencer, &mut cx);
        self.sequencer.check();
        let mut sent = Vec::new();
        for output in out {
            match output {
                Output::Send { to, message, .. } => sent.push((to, message)),
                Output::Mark(mark) => self.marks.push(mark),
                Output::Note(Note::ShareMoved { at, .. }) => self.moves.push(at),
                Output::Note(_) | Output::Arm { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        sent
    }

    fn hear(&mut self, from: Endpoint, message: impl Into<Message>) -> Vec<(Endpoint, Message)> {
        let event = Event::Message { from, epoch: Epoch(3), message: message.into() };
        self.run(|sequencer, cx| sequencer.step(cx, event))
    }

    /// A round in which each resolver has decided so many more, and what follows.
    fn round(&mut self, loads: [u64; 3]) -> Vec<(Endpoint, Message)> {
        let asked = self.run(|sequencer, cx| sequencer.step(cx, Event::Timer(BALANCE)));
        let Some((_, Message::FindLoad(find))) = asked.first() else { panic!("{asked:?}") };
        assert_eq!(asked.len(), 3);
        let mut then = Vec::new();
        for (index, load) in (0_u8..).zip(loads) {
            let count = &mut self.counts[usize::from(index)];
            *count += load;
            let load = Load { round: find.round, range_count: *count };
            then.extend(self.hear(resolver(index), load));
        }
        then
    }

    fn asked_cut(sent: &[(Endpoint, Message)]) -> (Endpoint, FindCut) {
        match sent {
            [(to, Message::FindCut(find))] => (*to, find.clone()),
            other => panic!("{other:?}"),
        }
    }

    fn cut(
        &mut self,
        from: Endpoint,
        round: u64,
        key: Option<&str>,
        permille: u16,
    ) -> Vec<(Endpoint, Message)> {
        let key = key.map(|key| key.as_bytes().to_vec());
        self.hear(from, Cut { round, key, permille })
    }

    fn version(&mut self, index: u8) -> VersionReply {
        let number = &mut self.numbers[usize::from(index)];
        *number += 1;
        let request = VersionRequest { number: *number, answered: *number - 1 };
        match self.hear(proxy(index), request).pop() {
            Some((_, Message::VersionReply(reply))) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn rest(&self) -> Rest {
        self.sequencer.status().balance.rest
    }
}

#[test]
fn half_of_the_difference_moves_and_each_proxy_hears_once() {
    let mut bench = Bench::new();
    let before = bench.version(0);
    assert_eq!(bench.round([900, 100, 120]), [], "there is nothing to compare with yet");
    let (giver, find) = Bench::asked_cut(&bench.round([900, 100, 120]));
    assert_eq!((giver, find.permille, find.side), (resolver(0), 444, CutSide::High));
    assert_eq!((&find.begin[..], find.end.as_deref()), (&b""[..], Some(&b"g"[..])));
    assert_eq!(bench.cut(giver, find.round, Some("e"), 400), []);
    let at = before.version.plus(1);
    assert_eq!(bench.moves, [at]);
    let told = bench.version(1).moved.expect("it is told");
    assert_eq!(told, ShareMove { at, share: 1, begin: b"e".to_vec() });
    assert_eq!(bench.version(1).moved, None, "once");
    // Loads are counted anew, and nothing moves until everybody knows.
    assert_eq!(bench.round([900, 100, 100]), []);
    assert_eq!(bench.round([900, 100, 100]), []);
    assert_eq!((bench.rest(), bench.marks.contains(&Mark::MoveUntold)), (Rest::Untold, true));
    assert_eq!(bench.version(0).moved, Some(told));
    let (_, find) = Bench::asked_cut(&bench.round([900, 100, 100]));
    assert_eq!(find.end.as_deref(), Some(&b"e"[..]));
}

#[test]
fn the_lower_end_of_a_share_goes_to_the_one_before_it() {
    let mut bench = Bench::new();
    let _ = bench.round([0; 3]);
    let (giver, find) = Bench::asked_cut(&bench.round([10, 100, 40]));
    assert_eq!((giver, find.side, find.permille), (resolver(1), CutSide::Low, 450));
    let _ = bench.cut(giver, find.round, Some("k"), 450);
    let begins = bench.sequencer.status().balance.shares;
    let begins: Vec<_> = begins.into_iter().map(|share| share.begin).collect();
    assert_eq!(begins, [&b""[..], b"k", b"p"]);
}

#[test]
fn what_is_even_enough_or_little_is_left_alone() {
    let mut bench = Bench::new();
    let _ = bench.round([0; 3]);
    for loads in [[100, 120, 100], [10, 0, 3], [0, 0, 0]] {
        assert_eq!(bench.round(loads), [], "{loads:?}");
        assert_eq!(bench.rest(), Rest::Even);
    }
}

#[test]
fn where_no_cut_helps_the_next_border_has_its_turn() {
    let mut bench = Bench::new();
    let _ = bench.round([0; 3]);
    // One key has all the load of the first key shard, so a move would only shift the imbalance.
    let (giver, find) = Bench::asked_cut(&bench.round([1000, 400, 20]));
    assert_eq!(giver, resolver(0));
    let (giver, find) = Bench::asked_cut(&bench.cut(giver, find.round, Some("c"), 990));
    assert_eq!((giver, find.side), (resolver(1), CutSide::High));
    assert_eq!(bench.cut(giver, find.round, None, 0), []);
    assert_eq!((bench.rest(), bench.moves.len()), (Rest::NoCut, 0));
    // The next round tries again.
    let (giver, _) = Bench::asked_cut(&bench.round([1000, 400, 20]));
    assert_eq!(giver, resolver(0));
}

#[test]
fn answers_of_an_earlier_round_or_of_strangers_are_void_and_who_is_silent_is_named() {
    let mut bench = Bench::new();
    let _ = bench.round([0; 3]);
    let (giver, find) = Bench::asked_cut(&bench.round([900, 100, 100]));
    let asked = bench.run(|sequencer, cx| sequencer.step(cx, Event::Timer(BALANCE)));
    assert_eq!(asked.len(), 3);
    assert_eq!(bench.cut(giver, find.round, Some("c"), 400), []);
    assert_eq!(bench.hear(resolver(0), Load { round: find.round, range_count: 5 }), []);
    assert_eq!(bench.hear(resolver(7), Load { round: find.round + 1, range_count: 5 }), []);
    let _ = bench.run(|sequencer, cx| sequencer.step(cx, Event::Timer(BALANCE)));
    let status = bench.sequencer.status().balance;
    assert_eq!((status.rest, status.move_count), (Rest::Silent, 0));
    assert_eq!(status.silent, [resolver(0), resolver(1), resolver(2)]);
}
