//! A stopped deployment with every kind of file, prepared once and copied for each test case.
//!
//! ```text
//! first run    compressed blocks, cursors, a trim, condensed segments; clean stop; backup
//! second run   a full sealed segment, two more trims, a partly filled active segment; the chosen stop
//! ```

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::durability::deployment::{Deployment, Stop};
use crate::durability::layout::{Layout, is_compacted, segment_file};
use crate::durability::model::{ALL, BULK, KEPT, Model};

/// A single node may lose the commits of the last second before SIGKILL to damage without noticing.
/// The guarantee is stated in time, so this is a sleep: that second, and another as a margin.
const DETECTION_WINDOW: Duration = Duration::from_secs(2);

/// A commit, and a copy of all data from just after it, when its segment was still active.
pub(crate) struct Checkpoint {
    pub(crate) version: u64,
    pub(crate) data: TempDir,
}

pub(crate) struct Template {
    pub(crate) replicas: u64,
    /// The node to damage.
    pub(crate) victim: u64,
    pub(crate) model: Model,
    /// The data after the final stop.
    pub(crate) data: TempDir,
    /// The data between the two runs.
    pub(crate) backup: TempDir,
    /// In the middle of a condensed segment of the victim.
    pub(crate) compacted: Checkpoint,
    /// In the middle of its last sealed segment.
    pub(crate) sealed: Checkpoint,
    /// In the middle of its active segment.
    pub(crate) active: Checkpoint,
}

impl Template {
    pub(crate) fn prepare(binary: &Path, replicas: u64, stop: Stop) -> Self {
        let nodes = &mut Deployment::new(replicas);
        (nodes.server, nodes.client) = (binary.to_owned(), binary.to_owned());
        // With two replicas, node 3 holds the system streams, the bulk stream and two of the others.
        let victim = if replicas == 1 { 1 } else { 3 };
        let directory = nodes.directory(victim);
        let segment_of = |version| Layout::read(&directory).frame(version).segment;
        // Fills the victim's active segment and takes a checkpoint early in the next one.
        let checkpoint = |nodes: &mut Deployment, model: &mut Model, streams| {
            let segment = segment_of(model.write(nodes, streams, 1).unwrap());
            while segment_of(model.write(nodes, streams, 3).unwrap()) == segment {}
            Checkpoint { version: model.write(nodes, streams, 2).unwrap(), data: nodes.save() }
        };

        nodes.knobs = &[
            "packed_block_bytes_min=256",
            "condense_ms=20",
            "tail_bytes_max=4096",
            "watch_ms=1000",
        ];
        nodes.start_all().unwrap();
        let mut model = Model::create(nodes);
        model.write_with_header(nodes, "events");
        let compacted = checkpoint(nodes, &mut model, ALL);
        model.advance_cursor(nodes, "rows", "slow");
        model.advance_cursor(nodes, "rows", "fast");
        model.write(nodes, ALL, 14).unwrap();
        let segment = segment_of(compacted.version);
        model.trim(nodes, BULK, 4);
        let is_done =
            |_: &mut _| Ok(segment_file(&directory, segment).is_some_and(|f| is_compacted(&f)));
        nodes.wait_until("the segment is condensed", is_done).unwrap();
        nodes.wait_until_settled().unwrap();
        nodes.stop_all(Stop::Clean);
        let backup = nodes.save();

        // Rare heartbeats, so that the last flush holds a commit and not an empty batch.
        nodes.knobs = &["condense_ms=0", "heartbeat_ms=4000", "watch_ms=1000"];
        nodes.start_all().unwrap();
        let sealed = checkpoint(nodes, &mut model, KEPT);
        model.advance_cursor(nodes, "rows", "fast");
        model.assert_exact(nodes);
        let active = checkpoint(nodes, &mut model, KEPT);
        // Two trims rewrite both meta slots.
        model.trim(nodes, BULK, 3);
        model.trim(nodes, BULK, 2);
        // The witness must differ from the checkpoint's too, if this release writes one.
        let witness = || fs::read(directory.join("log/witness")).ok();
        let earlier = fs::read(active.data.path().join(format!("node-{victim}/log/witness"))).ok();
        let is_rewritten = |_: &mut _| Ok(earlier.is_none() || witness() != earlier);
        nodes.wait_until("the witness is rewritten", is_rewritten).unwrap();
        nodes.wait_until_settled().unwrap();
        let last = model.write(nodes, KEPT, 3).unwrap();
        if (replicas, stop) == (1, Stop::Kill) {
            thread::sleep(DETECTION_WINDOW);
        }
        nodes.stop_all(stop);
        assert_eq!(segment_of(active.version), segment_of(last), "the active segment filled up");
        Self { replicas, victim, model, data: nodes.save(), backup, compacted, sealed, active }
    }

    /// A stopped deployment with a copy of the data.
    pub(crate) fn deploy(&self) -> Deployment {
        Deployment::restore(self.replicas, self.data.path())
    }
}
