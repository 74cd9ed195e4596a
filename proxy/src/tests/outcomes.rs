//! The budget for stored outcomes, against clients that never acknowledge a response.

use common::Code;

use super::*;
use crate::outcomes::Stored;

const BUDGET: u64 = 32 << 10;
const CLIENTS: u64 = 12;
const REQUESTS: u64 = 30;

#[test]
fn outcomes_are_bounded_in_bytes_and_none_changes() {
    let knobs = Knobs { proxy_outcome_bytes_max: BUDGET, ..Knobs::small() };
    let mut world = World::serving(one(), knobs, CALM, 1);
    let keys: Vec<String> = (0..600).map(|key| format!("{key:03}")).collect();
    let keys = points(&keys.iter().map(String::as_str).collect::<Vec<_>>());
    let write = CommitRequest { writes: keys.clone(), ..request(1) };
    assert!(matches!(world.settle(client(50), 0, &write), CommitOutcome::Committed { .. }));
    let conflicting = |number| CommitRequest { reads: keys.clone(), ..append(number, "x") };
    let all = || (0..CLIENTS).flat_map(|index| (1..=REQUESTS).map(move |number| (index, number)));
    for (index, number) in all() {
        world.send(client(index), 0, conflicting(number));
        world.run_for(1);
    }
    let outcomes =
        all().filter_map(|(index, number)| world.outcome(client(index), RequestId(number)));
    let bytes: u64 = outcomes.map(|outcome| Stored::new(&outcome).bytes()).sum();
    assert!((BUDGET..2 * BUDGET + 256).contains(&bytes), "{bytes} bytes are stored");
    assert_eq!(world.refusals(client(0))[0], (3, Code::Overloaded), "two reports fill its share");
    let small = world.settle(client(51), 0, &append(1, "y"));
    assert!(matches!(small, CommitOutcome::Committed { .. }), "{small:?}");

    // Acknowledgements and lost connections free the budget.
    for index in 1..CLIENTS {
        if index % 2 == 0 {
            world.step_machine(proxy(0), Event::PeerDown(client(index).peer()));
        } else {
            world.send(
                client(index),
                0,
                CommitRequest { answered_below: RequestId(99), ..request(99) },
            );
        }
    }
    world.run_for(10);
    let report = world.settle(client(52), 0, &conflicting(1));
    assert!(matches!(report, CommitOutcome::Conflict { ranges, .. } if ranges.len() == 600));
    // I15: the refusal stands although the request could be served now.
    world.told.clear();
    world.send(client(0), 0, CommitRequest { answered_below: RequestId(3), ..conflicting(3) });
    world.run_for(10);
    assert_eq!(world.refusals(client(0)), [(3, Code::Overloaded)]);
}
