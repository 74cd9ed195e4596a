//! Lower bounds on the age of versions, measured without a wall clock.
//!
//! A version that was seen committed is at least as old as the monotonic time since then, and so is every
//! earlier one. Neither commit times nor distances between versions prove an age: both can jump.
//!
//! Encoded, little-endian:
//!
//! ```text
//! magic "MRAG" 4 | format 4 | samples, oldest first: version 8, age in ns 8 | crc32c of all before 4
//! ```

use core::time::Duration;

use bytes::{Buf, BufMut};

use crate::{Code, Refusal, Time, Version, WallTime};

const MAGIC: &[u8] = b"MRAG";
const FORMAT: u32 = 1;
const SAMPLE_BYTES: usize = 16;
/// Thinning leaves gaps of at most an age divided by this, so the sample count grows logarithmically.
const PRECISION: u64 = 64;

/// Committed versions with their least age, as of the latest observation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VersionAges {
    /// Versions ascend and ages descend.
    samples: Vec<Sample>,
    observed_at: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Sample {
    version: Version,
    age_ns: u64,
}

impl VersionAges {
    /// Records a read version. `now` must be read after the version has arrived.
    pub fn observe(&mut self, now: Time, committed: Version) {
        let before = self.observed_at.replace(now).unwrap_or(now);
        let elapsed_ns = now.0.saturating_sub(before.0);
        let mut kept: Vec<Sample> = Vec::with_capacity(self.samples.len() + 1);
        // Higher versions belong to a log that was rolled back, and may be assigned again.
        for sample in self.samples.iter().filter(|sample| sample.version <= committed) {
            let age_ns = sample.age_ns.saturating_add(elapsed_ns);
            if let [.., older, _] = kept[..]
                && older.age_ns.saturating_sub(age_ns) <= age_ns / PRECISION
            {
                kept.pop();
            }
            kept.push(Sample { age_ns, ..*sample });
        }
        if kept.last().is_none_or(|last| last.version < committed) {
            kept.push(Sample { version: committed, age_ns: 0 });
        }
        self.samples = kept;
    }

    /// The highest version that is certainly older than `age`; zero if none is.
    #[must_use]
    pub fn older_than(&self, age: Duration) -> Version {
        let count =
            self.samples.partition_point(|sample| Duration::from_nanos(sample.age_ns) > age);
        self.samples[..count].last().map_or(Version::ZERO, |sample| sample.version)
    }

    /// The least age of a committed version.
    #[doc(hidden)]
    #[must_use]
    pub fn age_of(&self, version: Version) -> Duration {
        let next = self.samples.get(self.samples.partition_point(|of| of.version < version));
        Duration::from_nanos(next.map_or(0, |sample| sample.age_ns))
    }

    /// The bytes to store.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32_le(FORMAT);
        for sample in &self.samples {
            bytes.put_u64_le(sample.version.0);
            bytes.put_u64_le(sample.age_ns);
        }
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }

    /// Reads stored ages. The time until the next observation does not count: nothing measured it.
    ///
    /// # Errors
    /// [`Code::Corrupt`] for damaged bytes, [`Code::Unsupported`] for an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let checked = bytes.split_last_chunk::<4>();
        let checked = checked.filter(|(body, sum)| crc32c::crc32c(body).to_le_bytes() == **sum);
        let parts =
            checked.and_then(|(body, _)| body.strip_prefix(MAGIC)?.split_first_chunk::<4>());
        let (format, samples) =
            parts.ok_or_else(|| Refusal::new(Code::Corrupt, "checksum mismatch"))?;
        let format = u32::from_le_bytes(*format);
        if format != FORMAT {
            let detail = format!("format {format}; this build reads format {FORMAT}");
            return Err(Refusal::new(Code::Unsupported, detail));
        }
        let sample = |mut raw: &[u8]| Sample {
            version: Version(raw.get_u64_le()),
            age_ns: raw.get_u64_le(),
        };
        Ok(Self {
            samples: samples.chunks_exact(SAMPLE_BYTES).map(sample).collect(),
            observed_at: None,
        })
    }
}

/// The time between two commits, where no measured age is at hand. It is the lower of two estimates, because
/// wall clocks can jump, and versions (one per microsecond) skip ahead in a recovery.
#[must_use]
pub fn elapsed(from: (Version, WallTime), to: (Version, WallTime)) -> Duration {
    Duration::from_micros(to.0.0.saturating_sub(from.0.0).min(to.1.0.saturating_sub(from.1.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(ages: &mut VersionAges, second: u64, version: u64) {
        ages.observe(Time::ZERO.plus(Duration::from_secs(second)), Version(version));
    }

    #[test]
    fn thinning_never_overstates_an_age_and_stays_close() {
        const END: u64 = 20_000;
        let mut ages = VersionAges::default();
        (1..=END).for_each(|second| observe(&mut ages, second, second));
        assert!(ages.samples.len() < 800, "{} samples", ages.samples.len());
        for age in 0..END {
            let real = END - ages.older_than(Duration::from_secs(age)).0;
            assert!(real > age && real <= age + 1 + age / PRECISION, "{real} s for {age} s");
        }
    }

    #[test]
    fn ages_survive_a_restart_but_not_damage_or_a_rollback_of_the_log() {
        let mut ages = VersionAges::default();
        observe(&mut ages, 0, 10);
        observe(&mut ages, 60, 20);
        let bytes = ages.encode();
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 2;
            for bad in [&flipped[..], &bytes[..at], &vec![0; at][..]] {
                assert_eq!(VersionAges::decode(bad).unwrap_err().code(), Code::Corrupt);
            }
        }
        let mut ages = VersionAges::decode(&bytes).unwrap();
        let older =
            |ages: &VersionAges| [5, 65, 75].map(|age| ages.older_than(Duration::from_secs(age)).0);
        observe(&mut ages, 9_000, 1 << 40);
        assert_eq!(older(&ages), [10, 0, 0]);
        observe(&mut ages, 9_010, 1 << 41);
        assert_eq!(older(&ages), [1 << 40, 10, 0]);
        observe(&mut ages, 9_010, 15);
        assert_eq!(older(&ages), [10, 10, 0]);
    }
}
