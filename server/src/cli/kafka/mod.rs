//! `millrace kafka`: consumer groups and SASL users.

mod options;

use std::io::{BufRead, Read, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_support::escape;
use kafka::report::{GroupReport, PartitionLag};
use kafka_listener::{TokioRuntime, Users};
use millrace_host::access::{bad_users, read_users};
use serde_json::json;
use tokio::task::LocalSet;

pub(crate) use self::options::KafkaArgs;
use super::connect::{ConnectArgs, block_on};
use super::exit::{Exit, Failure};
use super::output::Output;

const PASSWORD_BYTES_MAX: usize = 1024;

#[derive(Subcommand, Debug)]
pub(crate) enum KafkaVerb {
    /// Lists consumer groups with their offsets and lag.
    #[command(after_help = "Example:\n  millrace kafka groups --dir ./data")]
    Groups(ConnectArgs),
    /// Edits the file for `serve --kafka-users`. Nodes reload it when it changes, and on SIGHUP.
    #[command(
        subcommand,
        after_help = "Example:\n  millrace kafka user add engine --file users <password"
    )]
    User(UserVerb),
}

#[derive(Subcommand, Debug)]
pub(crate) enum UserVerb {
    /// Adds a user or changes the password, which is the first line of stdin.
    #[command(after_help = "Example:\n  millrace kafka user add engine --file users <password")]
    Add(UserArgs),
    /// Removes a user.
    #[command(after_help = "Example:\n  millrace kafka user remove engine --file users")]
    Remove(UserArgs),
}

#[derive(Args, Debug)]
pub(crate) struct UserArgs {
    /// User name.
    name: String,
    /// Users file; created if missing.
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
}

pub(crate) fn run(verb: &KafkaVerb, output: Output) -> Result<Exit> {
    match verb {
        KafkaVerb::Groups(connect) => block_on(LocalSet::new().run_until(groups(connect, output)))?,
        KafkaVerb::User(UserVerb::Add(UserArgs { name, file })) => {
            let password = read_password()?;
            edit_users(file, |users| users.set(name, &password))?;
            output.print(&json!({"user": name}), || format!("set the password of {name}"))?;
        }
        KafkaVerb::User(UserVerb::Remove(UserArgs { name, file })) => {
            edit_users(file, |users| users.remove(name))?;
            output.print(&json!({"user": name}), || format!("removed {name}"))?;
        }
    }
    Ok(Exit::Done)
}

async fn groups(connect: &ConnectArgs, output: Output) -> Result<()> {
    let client = connect.open().await?;
    let groups = kafka::report::groups(client.handle().clone(), TokioRuntime::new()).await;
    for group in groups.map_err(|error| Failure::unavailable(error.to_string()))? {
        let mut json = json!(group);
        json["lag"] = json!(group.lag());
        output.print(&json, || describe(&group))?;
    }
    Ok(())
}

fn describe(group: &GroupReport) -> String {
    let name = escape::bytes(group.group.as_bytes());
    let mut text =
        format!("{name}: {}, {} members, lag {}", group.state, group.members, group.lag());
    for PartitionLag { topic, partition, offset, end_offset, lag, is_refused, .. } in
        &group.partitions
    {
        text += &format!("\n  {topic} [{partition}]  offset {offset}  end {end_offset}  lag {lag}");
        text.extend(is_refused.then_some("  refused: it must start over"));
    }
    text
}

/// Replaces the file in one step. A new file is readable by its owner only.
fn edit_users(path: &Path, edit: impl FnOnce(&mut Users) -> Result<(), String>) -> Result<()> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let old = path.metadata().ok();
    let mut users = if old.is_some() {
        read_users(&path)?
    } else {
        Users::parse("").map_err(anyhow::Error::msg)?
    };
    edit(&mut users).map_err(|why| bad_users(&path, &why))?;
    let write = || -> std::io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
        if let Some(old) = old {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.as_file().set_permissions(old.permissions())?;
        }
        file.write_all(users.to_string().as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        common::durable::sync_parent(&path)
    };
    write().with_context(|| path.display().to_string())
}

fn read_password() -> Result<String> {
    let mut line = String::new();
    std::io::stdin().lock().take(2 * PASSWORD_BYTES_MAX as u64).read_line(&mut line)?;
    let password = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains('\0') {
        let what = format!(
            "kafka_users: the password needs 1 to {PASSWORD_BYTES_MAX} bytes, none of them NUL"
        );
        return Err(Failure::usage(what).into());
    }
    Ok(password.to_owned())
}
