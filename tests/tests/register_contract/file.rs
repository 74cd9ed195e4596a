//! The register file: damage, replacement, and sharing it with a build that does not mirror.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use common::register::{REGISTER_BYTES_MAX, RegisterOutcome};
use millrace::register::{FileRegister, Register, RegisterOptions, RegisterUrl, replace};
use tempfile::TempDir;
use tests::run;

use super::{cas, read, written};

const SLOT: usize = 256 << 10;

fn shared() -> (TempDir, PathBuf, Register) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("register");
    let options = RegisterOptions::new(RegisterUrl::SharedFile(path.clone()));
    (directory, path, Register::open(&options, Path::new("")).unwrap())
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset as u64).unwrap();
}

/// The only bytes that a build without mirroring writes and accepts for a revision, and their offset.
fn home_slot(revision: u64, value: &[u8]) -> (usize, Vec<u8>) {
    let head = [&revision.to_le_bytes()[..], &(value.len() as u32).to_le_bytes()].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), value).to_le_bytes();
    (revision as usize % 2 * SLOT, [b"MRREGST1", &head[..], &checksum, value].concat())
}

#[test]
fn a_completed_write_survives_damage_to_either_slot() {
    let (_directory, path, mut register) = shared();
    run(async {
        for revision in 1..=3 {
            let value = Bytes::from(format!("v{revision}"));
            assert_eq!(cas(&mut register, revision - 1, &value).await, written(revision));
            let (_, intact) = home_slot(revision, &value);
            for slot in [0, SLOT] {
                let flips = intact.iter().enumerate().map(|(at, byte)| (at, vec![!byte]));
                for (at, damage) in flips.chain([(0, vec![0; SLOT])]) {
                    overwrite(&path, slot + at, &damage);
                    assert_eq!(read(&mut register).await, (revision, value.clone()), "{slot}+{at}");
                    overwrite(&path, slot, &intact);
                }
            }
        }
    });
}

#[test]
fn writers_with_and_without_mirroring_take_turns() {
    let (_directory, path, mut register) = shared();
    run(async {
        for (revision, mirrors) in (1..).zip([false, false, true, false, true, true, false]) {
            let value = Bytes::from(format!("v{revision}"));
            let (offset, slot) = home_slot(revision, &value);
            if mirrors {
                assert_eq!(cas(&mut register, revision - 1, &value).await, written(revision));
            } else {
                overwrite(&path, offset, &slot[..20]);
                assert_eq!(read(&mut register).await.0, revision - 1, "a torn write");
                overwrite(&path, offset, &slot);
            }
            let stored = fs::read(&path).unwrap();
            assert!(stored.len() == 2 * SLOT && stored[offset..].starts_with(&slot));
            assert_eq!(read(&mut register).await, (revision, value));
            FileRegister::open(&path).unwrap();
            assert!(fs::read(&path).unwrap() == stored, "reading changes nothing");
        }
    });
}

#[test]
fn an_unreadable_file_is_refused_by_name_and_can_be_replaced() {
    let (directory, path, mut register) = shared();
    run(async {
        assert_eq!(cas(&mut register, 0, b"one").await, written(1));
        let intact = fs::read(&path).unwrap();
        let truncated = [1, 25, SLOT, SLOT + 25].map(|length| intact[..length].to_vec());
        for (number, damaged) in (1..).zip(truncated.into_iter().chain([vec![0xff; 2 * SLOT]])) {
            fs::write(&path, &damaged).unwrap();
            let error = FileRegister::open(&path).unwrap_err().to_string();
            assert!(error.starts_with("corrupt_register: "), "{error}");
            assert_eq!(cas(&mut register, 0, b"no").await, RegisterOutcome::Unavailable(error));
            let options = RegisterOptions::default();
            let kept =
                replace(&options, directory.path(), "new".into()).await.unwrap().kept.unwrap();
            assert!(kept.ends_with(format!("register.replaced-{number}")));
            assert!(fs::read(kept).unwrap() == damaged);
            assert_eq!(read(&mut register).await, (1, "new".into()));
        }
    });
}

#[test]
fn a_missing_readable_or_exhausted_file_can_be_replaced() {
    let (_directory, path, mut register) = shared();
    let options = RegisterOptions::new(RegisterUrl::SharedFile(path.clone()));
    let store = |value| replace(&options, Path::new(""), value);
    run(async {
        fs::remove_file(&path).unwrap();
        assert!(matches!(cas(&mut register, 0, b"no").await, RegisterOutcome::Unavailable(_)));
        assert_eq!(store("one".into()).await.unwrap().kept, None);
        let before = fs::read(&path).unwrap();
        assert!(fs::read(store("two".into()).await.unwrap().kept.unwrap()).unwrap() == before);
        assert!(store(vec![0; REGISTER_BYTES_MAX + 1].into()).await.is_err());
        assert_eq!(read(&mut register).await, (2, "two".into()));
        let (offset, slot) = home_slot(u64::MAX, b"last");
        overwrite(&path, offset, &slot);
        assert!(matches!(
            cas(&mut register, u64::MAX, b"no").await,
            RegisterOutcome::Unavailable(_)
        ));
        assert_eq!(store("three".into()).await.unwrap().revision.0, 1);
    });
}
