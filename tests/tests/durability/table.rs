//! The damage table: replicas x stop x target x damage, with row names like `r2/kill/sealed_body/flipped`.
//!
//! By default a covering subset runs. `MILLRACE_DAMAGE` selects other rows: `all`, or patterns separated by
//! spaces. A pattern is one or more parts of a row name, such as `witness` or `r1/register/deleted`.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::{env, thread};

use tests::binary;

use crate::durability::damage::{self, Damage, KINDS, Target};
use crate::durability::deployment::Stop;
use crate::durability::outcome;
use crate::durability::template::Template;

/// Rows of one test that run at the same time. They mostly wait for timers and the disk.
const WORKERS: usize = 3;
const SETUPS: [(u64, Stop); 6] = [
    (1, Stop::Kill),
    (2, Stop::Clean),
    (3, Stop::Kill),
    (1, Stop::Clean),
    (2, Stop::Kill),
    (3, Stop::Clean),
];
/// Rows that are always in the subset, because their damage looks like a normal crash or a valid state.
const PINNED: &[&str] = &[
    "kill/active_last_flush/flipped",
    "r1/kill/active_middle/zeroed_to_end",
    "r1/kill/active_segment",
    "r1/clean/sealed_segment/deleted",
    "r2/clean/register/restored",
    "r2/kill/data_directory/rolled_back",
];

struct Row {
    name: String,
    setup: (u64, Stop),
    target: Target,
    damage: Damage,
    in_subset: bool,
}

impl Row {
    fn matches(&self, pattern: &str) -> bool {
        pattern == "all"
            || pattern.split('/').all(|part| self.name.split('/').any(|own| own == part))
    }

    /// Returns a report if the row fails.
    #[expect(clippy::print_stdout, reason = "shows the progress of a long run")]
    fn run(&self, template: &Template) -> Option<String> {
        let mut nodes = template.deploy();
        let result = catch_unwind(AssertUnwindSafe(|| {
            damage::apply(template, &mut nodes, self.target, self.damage);
            outcome::check(template, &mut nodes, self.target, self.damage)
        }));
        println!("{}: {}", self.name, result.as_deref().unwrap_or("FAILED"));
        let panic = result.err()?;
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        Some(format!("\n=== {}: {message}\n{}", self.name, nodes.logs()))
    }
}

/// The whole table. The subset has each pair of target and damage once, rotating through the setups.
fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for (first, &(target, damages)) in KINDS.iter().enumerate() {
        for (turn, &damage) in (first..).zip(damages) {
            for setup @ (replicas, stop) in SETUPS {
                let parts = [snake_case(stop), snake_case(target), snake_case(damage)];
                let name = format!("r{replicas}/{}", parts.join("/"));
                let in_subset = setup == SETUPS[turn % SETUPS.len()];
                rows.push(Row { name, setup, target, damage, in_subset });
            }
        }
    }
    rows
}

fn selected_rows() -> Vec<Row> {
    let selection = env::var("MILLRACE_DAMAGE").unwrap_or_default();
    let is_subset = selection.trim().is_empty();
    let patterns = if is_subset { PINNED.to_vec() } else { selection.split_whitespace().collect() };
    let mut rows = rows();
    for pattern in &patterns {
        assert!(rows.iter().any(|row| row.matches(pattern)), "no row matches {pattern:?}");
    }
    rows.retain(|row| (is_subset && row.in_subset) || patterns.iter().any(|p| row.matches(p)));
    rows
}

fn snake_case(variant: impl Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

fn run(replicas: u64, stop: Stop) {
    let mut rows = selected_rows();
    rows.retain(|row| row.setup == (replicas, stop));
    if rows.is_empty() {
        return;
    }
    let template = Template::prepare(binary(), replicas, stop);
    let queue = Mutex::new(rows.iter());
    let work = || -> Vec<String> {
        let rows = std::iter::from_fn(|| queue.lock().unwrap().next());
        rows.filter_map(|row| row.run(&template)).collect()
    };
    let mut failed: Vec<String> = thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| scope.spawn(work));
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    failed.sort();
    assert!(
        failed.is_empty(),
        "{} of {} rows failed\n{}",
        failed.len(),
        rows.len(),
        failed.concat()
    );
}

#[test]
fn one_replica_after_a_clean_stop() {
    run(1, Stop::Clean);
}

#[test]
fn one_replica_after_sigkill() {
    run(1, Stop::Kill);
}

#[test]
fn two_replicas_after_a_clean_stop() {
    run(2, Stop::Clean);
}

#[test]
fn two_replicas_after_sigkill() {
    run(2, Stop::Kill);
}

#[test]
fn three_replicas_after_a_clean_stop() {
    run(3, Stop::Clean);
}

#[test]
fn three_replicas_after_sigkill() {
    run(3, Stop::Kill);
}
