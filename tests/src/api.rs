//! Calls of the API in its JSON form.

use std::io::{Read, Write};

use serde_json::Value;

/// Returns the status and each line of the response. Each of `headers` ends with CRLF.
pub fn post(
    mut socket: impl Read + Write,
    route: &str,
    headers: &str,
    body: &str,
) -> (u16, Vec<Value>) {
    // HTTP/1.0 has no chunks.
    let head = format!("POST /v1/{route} HTTP/1.0\r\n{headers}Content-Type: application/json\r\n");
    socket
        .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (head, lines) = response.split_once("\r\n\r\n").unwrap();
    let lines = lines.lines().map(|line| serde_json::from_str(line).unwrap());
    (head.split(' ').nth(1).unwrap().parse().unwrap(), lines.collect())
}
