//! Checks of the source tree.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod layers;
mod levels;
mod tidy;
mod words;
