//! Writes `gateways/api/src/generated` and `openapi.json` from the protobuf definition. It needs `protoc`;
//! other builds do not.

mod openapi;

use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message;
use prost_types::field_descriptor_proto::Type;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const HEADER: &str = "//! Generated from `sdk/proto` by `cargo run -p millrace-proto`.\n\n";

fn main() -> io::Result<()> {
    generate()?.into_iter().try_for_each(|(path, content)| fs::write(path, content))
}

fn generate() -> io::Result<[(PathBuf, Vec<u8>); 3]> {
    let (root, scratch) = (Path::new(ROOT), tempfile::tempdir()?);
    let mut config = prost_build::Config::new();
    let mut files = config.load_fds(&[root.join("millrace/v1/millrace.proto")], &[root])?;
    config.out_dir(scratch.path()).bytes(["."]).disable_comments(["."]);
    config.message_attribute(".", "#[derive(serde::Serialize, serde::Deserialize)]");
    // A misspelt condition must not turn into an unconditional write.
    config.message_attribute(".", "#[serde(default, deny_unknown_fields)]");
    for message in &files.file[0].message_type {
        for field in &message.field {
            let path = format!(".millrace.v1.{}.{}", message.name(), field.name());
            if field.json_name() != field.name() {
                config.field_attribute(&path, format!("#[serde(alias = {:?})]", field.json_name()));
            }
            if field.proto3_optional() {
                config
                    .field_attribute(&path, r#"#[serde(skip_serializing_if = "Option::is_none")]"#);
            }
            let module = match field.r#type() {
                Type::Bytes | Type::Uint32 | Type::Uint64 | Type::Int64 => "json",
                Type::Enum => "json::op",
                _ => continue,
            };
            config.field_attribute(path, format!(r#"#[serde(with = "crate::{module}")]"#));
        }
    }
    config.compile_fds(files.clone())?;
    let code = HEADER.to_owned() + &fs::read_to_string(scratch.path().join("millrace.v1.rs"))?;
    let mut document = openapi::document(&files.file[0]);
    // Otherwise the order depends on the features of `serde_json` in this build.
    document.sort_all_objects();
    // It differs between releases of `protoc`.
    files.file[0].source_code_info = None;
    let target = root.join("../../gateways/api/src/generated");
    Ok([
        (target.join("v1.rs"), code.into()),
        (target.join("v1.binpb"), files.encode_to_vec()),
        (root.join("openapi.json"), format!("{document:#}\n").into()),
    ])
}

#[test]
#[cfg_attr(not(feature = "protoc"), ignore = "needs protoc")]
fn the_generated_files_are_current() {
    for (path, content) in generate().unwrap() {
        assert!(fs::read(path).unwrap() == content, "run `cargo run -p millrace-proto`");
    }
}
