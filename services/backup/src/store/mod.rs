//! A directory or an S3 prefix, as a flat set of named objects.

mod bucket;
mod mount;
mod s3;
mod shell;
mod timeouts;

use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, PutMode, PutPayload};

use self::s3::Bucket;
pub use self::s3::S3Options;
pub use self::shell::{back_up, prune, verify};
use crate::shell::Shell;
use crate::{Error, ErrorKind, Result};

/// The limit of S3 for one request.
const DELETES_MAX: usize = 1000;

/// Where backups or an archive are kept. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    location: String,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    Directory(PathBuf),
    S3(Bucket),
}

impl Store {
    /// Like [`Store::open`], but creates a missing directory.
    ///
    /// # Errors
    /// If the location or the S3 settings are invalid.
    pub fn create(location: &str, s3: &S3Options) -> Result<Self> {
        if !is_url(location) {
            common::durable::create_dir_all(location.as_ref())
                .map_err(|error| ErrorKind::Location.with(format!("{location:?}: {error}")))?;
        }
        Self::open(location, s3)
    }

    /// Opens a directory or `s3://BUCKET/PREFIX`.
    ///
    /// # Errors
    /// If the location or the S3 settings are invalid.
    pub fn open(location: &str, s3: &S3Options) -> Result<Self> {
        let (objects, kind): (Arc<dyn ObjectStore>, _) = match location.split_once("://") {
            Some(("s3", rest)) => {
                let bucket = Bucket::open(rest, s3)?;
                (bucket.objects.clone(), Kind::S3(bucket))
            }
            _ if is_url(location) => {
                let what = format!("{location:?} is neither a directory nor s3://BUCKET/PREFIX");
                return Err(ErrorKind::Location.with(what));
            }
            _ if !std::path::Path::new(location).is_dir() => {
                return Err(ErrorKind::NotFound.with(format!("{location:?} is not a directory")));
            }
            _ => {
                let files = LocalFileSystem::new_with_prefix(location).map_err(invalid)?;
                (Arc::new(files.with_fsync(true)), Kind::Directory(location.into()))
            }
        };
        Ok(Self { objects, location: location.trim_end_matches('/').to_owned(), kind })
    }

    /// The location, independent of the working directory.
    pub(crate) fn absolute_location(&self) -> String {
        let Kind::Directory(directory) = &self.kind else { return self.location.clone() };
        std::path::absolute(directory)
            .map_or_else(|_| self.location.clone(), |path| path.display().to_string())
    }

    /// `None` for S3.
    pub(crate) fn directory(&self) -> Option<&std::path::Path> {
        let Kind::Directory(directory) = &self.kind else { return None };
        Some(directory)
    }

    /// Reads an object or a part of it; `None` if it does not exist. The part may end early.
    pub(crate) async fn read_range(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>> {
        self.request(name, || async {
            let options = GetOptions::new().with_range(range.clone());
            match self.objects.get_opts(&Path::from(name), options).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                Err(error) if s3::is_beyond_end(&error) => Ok(Some(Bytes::new())),
                found => found?.bytes().await.map(Some),
            }
        })
        .await
    }

    /// The names of the objects and folders directly under a folder.
    pub(crate) async fn children(&self, parent: &str) -> Result<Vec<String>> {
        // `object_store` neither lists nor deletes the temporary files of a killed process.
        if let Kind::Directory(directory) = &self.kind {
            let mut names = Vec::new();
            let listed = fs::read_dir(directory.join(parent)).and_then(|mut entries| {
                entries.try_for_each(|entry| {
                    entry.map(|of| names.push(format!("{parent}/{}", of.file_name().display())))
                })
            });
            return ignore_missing(listed)
                .map(|()| names)
                .map_err(|error| self.failed_io(parent, &error));
        }
        let path = Path::from(parent);
        let listed = self.request(parent, || self.objects.list_with_delimiter(Some(&path))).await?;
        let objects = listed.objects.iter().map(|object| &object.location);
        Ok(listed.common_prefixes.iter().chain(objects).map(Path::to_string).collect())
    }

    /// Deletes those of the objects that exist.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<()> {
        if let Kind::Directory(directory) = &self.kind {
            let delete = |name: &String| {
                ignore_missing(fs::remove_file(directory.join(name)))
                    .map_err(|error| self.failed_io(name, &error))
            };
            names.iter().try_for_each(delete)?;
            // An archive has a folder of objects for each manifest.
            let objects = names.iter().filter(|name| name.starts_with("archive/objects/"));
            for (folder, _) in objects.filter_map(|name| name.rsplit_once('/')) {
                let _not_empty = fs::remove_dir(directory.join(folder));
            }
            return Ok(());
        }
        let deleted = |result| match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        };
        for some in names.chunks(DELETES_MAX) {
            let paths = || stream::iter(some.to_vec()).map(|name| Ok(Path::from(name))).boxed();
            self.request(&some[0], || {
                self.objects.delete_stream(paths()).map(deleted).try_collect::<()>()
            })
            .await?;
        }
        Ok(())
    }

    async fn put(
        &self,
        name: &str,
        payload: &PutPayload,
        mode: PutMode,
    ) -> object_store::Result<()> {
        match &self.kind {
            Kind::S3(bucket) => bucket.put(&Path::from(name), payload, &mode).await,
            Kind::Directory(directory) => {
                self.objects.put_opts(&Path::from(name), payload.clone(), mode.into()).await?;
                // `protect` warns about a file system without modes.
                for path in directory.join(name).ancestors().take(name.split('/').count()) {
                    let _ = restrict(path, directory);
                }
                Ok(())
            }
        }
    }

    async fn request<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        name: &str,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let result = match &self.kind {
            Kind::Directory(_) => request().await,
            Kind::S3(bucket) => bucket.retry(request).await,
        };
        result.map_err(|error| {
            let is_denied = matches!(s3::status(&error), Some(401 | 403));
            let kind = if is_denied { ErrorKind::Credentials } else { ErrorKind::Store };
            kind.with(format!("{}: {}", self.locate(name), s3::describe(&error)))
        })
    }

    fn failed_io(&self, name: &str, error: &io::Error) -> Error {
        ErrorKind::Store.with(format!("{}: {error}", self.locate(name)))
    }
}

/// Closes an entry of `target` to other users. What root creates goes to the target's owner.
fn restrict(path: &std::path::Path, target: &std::path::Path) -> io::Result<()> {
    let (entry, target) = (fs::metadata(path)?, fs::metadata(target)?);
    if entry.uid() == 0 && target.uid() != 0 {
        let _not_root = lchown(path, Some(target.uid()), Some(target.gid()));
    }
    let mode = entry.mode();
    if mode & 0o007 == 0 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o007))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn invalid(what: impl ToString) -> Error {
    ErrorKind::Location.with(what.to_string())
}

/// A mistyped URL must not become a local directory.
fn is_url(location: &str) -> bool {
    location.contains("://") || location.starts_with("s3:")
}
