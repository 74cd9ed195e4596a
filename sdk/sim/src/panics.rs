//! Finds out where a run panicked, and keeps the panics of a search out of the test's output.

use core::cell::RefCell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// Set while this thread is inside a run.
    static WATCH: RefCell<Option<Watch>> = const { RefCell::new(None) };
}

struct Watch {
    prints: bool,
    location: Option<String>,
}

/// Ends the watch even if the run unwinds.
struct Guard;

/// Calls `run`, and returns the location of its last panic. Other threads' panics are not affected.
pub(crate) fn locate<T>(prints: bool, run: impl FnOnce() -> T) -> (T, Option<String>) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let prints = WATCH.try_with(|watch| {
                let mut watch = watch.borrow_mut();
                let Some(watch) = watch.as_mut() else { return true };
                watch.location = info.location().map(ToString::to_string);
                watch.prints
            });
            if prints.unwrap_or(true) {
                previous(info);
            }
        }));
    });
    WATCH.set(Some(Watch { prints, location: None }));
    let _guard = Guard;
    (run(), WATCH.take().and_then(|watch| watch.location))
}

impl Drop for Guard {
    fn drop(&mut self) {
        WATCH.take();
    }
}
