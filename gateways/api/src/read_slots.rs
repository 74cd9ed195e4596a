//! Lets the reads of one call share their round trips, within a limit for the whole gateway. Without that
//! limit, a few large calls would fill the session's queue and delay all commits.

use core::sync::atomic::AtomicUsize;
use core::sync::atomic::Ordering::Relaxed;

use futures_util::future::try_join_all;
use millrace_client::Result;

/// Reads in flight beyond one for each call.
const SLOTS: usize = 256;
/// Until the size of the rows is known.
const FIRST_ROUND_READS: usize = 8;
const ROUND_READS_MAX: usize = 100;
/// What a round would fetch, if its rows were like those of the last one.
const ROUND_BYTES: usize = 2 << 20;

/// Counts the slots in use.
#[derive(Default)]
pub(crate) struct ReadSlots(AtomicUsize);

/// Frees so many slots when it is dropped.
struct Taken<'a>(&'a ReadSlots, usize);

impl ReadSlots {
    /// Returns the results in order. Each read also tells how many bytes it has fetched.
    pub(crate) async fn read_all<'a, I, T, F: Future<Output = Result<(T, usize)>>>(
        &self,
        mut rest: &'a [I],
        read: impl Fn(&'a I) -> F,
    ) -> Result<Vec<T>> {
        let mut results = Vec::new();
        let mut wanted = FIRST_ROUND_READS;
        while !rest.is_empty() {
            let taken = self.take(wanted.min(rest.len()) - 1);
            let round = rest.split_off(..=taken.1).expect("no more are taken than wanted");
            let mut largest_bytes = 1;
            for (result, bytes) in try_join_all(round.iter().map(&read)).await? {
                results.push(result);
                largest_bytes = largest_bytes.max(bytes);
            }
            wanted = (ROUND_BYTES / largest_bytes).clamp(1, ROUND_READS_MAX);
        }
        Ok(results)
    }

    fn take(&self, wanted: usize) -> Taken<'_> {
        let used = self.0.update(Relaxed, Relaxed, |used| SLOTS.min(used + wanted));
        Taken(self, wanted.min(SLOTS - used))
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Relaxed);
    }
}

#[test]
fn a_round_is_limited_by_the_size_of_rows_and_by_other_calls() {
    use futures_util::FutureExt;

    for (row_bytes, others, expected) in [
        (10, 0, [FIRST_ROUND_READS, ROUND_READS_MAX]),
        (ROUND_BYTES + 1, 0, [FIRST_ROUND_READS, 1]),
        (10, SLOTS - 2, [3, 3]),
        (10, SLOTS, [1, 1]),
    ] {
        let slots = ReadSlots(others.into());
        let round_size = |(): &()| async { Ok((slots.0.load(Relaxed) - others + 1, row_bytes)) };
        let mut read = Box::pin(slots.read_all(&[(); 200], round_size));
        let sizes = core::iter::repeat_with(|| read.as_mut().now_or_never()).flatten().next();
        let sizes = sizes.unwrap().unwrap();
        assert_eq!((sizes.len(), [sizes[0], sizes[50]]), (200, expected));
        assert_eq!(slots.0.load(Relaxed), others);
    }
}
