//! Limits the events about one subject, so that a flapping node or a repeating recovery cannot flood the log.
//!
//! The last event that was held back is logged when the window ends, so the log ends on the true state.

use std::collections::BTreeMap;

use super::Event;

/// Events about one subject that are logged at once, in each window.
const BURST_MAX: u64 = 10;
const WINDOW_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    now_ms: u64,
    /// By subject and node.
    windows: BTreeMap<(&'static str, Option<String>), Window>,
    due: Vec<Event>,
}

#[derive(Debug)]
struct Window {
    ends_ms: u64,
    count: u64,
    held: Option<Event>,
}

impl Throttle {
    pub(super) fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        for (_, window) in self.windows.extract_if(.., |_, window| window.ends_ms <= now_ms) {
            let suppressed = window.count.checked_sub(BURST_MAX + 1).filter(|count| *count > 0);
            self.due.extend(window.held.map(|event| Event { suppressed, ..event }));
        }
    }

    pub(super) fn push(&mut self, subject: &'static str, event: Event) {
        let new = Window { ends_ms: self.now_ms + WINDOW_MS, count: 0, held: None };
        let window = self.windows.entry((subject, event.node.clone())).or_insert(new);
        window.count += 1;
        if window.count <= BURST_MAX {
            self.due.push(event);
        } else {
            window.held = Some(event);
        }
    }

    pub(super) fn take_due(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.due)
    }
}
