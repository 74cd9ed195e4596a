//! Length-prefixed frames, with limits on their size and on the time that they take.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::refuse;

/// The unanswered requests of all connections. When it is reached, sockets are not read.
pub(crate) const ALL_BYTES_MAX: usize = 128 << 20;
/// For one frame, in either direction.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn read_length(
    socket: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<u32> {
    match socket.read_u32().await? {
        bytes if bytes as usize <= bytes_max => Ok(bytes),
        bytes => Err(refuse(format!("the request has {bytes} bytes; the limit is {bytes_max}"))),
    }
}

pub(crate) async fn read_body(
    socket: &mut (impl AsyncRead + Unpin),
    bytes: u32,
) -> io::Result<Bytes> {
    let mut body = vec![0; bytes as usize];
    timeout(TRANSFER_TIMEOUT, socket.read_exact(&mut body)).await??;
    Ok(body.into())
}

pub(crate) async fn write(socket: &mut (impl AsyncWrite + Unpin), frames: &[u8]) -> io::Result<()> {
    let written = async {
        socket.write_all(frames).await?;
        socket.flush().await
    };
    timeout(TRANSFER_TIMEOUT, written).await?
}
