//! A TCP socket with its TLS state, after the handshake.
//!
//! rustls reads 4 KiB at a time. Reading the socket here instead takes a sixteenth of the system calls for
//! bulk data, and exactly one for a small request.

use core::mem::MaybeUninit;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::io::{self, BufRead, IoSlice, Write};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::super::CloseReason;
use super::chunk::{Decoder, Stop};

/// Bytes of one read. The buffer is on the stack, so an idle connection holds none.
const READ_BYTES: usize = 64 << 10;

pub(super) struct TlsSocket {
    pub(super) stream: TcpStream,
    pub(super) tls: rustls::Connection,
}

impl TlsSocket {
    /// Encrypts the slices as one run of records, for [`TlsSocket::poll_flush`]. Fails after a TLS error.
    pub(super) fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let taken = self.tls.writer().write_vectored(slices)?;
        if taken == bytes { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut Writer { stream: &mut self.stream, cx }) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads once and decodes it. Returns the bytes read; 0 if the connection has ended.
    pub(super) fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        decoder: &mut Decoder,
    ) -> Poll<Result<usize, Stop>> {
        match ready!(self.stream.poll_read_ready(cx)) {
            Ok(()) => self.read_and_decode(cx, decoder),
            Err(_) => Poll::Ready(Ok(0)),
        }
    }

    /// A function of its own, because entering it touches every page of the buffer.
    #[inline(never)]
    fn read_and_decode(
        &mut self,
        cx: &mut Context<'_>,
        decoder: &mut Decoder,
    ) -> Poll<Result<usize, Stop>> {
        let mut space = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        if ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer)).is_err() {
            return Poll::Ready(Ok(0));
        }
        let mut input = buffer.filled();
        while !input.is_empty() {
            match self.tls.read_tls(&mut input) {
                // The peer has ended TLS without a close chunk.
                Ok(0) => return Poll::Ready(Ok(0)),
                Ok(_) => self.decrypt(decoder)?,
                Err(error) => return Poll::Ready(Err(Stop::Invalid(CloseReason::protocol(error)))),
            }
        }
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Decodes the records that rustls holds.
    pub(super) fn decrypt(&mut self, decoder: &mut Decoder) -> Result<(), Stop> {
        let decrypted = self.tls.process_new_packets();
        decrypted.map_err(|error| Stop::Invalid(CloseReason::Tls(error.to_string())))?;
        let mut reader = self.tls.reader();
        while let Ok(plain @ [_, ..]) = reader.fill_buf() {
            let bytes = plain.len();
            decoder.push(plain)?;
            reader.consume(bytes);
        }
        Ok(())
    }
}

/// The socket as rustls writes to it.
struct Writer<'a, 'b> {
    stream: &'a mut TcpStream,
    cx: &'a mut Context<'b>,
}

impl Write for Writer<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        would_block(Pin::new(&mut *self.stream).poll_write(self.cx, bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            // `send` skips the file layer that `writev` passes through.
            [one] => self.write(one),
            _ => would_block(Pin::new(&mut *self.stream).poll_write_vectored(self.cx, slices)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn would_block(poll: Poll<io::Result<usize>>) -> io::Result<usize> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}
