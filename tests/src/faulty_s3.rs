//! An S3 server that fails as a test tells it. It passes the other requests to a real one.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

/// What happens to one request.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// A status and an error code. The request has no effect.
    Refuse(u16, &'static str),
    /// The request takes effect, and gets a 500.
    FailLate,
    /// The request takes effect, and the connection closes within the response.
    CutResponse,
    /// The request has no effect and no response, and the connection stays open.
    Hang,
}

/// Serves until the test ends, and returns its URL. `decide` gets each request's line and headers.
pub fn start(real_port: u16, decide: impl FnMut(&str) -> Option<Fault> + Send + 'static) -> String {
    let (listener, decide) =
        (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(Mutex::new(decide)));
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming() {
            let decide = decide.clone();
            thread::spawn(move || serve(&client?, real_port, |head| decide.lock().unwrap()(head)));
        }
    });
    url
}

/// One request for each connection.
fn serve(
    mut client: &TcpStream,
    real_port: u16,
    decide: impl FnOnce(&str) -> Option<Fault>,
) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let (head, length) = read_head(&mut reader)?;
    let Some(head) = head.strip_suffix("\r\n") else { return Ok(()) };
    let mut body = vec![0; length.unwrap_or(0) as usize];
    reader.read_exact(&mut body)?;
    let pass_on = || {
        let mut real = TcpStream::connect(("127.0.0.1", real_port))?;
        real.write_all(&[head.as_bytes(), b"connection: close\r\n\r\n", &body].concat())?;
        // The real server closes the connection only long after a large response.
        let mut real = BufReader::new(real);
        let (head, length) = read_head(&mut real)?;
        let mut response = head.into_bytes();
        real.take(length.unwrap_or(u64::MAX)).read_to_end(&mut response).map(|_| response)
    };
    client.write_all(&match decide(head) {
        None => pass_on()?,
        Some(Fault::Hang) => return io::copy(&mut reader, &mut io::sink()).map(drop),
        Some(Fault::Refuse(status, code)) => error(status, code),
        Some(Fault::FailLate) => pass_on().map(|_| error(500, "InternalError"))?,
        Some(Fault::CutResponse) => pass_on().map(|whole| whole[..whole.len() - 5].to_vec())?,
    })
}

/// The first line and the headers of a message, and the length of its body if they give it.
fn read_head(reader: &mut impl BufRead) -> io::Result<(String, Option<u64>)> {
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let lower = head.to_ascii_lowercase();
    let length = lower.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    Ok((head, length))
}

fn error(status: u16, code: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 {status} Error\r\nconnection: close\r\n\r\n<Error><Code>{code}</Code></Error>"
    )
    .into()
}
