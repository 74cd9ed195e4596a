//! Orders of HTTP/2 frames that a client library produces only by chance.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::{socket, with_stream};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GO_AWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;

#[test]
fn calls_that_arrive_with_their_cancellations_leave_the_connection_open() {
    with_stream(|node| {
        let cancelled = |id| [request(id, END_STREAM), frame(RESET, 0, id, &CANCEL.to_be_bytes())];
        let frames = (1..401).step_by(2).flat_map(cancelled).chain([request(401, END_STREAM)]);
        let mut socket = connect(node.api());
        socket.write_all(&Vec::from_iter(frames.flatten())).unwrap();
        expect_response(&mut socket, 401, GO_AWAY);
    });
}

/// After a reset, curl drops the response.
#[test]
fn a_refused_call_is_not_reset_while_its_client_sends() {
    with_stream(|node| {
        let mut socket = connect(node.api());
        for id in [1, 3] {
            socket.write_all(&request(id, 0)).unwrap();
            expect_response(&mut socket, id, RESET);
        }
    });
}

#[test]
fn a_call_ends_at_its_deadline() {
    with_stream(|node| {
        let mut block = vec![0x83, 0x86];
        for field in [
            [":path", "/millrace.v1.Millrace/Pull"],
            ["content-type", "application/grpc"],
            ["grpc-timeout", "200m"],
        ] {
            block.push(0);
            block.extend(
                field.iter().flat_map(|text| [&[text.len() as u8], text.as_bytes()].concat()),
            );
        }
        // It follows the stream `s`, and so has no end of its own.
        let pull = frame(DATA, END_STREAM, 1, b"\0\0\0\0\x05\x0a\x01s\x38\x01");
        let mut socket = connect(node.api());
        let began = std::time::Instant::now();
        socket.write_all(&[frame(HEADERS, END_HEADERS, 1, &block), pull].concat()).unwrap();
        let is_last = |head: [u8; 9]| head[3..5] == [HEADERS, END_HEADERS | END_STREAM];
        assert!((0..20).any(|_| is_last(skip_frame(&mut socket))));
        assert!(began.elapsed().as_millis() >= 200, "it has failed for another reason");
    });
}

fn connect(address: &str) -> TcpStream {
    let mut socket = socket(address);
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    socket
}

/// `POST /` from HPACK's static table, which the node refuses.
fn request(id: u32, flags: u8) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | flags, id, &[0x83, 0x86, 0x84])
}

fn frame(kind: u8, flags: u8, id: u32, body: &[u8]) -> Vec<u8> {
    [&[0, 0, body.len() as u8, kind, flags][..], &id.to_be_bytes(), body].concat()
}

fn expect_response(socket: &mut TcpStream, id: u32, forbidden_kind: u8) {
    let mut head = [0; 9];
    while head[3] != DATA || head[5..] != id.to_be_bytes() {
        head = skip_frame(socket);
        assert_ne!(head[3], forbidden_kind);
    }
}

/// Returns its header.
fn skip_frame(socket: &mut TcpStream) -> [u8; 9] {
    let mut head = [0; 9];
    socket.read_exact(&mut head).unwrap();
    socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).unwrap();
    head
}
