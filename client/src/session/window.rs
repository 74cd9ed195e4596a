//! The congestion window, which limits the number of commits that wait for a verdict.
//!
//! ```text
//!  a verdict              grows by one; unlimited from client_in_flight_max on
//!  Overloaded, timed out  half the window or the outstanding commits, whichever is less; at least 1
//! ```
//!
//! A proxy keeps every outcome, including refusals, until the client's oldest request is settled. A session
//! that followed each refusal with another request would fill the proxy's table with refusals, and its
//! abandoned requests would stay in the proxy's queue. Source of the idea: additive increase, multiplicative
//! decrease (Chiu and Jain, 1989).

/// The limit on outstanding commit requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Window {
    /// `None`: only `client_in_flight_max` applies.
    size: Option<usize>,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { size: None }
    }

    /// Whether another request may be sent while `waiting` are outstanding.
    pub(super) fn is_open(self, waiting: usize) -> bool {
        self.size.is_none_or(|size| waiting < size)
    }

    /// Grows the window after a verdict, and lifts the limit once it reaches `in_flight_max`.
    pub(super) fn grow(&mut self, in_flight_max: u64) {
        self.size = self.size.map(|size| size + 1).filter(|size| (*size as u64) < in_flight_max);
    }

    /// Halves the window after an overload or a timeout, with `waiting` requests still outstanding.
    pub(super) fn shrink(&mut self, waiting: usize) {
        let size = self.size.map_or(waiting, |size| size.min(waiting));
        self.size = Some((size / 2).max(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_closes_by_half_and_opens_one_by_one() {
        let mut window = Window::new();
        assert!(window.is_open(1_000_000));
        window.shrink(100);
        assert!(window.is_open(49) && !window.is_open(50));
        (0..20).for_each(|_| window.shrink(100));
        assert!(window.is_open(0) && !window.is_open(1), "never shut for good");
        (0..7).for_each(|_| window.grow(8));
        assert!(window.is_open(1_000_000));
    }
}
