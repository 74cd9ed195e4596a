//! A bucket sort for the keys of a batch. The upper bits of a head choose among about as many buckets as
//! there are keys, and each bucket is then sorted. It is correct for any distribution, and linear for an even
//! one.

use super::batch::Item;
use super::head::Head;
use super::scale::Scale;

/// Fewer items are sorted directly, without buckets.
const ITEMS_MIN: usize = if cfg!(test) { 4 } else { 64 };

/// The sort's working memory, reused by the next batch.
#[derive(Default)]
pub(super) struct Buffers {
    items: Vec<Item>,
    ends: Vec<u32>,
}

pub(super) fn sort(items: &mut Vec<Item>, buffers: &mut Buffers) {
    if items.len() < ITEMS_MIN {
        return items.sort_unstable();
    }
    let heads = || items.iter().map(|item| item.head().0);
    let (first, last) = (heads().min().unwrap_or(0), heads().max().unwrap_or(0));
    let scale = Scale::new(Head(first), Head(last), items.len());
    let place = |item: &Item| scale.part(item.head());

    let Buffers { items: sorted, ends } = buffers;
    ends.clear();
    ends.resize(scale.len(), 0);
    items.iter().for_each(|item| ends[place(item)] += 1);
    let mut sum = 0;
    for end in ends.iter_mut() {
        // This is the bucket's start. It advances to the bucket's end as the bucket fills.
        sum += core::mem::replace(end, sum);
    }
    assert_eq!(sum as usize, items.len(), "places for all");
    sorted.clear();
    sorted.extend_from_slice(items);
    for item in &*items {
        let end = &mut ends[place(item)];
        sorted[*end as usize] = *item;
        *end += 1;
    }
    let mut begin = 0;
    for end in ends.iter().map(|end| *end as usize) {
        if end - begin > 1 {
            sorted[begin..end].sort_unstable();
        }
        begin = end;
    }
    core::mem::swap(items, sorted);
}

#[cfg(test)]
mod tests {
    use common::Prng;

    use super::*;
    use crate::conflict::batch::What;

    #[test]
    fn like_any_other_sort() {
        let mut buffers = Buffers::default();
        for seed in 0..500 {
            let mut prng = Prng::new(seed);
            let (len, bits) = (prng.below(300), *prng.pick(&[0, 1, 4, 20, 64]));
            let mut head = || prng.next().checked_shr(64 - bits).unwrap_or(0);
            let mut items: Vec<Item> =
                (0..len as usize).map(|id| Item::new(Head(head()), What::Point, id)).collect();
            let mut expected = items.clone();
            expected.sort_unstable();
            sort(&mut items, &mut buffers);
            assert!(items == expected, "{len} heads of {bits} bits");
        }
    }
}
