//! Small data structures and algorithms that several roles use.

pub(crate) mod backoff;
pub(crate) mod deque_map;
pub(crate) mod gather;
pub(crate) mod memory;
pub(crate) mod ordered;
pub(crate) mod pool;
pub(crate) mod prng;
pub(crate) mod varint;
