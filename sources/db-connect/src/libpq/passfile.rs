//! libpq's password file: lines of `host:port:database:user:password`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

/// The file's text. Like libpq, skips a file that is unreadable or accessible to other users.
pub(super) fn read(path: &Path) -> Option<String> {
    let bytes = fs::metadata(path).and_then(|metadata| {
        if !metadata.is_file() || metadata.permissions().mode() & 0o077 != 0 {
            return Err(io::Error::other("it must be a regular file with mode 0600 or stricter"));
        }
        fs::read(path)
    });
    let warn = |error: &io::Error| {
        tracing::warn!("skipping the password file {}: {error}", path.display())
    };
    Some(String::from_utf8_lossy(&bytes.inspect_err(warn).ok()?).into_owned())
}

/// The password of the first line that matches host, port, database and user.
pub(super) fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|mut line| {
        for value in wanted {
            let (field, rest) = split_field(line);
            line = rest.filter(|_| line.starts_with("*:") || field == value)?;
        }
        Some(split_field(line).0)
    })
}

/// The first field without its backslash escapes, and the text after its colon.
fn split_field(line: &str) -> (String, Option<&str>) {
    let (mut field, mut rest) = (String::new(), line.chars());
    while let Some(character) = rest.next() {
        match character {
            ':' => return (field, Some(rest.as_str())),
            '\\' => field.push(rest.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    (field, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_wins() {
        let text = "#*:*:*:*:comment\n*:*:*:me\n\\*:*:*:*:literal\n\\:\\:1:1:*:me:a\\:b\\\\:x\r\n\
            *:*:log:me:any\n";
        assert_eq!(find(text, ["::1", "1", "log", "me"]).as_deref(), Some("a:b\\"));
        assert_eq!(find(text, ["::1", "2", "log", "me"]).as_deref(), Some("any"));
        assert_eq!(find(text, ["::1", "1", "log", "you"]), None);
    }
}
