//! A directory's files, collected in memory so that nothing is written before all input is checked.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use common::durable;

use crate::cli::exit::Failure;

const PUBLIC_MODE: u32 = 0o644;
const SECRET_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// Contents and modes by relative path.
#[derive(Default)]
pub(in crate::cli) struct Files(BTreeMap<PathBuf, (Vec<u8>, u32)>);

impl Files {
    pub(in crate::cli) fn add(&mut self, path: impl Into<PathBuf>, bytes: impl Into<Vec<u8>>) {
        self.0.insert(path.into(), (bytes.into(), PUBLIC_MODE));
    }

    /// Adds a file that only its owner can read.
    pub(in crate::cli) fn add_secret(
        &mut self,
        path: impl Into<PathBuf>,
        bytes: impl Into<Vec<u8>>,
    ) {
        self.0.insert(path.into(), (bytes.into(), SECRET_MODE));
    }

    pub(in crate::cli) fn add_directory(&mut self, directory: &Path, files: Self) {
        self.0.extend(files.0.into_iter().map(|(path, file)| (directory.join(path), file)));
    }

    pub(in crate::cli) fn contents(&self, path: &str) -> Option<&[u8]> {
        self.0.get(Path::new(path)).map(|(bytes, _)| &bytes[..])
    }

    /// Writes the files durably. If `directory` is not empty, the error ends with `advice`.
    pub(in crate::cli) fn create(&self, directory: &Path, advice: &str) -> Result<()> {
        if fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
            let what = format!("directory_exists: {} is not empty; {advice}", directory.display());
            return Err(Failure::usage(what).into());
        }
        for (path, (bytes, mode)) in &self.0 {
            let file = directory.join(path);
            let depth = path.components().count() + 1;
            write_new(&file, bytes, *mode)
                .and_then(|()| file.ancestors().take(depth).try_for_each(durable::sync_parent))
                .with_context(|| file.display().to_string())?;
        }
        Ok(())
    }
}

/// One line of TOML.
pub(in crate::cli) fn setting(key: &str, value: impl Into<toml::Value>) -> String {
    format!("{key} = {}\n", value.into())
}

/// Replaces a file atomically.
pub(in crate::cli) fn replace(path: &Path, text: &str) -> Result<()> {
    let name = path.file_name().and_then(|name| name.to_str());
    let (folder, name) = path.parent().zip(name).context("the path has no file name")?;
    millrace_host::small_file::replace(folder, name, text.as_bytes())
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(parent)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
