//! The floor's server. One thread decrypts what has arrived, copies it into one buffer, flushes that, and
//! responds. There are no checksums, indexes, ids or recovery.

use std::cell::RefCell;
use std::io::Write as _;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::Buf;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio_rustls::TlsAcceptor;

use super::log::{GROUP_BYTES_MAX, Log};
use super::{APPEND, COUNT_RECORDS, COUNT_UPDATES, FOLLOW, HEADER_BYTES, READ, WRITE};
use crate::value::{self, VALUE_BYTES};
use crate::{Options, tls};

const READ_BYTES: usize = 64 << 10;
/// A consumer that lags by more misses records, which fails its run.
const UNREAD_BYTES_MAX: usize = 1 << 20;

struct Server {
    state: RefCell<State>,
    written: Notify,
    flushed: Notify,
}

struct State {
    log: Log,
    records: usize,
    rows: Vec<[u8; VALUE_BYTES]>,
    unread: Vec<u8>,
}

/// Ends only on an error.
pub(crate) async fn serve<T>(options: &Options) -> Result<T> {
    let directory = options.dir.as_ref().context("--dir is missing")?;
    let tls = tls::server(&directory.join("floor.pem"), &directory.join("floor.key"))?;
    let tls = TlsAcceptor::from(Arc::new(tls));
    let log = Log::create(&directory.join("floor.data"))?;
    let rows = vec![[0; VALUE_BYTES]; options.keys as usize];
    let state = RefCell::new(State { log, records: 0, rows, unread: Vec::new() });
    let server = Rc::new(Server { state, written: Notify::new(), flushed: Notify::new() });
    let listener = TcpListener::bind(&options.address).await?;
    println!("ready");
    let run = async {
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    spawn_local(Rc::clone(&server).serve(tls.clone(), accepted?.0));
                }
                () = server.written.notified() => server.flush().await?,
            }
        }
    };
    LocalSet::new().run_until(run).await
}

impl Server {
    /// Flushes once no connection has more to add.
    async fn flush(&self) -> Result<()> {
        loop {
            yield_now().await;
            if !std::pin::pin!(self.written.notified()).enable() {
                break;
            }
        }
        self.state.borrow_mut().log.flush()?;
        self.flushed.notify_waiters();
        Ok(())
    }

    async fn serve(self: Rc<Self>, tls: TlsAcceptor, socket: TcpStream) -> Result<()> {
        socket.set_nodelay(true)?;
        let mut socket = tls.accept(BufReader::with_capacity(READ_BYTES, socket)).await?;
        let (mut input, mut output) = (Vec::with_capacity(READ_BYTES), Vec::new());
        while socket.read_buf(&mut input).await? > 0 {
            let (mut used, mut has_written) = (0, false);
            while let Some((kind, body)) = next_request(&input[used..])? {
                if kind == FOLLOW {
                    self.wait_for_unread().await;
                }
                self.state.borrow_mut().handle(kind, body, &mut output)?;
                has_written |= matches!(kind, APPEND | WRITE);
                used += HEADER_BYTES + body.len();
            }
            input.drain(..used);
            if has_written && !self.state.borrow().log.is_flushed() {
                self.written.notify_one();
                self.flushed.notified().await;
            }
            socket.write_all(&output).await?;
            socket.flush().await?;
            output.clear();
        }
        Ok(())
    }

    /// Returns when there are unread records, and all are durable.
    async fn wait_for_unread(&self) {
        let is_ready = |state: &State| !state.unread.is_empty() && state.log.is_flushed();
        while !is_ready(&self.state.borrow()) {
            self.flushed.notified().await;
        }
    }
}

impl State {
    fn handle(&mut self, kind: u8, body: &[u8], output: &mut Vec<u8>) -> Result<()> {
        match kind {
            APPEND => {
                self.log.append(body)?;
                self.records += body.len() / VALUE_BYTES;
                if self.unread.len() < UNREAD_BYTES_MAX {
                    self.unread.extend_from_slice(body);
                }
                output.extend(b"+\r\n");
            }
            READ => write_string(output, self.rows(&mut &*body)?.map(|row| *row).as_flattened())?,
            WRITE if self.replace_rows(body)? => {
                self.log.append(body)?;
                output.extend(b"+\r\n");
            }
            WRITE => output.extend(b"$-1\r\n"),
            FOLLOW => write_string(output, self.unread.drain(..).as_slice())?,
            COUNT_RECORDS => write!(output, ":{}\r\n", self.records)?,
            COUNT_UPDATES => {
                let updates: Result<u64> = self.rows.iter().map(|row| value::updates(row)).sum();
                write!(output, ":{}\r\n", updates?)?;
            }
            _ => bail!("unknown request {kind}"),
        }
        Ok(())
    }

    /// Returns `false` on a conflict.
    fn replace_rows(&mut self, mut body: &[u8]) -> Result<bool> {
        let [a, b] = self.rows(&mut body)?;
        let ([new_a, new_b], []) = body.as_chunks() else { bail!("expected two values") };
        let follows =
            |old: &[u8], new| anyhow::Ok(value::updates(old)? + 1 == value::updates(new)?);
        let is_current = follows(a, new_a)? && follows(b, new_b)?;
        if is_current {
            (*a, *b) = (*new_a, *new_b);
        }
        Ok(is_current)
    }

    fn rows(&mut self, body: &mut &[u8]) -> Result<[&mut [u8; VALUE_BYTES]; 2]> {
        Ok(self
            .rows
            .get_disjoint_mut([body.try_get_u32()? as usize, body.try_get_u32()? as usize])?)
    }
}

/// The kind and the body, if the request is complete.
fn next_request(input: &[u8]) -> Result<Option<(u8, &[u8])>> {
    let Some((mut header, rest)) = input.split_at_checked(HEADER_BYTES) else { return Ok(None) };
    let (kind, length) = (header.get_u8(), header.get_u32() as usize);
    ensure!(
        length <= GROUP_BYTES_MAX,
        "a request has {length} bytes; the limit is {GROUP_BYTES_MAX}"
    );
    Ok(rest.get(..length).map(|body| (kind, body)))
}

fn write_string(output: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
    write!(output, "${}\r\n", bytes.len())?;
    output.extend_from_slice(bytes);
    output.extend(b"\r\n");
    Ok(())
}
