//! A pool that reuses large buffers.
//!
//! ```text
//!  pool --take--> `Lent`: filled, passed on --last use dropped--> pool, or freed when it is full
//!       '- empty: a fresh one
//! ```
//!
//! Fresh memory costs a fault for each page, and allocators return large buffers to the kernel as soon as
//! they are freed. Without the pool, a consumer that catches up spends a third of its time on that.

use core::mem;
use core::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

/// The idle buffers. A clone refers to the same pool.
#[derive(Debug)]
pub struct Pool<T>(Arc<Idle<T>>);

#[derive(Debug)]
struct Idle<T> {
    pieces: Mutex<Vec<T>>,
    pieces_max: usize,
}

/// A buffer that returns to its pool when it is dropped. The default value has no pool, and is freed.
#[derive(Debug, Default)]
pub struct Lent<T: Default> {
    piece: T,
    pool: Option<Pool<T>>,
}

impl<T> Clone for Pool<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Default> Pool<T> {
    /// An empty pool that keeps up to `idle_max` idle buffers, and frees any further ones.
    #[must_use]
    pub fn new(idle_max: usize) -> Self {
        let pieces = Mutex::new(Vec::with_capacity(idle_max));
        Self(Arc::new(Idle { pieces, pieces_max: idle_max }))
    }

    /// The most recently returned buffer, or a fresh one. It may still contain old data.
    pub fn take(&self, fresh: impl FnOnce() -> T) -> Lent<T> {
        let piece = self.with_idle(Vec::pop).unwrap_or_else(fresh);
        Lent { piece, pool: Some(self.clone()) }
    }

    /// The number of idle buffers.
    #[must_use]
    pub fn idle(&self) -> usize {
        self.with_idle(|pieces| pieces.len())
    }

    fn put_back(&self, piece: T) {
        // A buffer that does not fit is freed after the lock is released.
        let _full = self.with_idle(|pieces| {
            if pieces.len() < self.0.pieces_max {
                pieces.push(piece);
                return None;
            }
            Some(piece)
        });
    }

    fn with_idle<R>(&self, change: impl FnOnce(&mut Vec<T>) -> R) -> R {
        change(&mut self.0.pieces.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<T: Default + AsRef<[u8]>> AsRef<[u8]> for Lent<T> {
    fn as_ref(&self) -> &[u8] {
        self.piece.as_ref()
    }
}

impl<T: Default> Deref for Lent<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.piece
    }
}

impl<T: Default> DerefMut for Lent<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.piece
    }
}

impl<T: Default> Drop for Lent<T> {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            pool.put_back(mem::take(&mut self.piece));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_come_back_and_no_more_are_kept_than_the_limit() {
        let pool = Pool::<Vec<u8>>::new(2);
        let fresh = || Vec::with_capacity(100);
        let place = |piece: &Lent<Vec<u8>>| piece.as_ptr();
        let first = pool.take(fresh);
        let first_place = place(&first);
        assert_ne!(place(&pool.take(fresh)), first_place, "it is in use");
        drop(first);
        assert_eq!(place(&pool.take(fresh)), first_place, "the last one that came back");
        let many: Vec<_> = (0..5).map(|_| pool.take(fresh)).collect();
        drop(many);
        assert_eq!(pool.idle(), 2);
    }
}
