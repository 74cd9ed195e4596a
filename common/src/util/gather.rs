//! Collects the responses of several targets until there are enough.

use std::collections::BTreeMap;

/// The effect of one response on a `Gather`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Gathered {
    /// It counted; more are needed.
    Waiting,
    /// It counted, and now there are enough. Returned only once.
    Enough,
    /// It counted, though there were enough before.
    More,
    /// The sender is not a target, or has already responded.
    Ignored,
}

/// The targets, their responses, and the number of responses needed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gather<K: Ord, R> {
    answers: BTreeMap<K, Option<R>>,
    enough: usize,
}

impl<K: Ord + Copy, R> Gather<K, R> {
    /// Waits for responses from `enough` of `targets`.
    pub fn new(targets: impl IntoIterator<Item = K>, enough: usize) -> Self {
        let answers: BTreeMap<K, Option<R>> =
            targets.into_iter().map(|target| (target, None)).collect();
        assert!(enough <= answers.len(), "{enough} of {} can never answer", answers.len());
        Self { answers, enough }
    }

    /// Records a response.
    pub fn answer(&mut self, from: K, answer: R) -> Gathered {
        let before = self.answered_count();
        match self.answers.get_mut(&from) {
            Some(slot @ None) => *slot = Some(answer),
            _ => return Gathered::Ignored,
        }
        match (before + 1).cmp(&self.enough) {
            core::cmp::Ordering::Less => Gathered::Waiting,
            core::cmp::Ordering::Equal => Gathered::Enough,
            core::cmp::Ordering::Greater => Gathered::More,
        }
    }

    /// The targets that have not responded.
    pub fn silent(&self) -> impl Iterator<Item = K> + '_ {
        self.answers.iter().filter(|(_, answer)| answer.is_none()).map(|(target, _)| *target)
    }

    /// The targets that have responded, with their responses.
    pub fn answered(&self) -> impl Iterator<Item = (K, &R)> + '_ {
        self.answers.iter().filter_map(|(target, answer)| Some((*target, answer.as_ref()?)))
    }

    /// The number of responses.
    #[must_use]
    pub fn answered_count(&self) -> usize {
        self.answers.values().filter(|answer| answer.is_some()).count()
    }

    /// Whether there are enough responses.
    #[must_use]
    pub fn is_enough(&self) -> bool {
        self.answered_count() >= self.enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enough_is_said_once_and_repeats_do_not_count() {
        let mut gather = Gather::new([1, 2, 3], 2);
        assert_eq!(gather.answer(1, 'a'), Gathered::Waiting);
        assert_eq!(gather.answer(1, 'a'), Gathered::Ignored);
        assert_eq!(gather.answer(9, 'a'), Gathered::Ignored);
        assert!(!gather.is_enough());
        assert_eq!(gather.answer(3, 'c'), Gathered::Enough);
        assert_eq!(gather.silent().collect::<Vec<_>>(), [2]);
        assert_eq!(gather.answer(2, 'b'), Gathered::More);
        assert_eq!(gather.answered().map(|(_, r)| *r).collect::<String>(), "abc");
    }
}
