//! `millrace-sim` as an application uses it.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod failures;
mod forced;
mod long_transactions;
mod orders;
mod processes;
mod replay;

use millrace_sim::{Faults, Simulation};

fn without_faults() -> Simulation {
    Simulation::new().seeds(0..2).faults(Faults::NONE)
}

#[test]
fn a_timeout_passes_in_virtual_time() {
    without_faults().run(async |sim| {
        let (second, began) = (std::time::Duration::from_secs(1), sim.now());
        assert_eq!(sim.timeout(second, sim.sleep(9 * second)).await, None);
        assert_eq!(sim.timeout(9 * second, sim.sleep(second)).await, Some(()));
        assert_eq!((sim.now() - began).as_secs(), 2);
        Ok(())
    });
}

#[test]
fn the_book_shows_the_compiled_code() {
    let guide = include_str!("../../../../docs/src/guide/testing.md");
    let reference = include_str!("../../../../docs/src/testing.md");
    let page = [guide, reference].concat().replace("\r\n", "\n");
    let sources = [include_str!("orders.rs"), include_str!("forced.rs")];
    let sources = sources.map(|source| source.replace("\r\n", "\n"));
    let blocks = page.split("```rust\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let [orders, forced] = blocks.collect::<Vec<_>>()[..] else { panic!("expected two examples") };
    assert_eq!(orders, sources[0]);
    assert!(sources[1].contains(forced), "{forced}");
}
