//! Calls of the API in its JSON form.

use std::io::{BufRead, BufReader, Read, Write};

use serde_json::Value;

/// Returns the status and each line of the response. Each of `headers` ends with CRLF.
pub fn post(
    socket: impl Read + Write,
    route: &str,
    headers: &str,
    body: &str,
) -> (u16, Vec<Value>) {
    let (status, lines) = open(socket, route, headers, body);
    (status, lines.collect())
}

/// Like [`post`], with the lines as they arrive.
pub fn open(
    mut socket: impl Read + Write,
    route: &str,
    headers: &str,
    body: &str,
) -> (u16, impl Iterator<Item = Value>) {
    // HTTP/1.0 has no chunks.
    let head = format!("POST /v1/{route} HTTP/1.0\r\n{headers}Content-Type: application/json\r\n");
    socket
        .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .unwrap();
    let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    lines.find(String::is_empty).unwrap();
    (status, lines.map(|line| serde_json::from_str(&line).unwrap()))
}
