//! Whether the node's memory is flat: samples of one age are compared, since a life begins small.
//!
//! ```text
//!  rss   /''''''|  /''''''|  /''''''|      lives of the node
//!       /       | /       | /       |
//!       ^ age 0   ^ age 0   ^ age 0        ages in steps of AGE_STEP
//!       '- first third -'  '- last third -'
//! ```
//!
//! For each age that both thirds have seen: median of the last over median of the first; then the median of
//! those. Samples from before the time at which the node's own windows are full don't count.

use std::time::Duration;

/// Ages within one step are the same.
const AGE_STEP: Duration = Duration::from_secs(10);
/// Samples that are kept; a longer run keeps the first so many.
const SAMPLES_MAX: usize = 1 << 20;

/// The node's memory at one time.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    /// Since the run began.
    pub(super) at: Duration,
    /// Since the node started.
    pub(super) age: Duration,
    pub(super) rss_bytes: u64,
}

/// All samples of a run.
#[derive(Default)]
pub(super) struct Memory {
    samples: Vec<Sample>,
}

impl Memory {
    pub(super) fn add(&mut self, sample: Sample) {
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push(sample);
        }
    }

    pub(super) fn max_bytes(&self) -> u64 {
        self.samples.iter().map(|sample| sample.rss_bytes).max().unwrap_or(0)
    }

    /// The median of each minute; of one without a sample there is none.
    pub(super) fn by_minute(&self) -> Vec<u64> {
        let minute = |sample: &Sample| sample.at.as_secs() / 60;
        let minutes = self.samples.chunk_by(|one, next| minute(one) == minute(next));
        minutes.filter_map(|samples| median(samples.iter())).collect()
    }

    /// How much larger it is at the end than at the beginning, at the same age; none when no age was seen in
    /// both thirds.
    pub(super) fn last_over_first(&self, settled: Duration, end: Duration) -> Option<f64> {
        let third = end.saturating_sub(settled) / 3;
        let step = |sample: &Sample| sample.age.as_secs() / AGE_STEP.as_secs();
        let within = |from: Duration, to: Duration| {
            self.samples.iter().filter(move |sample| sample.at >= from && sample.at <= to)
        };
        let (first, last) = (within(settled, settled + third), within(end - third, end));
        let of = |all: &mut dyn Iterator<Item = &Sample>, age: u64| {
            let all: Vec<Sample> = all.filter(|sample| step(sample) == age).copied().collect();
            median(all.iter())
        };
        let ages = first.clone().map(step).max()?;
        let ratios = (0..=ages).filter_map(|age| {
            let (before, after) = (of(&mut first.clone(), age)?, of(&mut last.clone(), age)?);
            Some(after as f64 / before.max(1) as f64)
        });
        let mut ratios: Vec<f64> = ratios.collect();
        ratios.sort_by(f64::total_cmp);
        ratios.get(ratios.len() / 2).copied()
    }
}

fn median<'a>(samples: impl Iterator<Item = &'a Sample>) -> Option<u64> {
    let mut all: Vec<u64> = samples.map(|sample| sample.rss_bytes).collect();
    all.sort_unstable();
    all.get(all.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lives of two minutes that grow by 1 a second, and by `growth` from one to the next.
    fn memory(growth: u64) -> Memory {
        let mut memory = Memory::default();
        for at in (0..720).step_by(2) {
            let (life, age) = (at / 120, at % 120);
            let rss_bytes = 1000 + age + growth * life;
            let (at, age) = (Duration::from_secs(at), Duration::from_secs(age));
            memory.add(Sample { at, age, rss_bytes });
        }
        memory
    }

    #[test]
    fn growth_within_a_life_is_no_growth() {
        let end = Duration::from_secs(720);
        assert_eq!(memory(0).last_over_first(Duration::ZERO, end), Some(1.0));
        let grown = memory(100).last_over_first(Duration::ZERO, end).unwrap();
        assert!(1.3 < grown && grown < 1.4, "{grown}: 4 lives of 100 on about 1060");
        assert_eq!(memory(0).last_over_first(end, end), None);
        assert_eq!(Memory::default().last_over_first(Duration::ZERO, end), None);
    }

    #[test]
    fn each_minute_has_its_median() {
        let minutes = memory(0).by_minute();
        assert_eq!((minutes.len(), minutes[0], minutes[1]), (12, 1030, 1090));
    }
}
