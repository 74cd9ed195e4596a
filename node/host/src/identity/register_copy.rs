//! The file `log/cluster`: a log's copy of the register, which ties the log to its cluster (I36).
//!
//! It has the format of the register's value. A missing or damaged one is written again by the next epoch.

use std::path::Path;

use anyhow::Result;
use common::internal::FeatureLevel;
use common::register::RegisterState;
use common::{Code, Refusal};
use logserver::format::inspect::REGISTER_COPY_FILE;
use node::internal::check_feature_level;

use crate::small_file::{self, Stored};

/// Reads the copy in a data directory, and refuses one of a later release.
pub fn read_register_copy(directory: &Path) -> Result<Option<RegisterState>> {
    let path = directory.join("log").join(REGISTER_COPY_FILE);
    let too_new = |detail| anyhow::Error::new(Refusal::new(Code::Unsupported, detail));
    let stored = small_file::read(&path, |bytes| match RegisterState::decode(bytes) {
        Ok(copy) => {
            check_feature_level(&copy).map_err(|halt| too_new(halt.detail))?;
            Ok(copy.record().is_some().then_some(copy))
        }
        Err(what) if RegisterState::has_newer_format(bytes) => Err(too_new(what)),
        Err(_) => Ok(None),
    })?;
    Ok(match stored {
        Stored::Intact(copy) => Some(copy),
        Stored::Missing => None,
        Stored::Damaged => {
            let path = path.display();
            tracing::warn!(code = "identity_repaired", "{path} is damaged, and is written again");
            None
        }
    })
}

/// The copy is durable when this returns.
pub fn write_register_copy(directory: &Path, copy: &RegisterState) -> Result<()> {
    enforce_feature_level(directory, copy)?;
    small_file::replace(&directory.join("log"), REGISTER_COPY_FILE, &copy.encode())
}

/// Releases up to 0.4.0 do not read the copy, so the identity file must stop them.
pub(crate) fn enforce_feature_level(directory: &Path, copy: &RegisterState) -> Result<()> {
    let level = copy.membership.seats.configuration().feature_level();
    if level > Some(FeatureLevel::STORED_MIN) { super::raise_format(directory) } else { Ok(()) }
}
