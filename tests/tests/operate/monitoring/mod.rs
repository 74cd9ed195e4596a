//! The verdict, events, metrics and the page's routes. `scripts/interop page rules` adds a browser and
//! Prometheus.

mod health;
mod page;

use std::io::{Read, Write};
use std::net::TcpStream;

use tests::HANG;

struct Response {
    code: u16,
    head: String,
    body: String,
}

impl Response {
    fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap()
    }

    /// The value of a series, given with its labels.
    fn metric(&self, series: &str) -> Option<f64> {
        let value = self.body.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.map(|value| value.parse().unwrap())
    }
}

fn get(http: &str, path: &str) -> Response {
    request(http, &format!("GET {path} HTTP/1.1\r\nHost: {http}"))
}

fn request(http: &str, head: &str) -> Response {
    let mut stream = TcpStream::connect(http).unwrap();
    stream.set_read_timeout(Some(HANG)).unwrap();
    stream.write_all(format!("{head}\r\nConnection: close\r\n\r\n").as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    Response { code, head: head.to_owned(), body: body.to_owned() }
}
