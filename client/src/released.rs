//! Released names of items that have been renamed. They keep working, and are hidden from the documentation.

pub use crate::async_client as face;
