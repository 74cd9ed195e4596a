//! The names under which replaced logs are kept.

use std::path::{Path, PathBuf};
use std::{fs, io};

pub(crate) fn kept_path(log: &Path, number: u64) -> PathBuf {
    log.with_added_extension(format!("damaged-{number}"))
}

/// The highest N of `log.damaged-N`, or 0.
pub(crate) fn last_number(log: &Path) -> io::Result<u64> {
    let mut last = 0;
    for entry in fs::read_dir(log.parent().unwrap_or(log))? {
        let path = entry?.path();
        let number = path.extension().and_then(|of| of.to_str()?.strip_prefix("damaged-"));
        if path.file_stem() == log.file_name() {
            last = last.max(number.and_then(|number| number.parse::<u32>().ok()).unwrap_or(0));
        }
    }
    Ok(u64::from(last))
}
