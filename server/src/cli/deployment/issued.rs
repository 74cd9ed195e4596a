//! Keeps a copy of each unexpired certificate, so that one can be revoked after its file was replaced.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use cli_support::toml_file;
use common::durable;
use common::transport::tls;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::{Certificate, TbsCertificate};

use super::files::replace;

/// It has a folder for each subject, with files that are numbered in the order of issue.
const FOLDER: &str = "issued";
/// A node's own name and its host come first.
const OWN_NAME_COUNT: usize = 2;

/// Copies the certificate in `file`, unless it has a copy.
pub(in crate::cli) fn record(directory: &Path, file: &Path) -> Result<()> {
    let certificate = parse(file)?;
    let folder = folder(directory, &certificate.subject.to_string());
    let copies = read(&folder)?;
    if copies.iter().all(|(_, copy)| *copy != certificate) {
        durable::create_dir_all(&folder)?;
        let number = copies.last().map_or(1, |(last, _)| last + 1);
        replace(&folder.join(format!("{number}.pem")), &toml_file::read(file)?)?;
    }
    for (number, copy) in copies {
        if copy.validity.not_after.to_system_time() < SystemTime::now() {
            std::fs::remove_file(folder.join(format!("{number}.pem")))?;
        }
    }
    Ok(())
}

/// The certificates of a subject such as `CN=shop`, oldest first.
pub(super) fn list(directory: &Path, subject: &str) -> Result<Vec<TbsCertificate>> {
    Ok(read(&folder(directory, subject))?.into_iter().map(|(_, copy)| copy).collect())
}

/// Those that `--extra-name` has put into a node's certificate. An unreadable one has none.
pub(in crate::cli) fn extra_names(file: &Path) -> Vec<String> {
    let names = parse(file).ok().and_then(|parsed| parsed.get::<SubjectAltName>().ok()?);
    let text = |name| match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(ip) => {
            let v4 = <[u8; 4]>::try_from(ip.as_bytes()).map(std::net::IpAddr::from);
            Some(
                v4.or_else(|_| <[u8; 16]>::try_from(ip.as_bytes()).map(Into::into))
                    .ok()?
                    .to_string(),
            )
        }
        _ => None,
    };
    names.into_iter().flat_map(|(_, names)| names.0).skip(OWN_NAME_COUNT).filter_map(text).collect()
}

/// The first certificate of a PEM file.
pub(in crate::cli) fn parse(file: &Path) -> Result<TbsCertificate> {
    Ok(Certificate::from_der(&tls::certificates(file)?[0])?.tbs_certificate)
}

fn folder(directory: &Path, subject: &str) -> PathBuf {
    directory.join(FOLDER).join(subject.replace('/', "%2F"))
}

fn read(folder: &Path) -> Result<Vec<(u64, TbsCertificate)>> {
    let mut copies = Vec::new();
    for entry in folder.exists().then(|| folder.read_dir()).transpose()?.into_iter().flatten() {
        let entry = entry?;
        if let Some(number) =
            entry.file_name().to_str().and_then(|name| name.strip_suffix(".pem")?.parse().ok())
        {
            copies.push((number, parse(&entry.path())?));
        }
    }
    copies.sort_by_key(|(number, _)| *number);
    Ok(copies)
}
