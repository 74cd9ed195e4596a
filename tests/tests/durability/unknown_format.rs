//! An intact structure of a newer format is not damage: the node must halt and leave the log untouched.

use tests::binary;

use crate::durability::deployment::{Failure, Stop};
use crate::durability::layout::{Layout, Location, PAGE_BYTES, changes, tree};
use crate::durability::template::Template;

const FORMAT: u16 = 99;

type Locate = fn(&Layout, &Template) -> Location;

const STRUCTURES: &[(&str, Locate)] = &[
    ("active segment header", |log, template| log.header(template.active.version)),
    ("sealed segment header", |log, template| log.header(template.sealed.version)),
    ("middle frame", |log, template| log.frame_head(template.active.version)),
    ("last frame", |log, _| log.frame_head(log.last_version())),
    ("footer", |log, template| log.footer(template.sealed.version)),
    ("newer meta slot", |log, _| {
        let [_, newer] = log.meta_slots();
        newer
    }),
];

fn check(replicas: u64, stop: Stop) {
    let template = Template::prepare(binary(), replicas, stop);
    let mut failed = String::new();
    for (name, locate) in STRUCTURES {
        let mut nodes = template.deploy();
        let directory = nodes.directory(template.victim);
        locate(&Layout::read(&directory), &template).edit(|file, at| set_format(&mut file[at..]));
        let log = directory.join("log");
        let before = tree(&log);
        let halt = match nodes.start_all() {
            Err(Failure::Halted(id)) => Some((id, nodes.take_halt(id))),
            _ => None,
        };
        nodes.stop_all(Stop::Kill);
        let changed = changes(&log, &before);
        let changed: Vec<_> = changed.iter().filter_map(|path| path.file_name()).collect();
        if halt != Some((template.victim, "unknown_format".to_owned())) || !changed.is_empty() {
            failed +=
                &format!("\n=== {name}: halt {halt:?}, changed {changed:?}\n{}", nodes.logs());
        }
    }
    assert!(failed.is_empty(), "{failed}");
}

/// Changes the format of the structure at the start of `bytes`, which extend to the end of the file.
fn set_format(bytes: &mut [u8]) {
    let checksum = patch(bytes, 8, &FORMAT.to_le_bytes());
    if bytes.starts_with(b"MRFT") {
        // The trailer repeats the footer's checksum.
        let trailer = bytes.len() - PAGE_BYTES;
        patch(&mut bytes[trailer..], 12, &checksum);
    }
}

/// Overwrites a field, then updates and returns the checksum. The old checksum tells the structure's length.
fn patch(structure: &mut [u8], at: usize, field: &[u8]) -> [u8; 4] {
    let checksum = |bytes: &[u8]| crc32c::crc32c(&bytes[8..]).to_le_bytes();
    let end = (12..=PAGE_BYTES).find(|end| checksum(&structure[..*end]) == structure[4..8]);
    structure[at..at + field.len()].copy_from_slice(field);
    let updated = checksum(&structure[..end.expect("an intact structure of at most a page")]);
    structure[4..8].copy_from_slice(&updated);
    updated
}

#[test]
fn a_single_node_halts_after_a_clean_stop() {
    check(1, Stop::Clean);
}

#[test]
fn a_single_node_halts_after_sigkill() {
    check(1, Stop::Kill);
}

#[test]
fn a_replica_halts_instead_of_rebuilding_its_log() {
    check(3, Stop::Kill);
}
