//! Group commit for the calls on one row: those that arrive during a transaction share the next one.
//!
//! All callers of a group poll its future, so it continues as long as one of them waits.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};

use super::Queues;
use crate::range::ConflictRange;
use crate::{Bytes, Database, Result, Table, lock};

/// Calls in one transaction.
const GROUP_CALLS_MAX: u64 = 256;
/// The callers of the previous group may have stopped polling it.
const TURN_WAIT_MAX: Duration = Duration::from_secs(1);

type Outputs<O> = BoxFuture<'static, Result<Arc<[O]>>>;
type Inputs<I> = Arc<Mutex<Vec<I>>>;
/// For each row, the group that still takes calls.
type OpenGroups<I, O> = Arc<Mutex<BTreeMap<ConflictRange, (Inputs<I>, WeakShared<Outputs<O>>)>>>;

/// Combines calls with the input `I` and the output `O`.
pub struct Combiner<I, O> {
    open: OpenGroups<I, O>,
    turns: Queues,
}

/// Closes its group when it is dropped.
struct OpenGroup<I, O> {
    all: OpenGroups<I, O>,
    row: ConflictRange,
    inputs: Inputs<I>,
}

impl<I: Send + 'static, O: Clone + Send + Sync + 'static> Combiner<I, O> {
    /// The `commit` of a group's first call gets all inputs, and returns an output for each.
    pub async fn run<F: Future<Output = Result<Vec<O>>> + Send + 'static>(
        &self,
        db: &Database,
        (table, key): (&Table, &[u8]),
        input: I,
        commit: impl FnOnce(Vec<I>) -> F + Send + 'static,
    ) -> Result<O> {
        let key = table.stream.stored_key(Bytes::copy_from_slice(key))?;
        let row = ConflictRange::point(key.conflict_key(table.stream.id_in(db)?));
        let (outputs, index) = self.join(db, row, input, commit);
        Ok(outputs.await?[index].clone())
    }

    fn join<F: Future<Output = Result<Vec<O>>> + Send + 'static>(
        &self,
        db: &Database,
        row: ConflictRange,
        input: I,
        commit: impl FnOnce(Vec<I>) -> F + Send + 'static,
    ) -> (Shared<Outputs<O>>, usize) {
        let knobs = &db.0.knobs;
        // A call may bring a small row of its own.
        let room = (knobs.transaction_ranges_max / 4).min(knobs.transaction_bytes_max >> 11);
        let mut open = lock(&self.open);
        if let Some((inputs, outputs)) = open.get(&row)
            && let mut inputs = lock(inputs)
            && (inputs.len() as u64) < room.min(GROUP_CALLS_MAX)
            && let Some(outputs) = outputs.upgrade()
        {
            inputs.push(input);
            return (outputs, inputs.len() - 1);
        }
        let inputs = Arc::new(Mutex::new(vec![input]));
        let group = OpenGroup { all: self.open.clone(), row: row.clone(), inputs: inputs.clone() };
        let (db, turns) = (db.clone(), self.turns.clone());
        let outputs = async move {
            let turn = turns.join(group.row.clone());
            let _turn = db.until(db.deadline(TURN_WAIT_MAX), "earlier calls", turn).await;
            Ok(commit(group.close()).await?.into())
        };
        let outputs = outputs.boxed().shared();
        open.insert(row, (inputs, outputs.downgrade().expect("it was not polled")));
        (outputs, 0)
    }
}

impl<I, O> Default for Combiner<I, O> {
    fn default() -> Self {
        Self { open: Arc::default(), turns: Queues::default() }
    }
}

impl<I, O> OpenGroup<I, O> {
    fn close(self) -> Vec<I> {
        let inputs = self.inputs.clone();
        drop(self);
        core::mem::take(&mut lock(&inputs))
    }
}

impl<I, O> Drop for OpenGroup<I, O> {
    fn drop(&mut self) {
        let mut all = lock(&self.all);
        if all.get(&self.row).is_some_and(|(inputs, _)| Arc::ptr_eq(inputs, &self.inputs)) {
            all.remove(&self.row);
        }
    }
}
