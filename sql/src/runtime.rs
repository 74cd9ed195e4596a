//! The clocks and random numbers of sessions. Unit tests take them from the simulator.

#[cfg(test)]
pub(crate) use millrace_sim::runtime::{Instant, has_bug, now_us, random, sleep, timeout};
#[cfg(not(test))]
pub(crate) use tokio::time::{Instant, sleep, timeout};

/// The wall clock.
#[cfg(not(test))]
pub(crate) fn now_us() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as i64)
}

/// Each statement needs some, so one system call serves many.
#[cfg(not(test))]
pub(crate) fn random<const N: usize>() -> [u8; N] {
    thread_local!(static UNUSED: core::cell::RefCell<Vec<u8>> = Default::default());
    UNUSED.with_borrow_mut(|unused| {
        core::array::from_fn(|_| {
            if unused.is_empty() {
                unused.extend(passwords::random_bytes::<1024>());
            }
            unused.pop().expect("it has been filled")
        })
    })
}

/// Injected bugs test the simulation's oracle.
#[cfg(not(test))]
pub(crate) const fn has_bug(_: &str) -> bool {
    false
}
