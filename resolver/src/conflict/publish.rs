//! Records a batch's writes in the key log, the hash table and the runs.

use std::sync::Arc;

use super::ConflictSet;
use super::batch::{Layout, What};
use super::keylog::KeyRef;
use super::packed::Packed;
use super::run::{Entry, Kind, Run};
use super::window::Seq;

impl ConflictSet {
    /// Records the writes of the committed transactions of batch `seq`.
    pub(super) fn publish(&mut self, layout: &mut Layout<'_>, seq: Seq) {
        self.publish_gaps(layout, seq);
        let points = self.publish_points(layout, seq);
        self.points.push(seq, points, self.log.end());
    }

    /// Records the union of the ranges that the batch wrote, as a run of gaps.
    fn publish_gaps(&mut self, layout: &Layout<'_>, seq: Seq) {
        let committed = layout.ranges.iter().filter(|range| range.is_committed).count();
        if committed == 0 {
            return;
        }
        let mut entries: Vec<Entry> = Vec::with_capacity(committed * 2);
        let (mut depth, mut last_key): (u32, &[u8]) = (0, &[]);
        for item in &layout.items {
            let what = item.what();
            if !matches!(what, What::WriteBegin | What::WriteEnd)
                || !layout.ranges[item.id()].is_committed
            {
                continue;
            }
            if what == What::WriteBegin {
                depth += 1;
            } else {
                depth -= 1;
            }
            let boundary = match (what, depth) {
                (What::WriteBegin, 1) => seq,
                (What::WriteEnd, 0) => Seq::NONE,
                _ => continue,
            };
            let (head, key) = (item.head(), layout.key(*item));
            // Adjacent ranges are joined, with no boundary between them.
            if entries.last().is_some_and(|last| last.head == head) && last_key == key {
                entries.pop();
                continue;
            }
            let at = if head.is_exact() {
                KeyRef::default()
            } else {
                self.log.append(key, 0, seq).into()
            };
            entries.push(Entry { head, seq: boundary, key: at });
            last_key = key;
        }
        assert_eq!(depth, 0, "{depth} written ranges have no end");
        let run = Run::of_batch(Kind::Gaps, Arc::clone(&self.encoding), seq, entries);
        self.gap_runs.push(run, &self.log, &self.window);
    }

    /// Records the points that the batch wrote, in key order. Returns their number.
    fn publish_points(&mut self, layout: &mut Layout<'_>, seq: Seq) -> usize {
        if layout.written_points == 0 {
            return 0;
        }
        if !layout.reads_ranges {
            layout.sort_written(&self.encoding);
        }
        self.points.fit(layout.written_points, self.log.end());
        let mut keys = core::mem::take(&mut self.scratch.written);
        keys.clear();
        let points = layout.items.iter().filter(|item| item.what() == What::Point);
        let written = points.map(|item| (item.head(), &layout.accesses[item.id()]));
        let written = written.filter(|(_, access)| access.is_written);
        let lines = written.clone().map(|(_, access)| self.points.touch(access.hash));
        core::hint::black_box(lines.fold(0, |sum, line| sum ^ line));
        keys.extend(written.map(|(head, access)| {
            (head, self.points.write(access.hash, access.key, seq, &mut self.log))
        }));
        if !keys.is_empty() {
            let encoding = Arc::clone(&self.encoding);
            self.point_runs.push_packed(Packed::new(encoding, seq, &keys));
        }
        let count = keys.len();
        self.scratch.written = keys;
        count
    }
}
