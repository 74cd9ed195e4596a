//! Keeps passwords out of debug output.

use core::fmt;
use std::path::Path;

use anyhow::{Context, Result};

/// Something that must not be printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// The file's text without its final line break, or else the environment variable.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn load(file: Option<&Path>, variable: &str) -> Result<Option<Self>> {
        let Some(path) = file else { return Ok(std::env::var(variable).ok().map(Self)) };
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        Ok(Some(Self(text.trim_end_matches(['\r', '\n']).to_owned())))
    }

    /// The text itself: only for whom it is meant.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
