//! Makes later passes over a file read exactly the bytes that the first one validated.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::slice;

use crate::fingerprint::fingerprint;

pub(super) const BLOCK_BYTES: usize = 1 << 20;

/// One block of a file. Only the last is shorter than [`BLOCK_BYTES`].
#[derive(PartialEq)]
pub(super) struct Digest {
    bytes: usize,
    fingerprint: u128,
}

pub(super) enum Pass<'a> {
    Record(&'a mut Vec<Digest>),
    /// Fails at the first block that differs, before returning any of it.
    Verify {
        digests: slice::Iter<'a, Digest>,
        ignores_growth: bool,
    },
}

pub(super) struct DigestReader<'a> {
    file: File,
    pass: Pass<'a>,
    block: Cursor<Vec<u8>>,
    is_last: bool,
}

impl<'a> DigestReader<'a> {
    pub(super) fn new(file: File, pass: Pass<'a>) -> Self {
        Self { file, pass, block: Cursor::default(), is_last: false }
    }

    fn next_block(&mut self) -> io::Result<()> {
        let mut block = std::mem::take(&mut self.block).into_inner();
        block.clear();
        let mut read = |bytes_max: usize| {
            let bytes = (&self.file).take(bytes_max as u64).read_to_end(&mut block)?;
            io::Result::Ok(Digest { bytes, fingerprint: fingerprint([&block[..]]) })
        };
        match &mut self.pass {
            Pass::Record(digests) => digests.push(read(BLOCK_BYTES)?),
            Pass::Verify { digests, ignores_growth } => {
                let expected = digests.next();
                let bytes_max =
                    expected.filter(|_| *ignores_growth).map_or(BLOCK_BYTES, |digest| digest.bytes);
                if expected != Some(&read(bytes_max)?) {
                    return Err(io::Error::other("it changed after its validation"));
                }
            }
        }
        self.is_last = block.len() < BLOCK_BYTES;
        self.block = Cursor::new(block);
        Ok(())
    }
}

impl Read for DigestReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64 && !self.is_last {
            self.next_block()?;
        }
        self.block.read(buffer)
    }
}
