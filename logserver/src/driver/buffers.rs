//! Buffers for reads. Large reads use huge pages from a pool.
//!
//! Fresh memory must be zeroed although the kernel then overwrites all of it, and small pages are looked up
//! and passed to the device one by one. Without the pool, these two costs are more than half of the log
//! thread's work for a consumer that is catching up.

use common::{Lent, Pool};
use zerocopy::{FromBytes, FromZeros as _, Immutable, IntoBytes};

use super::ring::advise_huge;
use super::staging::Pages;

/// The size of a pooled buffer.
const BUFFER_BYTES: usize = 2 << 20;
/// Reads below this size, or above [`BUFFER_BYTES`], get fresh memory of their own size. A slice of a read
/// keeps the whole buffer alive while memory limits count only the requested bytes, so small reads must not
/// hold large buffers.
const KEPT_BYTES_MIN: usize = BUFFER_BYTES / 2;
/// The most unused buffers that the pool keeps.
const IDLE_MAX: usize = 8;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C, align(0x20_0000))]
pub(super) struct HugePage([u8; BUFFER_BYTES]);

const _: () = assert!(align_of::<HugePage>() == size_of::<HugePage>(), "the kernel's huge page");

pub(super) struct Buffers(Pool<Vec<HugePage>>);

/// Memory for one read. It may still hold the data of an earlier read.
pub(super) enum Buffer {
    Own(Pages),
    /// One huge page. It is in a vector because it is too large to construct on the stack.
    Kept(Lent<Vec<HugePage>>),
}

impl Default for Buffers {
    fn default() -> Self {
        Self(Pool::new(IDLE_MAX))
    }
}

impl Buffers {
    /// Returns a buffer of at least `bytes`.
    pub(super) fn take(&self, bytes: usize) -> Buffer {
        let buffer = match bytes {
            KEPT_BYTES_MIN..=BUFFER_BYTES => Buffer::Kept(self.0.take(fresh)),
            _ => Buffer::Own(Pages::zeroed(bytes)),
        };
        let room = buffer.as_ref().len();
        assert!(room >= bytes, "a buffer of {room} bytes for {bytes}");
        buffer
    }
}

fn fresh() -> Vec<HugePage> {
    let mut page = Vec::with_capacity(1);
    // The kernel chooses the page size at the first access, so the advice must come first.
    advise_huge(page.spare_capacity_mut());
    HugePage::extend_vec_zeroed(&mut page, 1).expect("there is room for one");
    page
}

impl Buffer {
    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Own(pages) => pages.bytes_mut(),
            Self::Kept(page) => page.as_mut_bytes(),
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Own(pages) => pages.bytes(),
            Self::Kept(page) => page.as_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_buffers_are_kept() {
        let buffers = Buffers::default();
        let first = buffers.take(BUFFER_BYTES - 5000);
        let first_place = first.as_ref().as_ptr();
        drop(first);
        assert_eq!(buffers.take(KEPT_BYTES_MIN).as_ref().as_ptr(), first_place);
        for odd in [1, KEPT_BYTES_MIN - 1, BUFFER_BYTES + 1] {
            let room = buffers.take(odd).as_ref().len();
            assert!(room - odd < 4096, "{odd} bytes get their own size");
        }
        assert_eq!(buffers.0.idle(), 1);
    }
}
