//! The S3 key: from the environment, from the host's role, or from a shared credentials file.

use std::collections::BTreeMap;
use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};

use crate::{ErrorKind, Result, S3Options};

const FILE_VARIABLE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// It is read for each request, so the old key can be revoked as soon as its requests have ended.
#[derive(Debug)]
struct CredentialsFile {
    path: PathBuf,
    profile: String,
    last: Mutex<LastRead>,
}

#[derive(Debug)]
struct LastRead {
    /// Stays in use while the file is unusable, as in the middle of an edit.
    key: Arc<AwsCredential>,
    has_failed: bool,
}

/// Fails without a source of keys: `object_store` would ask the cloud's metadata address.
pub(super) fn configure(builder: AmazonS3Builder, options: &S3Options) -> Result<AmazonS3Builder> {
    let refuse = |what| ErrorKind::Credentials.with(what);
    let setting = |key: AmazonS3ConfigKey| builder.get_config_value(&key).unwrap_or_default();
    let keys = [AmazonS3ConfigKey::AccessKeyId, AmazonS3ConfigKey::SecretAccessKey];
    for key in keys.into_iter().chain([AmazonS3ConfigKey::Token, AmazonS3ConfigKey::Region]) {
        check_value(&key.as_ref().to_ascii_uppercase(), &setting(key)).map_err(refuse)?;
    }
    if options.instance_credentials || keys.into_iter().all(|key| !setting(key).is_empty()) {
        return Ok(builder);
    }
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let Some(path) = variable(FILE_VARIABLE).map(PathBuf::from) else {
        return Err(refuse(format!(
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or {FILE_VARIABLE}, or use \
             --s3-instance-credentials"
        )));
    };
    let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".into()).display().to_string();
    let key = read_key(&path, &profile).map_err(refuse)?;
    let last = Mutex::new(LastRead { key, has_failed: false });
    Ok(builder.with_credentials(Arc::new(CredentialsFile { path, profile, last })))
}

#[async_trait]
impl CredentialProvider for CredentialsFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match read_key(&self.path, &self.profile) {
            Ok(key) => *last = LastRead { key, has_failed: false },
            Err(_) if last.has_failed => {}
            Err(why) => {
                tracing::warn!(code = "backup_credentials", "{why}; the previous key stays in use");
                last.has_failed = true;
            }
        }
        Ok(last.key.clone())
    }
}

/// An error never quotes the file.
fn read_key(path: &Path, profile: &str) -> Result<Arc<AwsCredential>, String> {
    let key =
        match File::open(path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX + 1))) {
            Ok(text) if text.len() as u64 <= FILE_BYTES_MAX => parse(&text, profile),
            Ok(_) => Err(format!("the file exceeds the limit of {FILE_BYTES_MAX} bytes")),
            Err(error) => Err(error.to_string()),
        };
    key.map(Arc::new).map_err(|why| format!("{FILE_VARIABLE} ({}): {why}", path.display()))
}

fn parse(text: &str, profile: &str) -> Result<AwsCredential, String> {
    let mut section = None;
    let mut values = BTreeMap::new();
    for line in text.trim_start_matches('\u{feff}').lines().map(without_comment) {
        if let Some(header) = line.strip_prefix('[') {
            section = header.split_once(']').map(|(name, _)| name.trim());
        } else if let Some((name, value)) =
            line.split_once('=').filter(|_| section == Some(profile))
        {
            values.insert(name.trim().to_ascii_lowercase(), value.trim());
        }
    }
    let optional = |name: &str| {
        let value = values.get(name).copied().filter(|value| !value.is_empty());
        value.map(|value| check_value(name, value).map(|()| value.to_owned())).transpose()
    };
    let required = |name: &str| {
        optional(name)?.ok_or_else(|| format!("the profile [{profile}] has no {name}"))
    };
    Ok(AwsCredential {
        key_id: required("aws_access_key_id")?,
        secret_key: required("aws_secret_access_key")?,
        token: optional("aws_session_token")?,
    })
}

/// A comment starts a line, or follows a space.
fn without_comment(line: &str) -> &str {
    let mut prefixes = line.match_indices(['#', ';']).map(|(at, _)| &line[..at]);
    prefixes
        .find(|prefix| prefix.is_empty() || prefix.ends_with([' ', '\t']))
        .unwrap_or(line)
        .trim()
}

/// `object_store` panics on a value that does not fit an HTTP header, such as one from a CRLF file.
fn check_value(name: &str, value: &str) -> Result<(), String> {
    if value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(format!("{name} has a space, a line break or a non-ASCII character"))
}
