//! Seeded mutations for the decoders' fuzz tests.

use common::Prng;

/// Extreme lengths, fixed-width and variable-width.
const LENGTHS: [&[u8]; 8] = [
    b"\0",
    b"\x01",
    b"\xff\xff",
    b"\xff\xff\xff\xff",
    b"\x7f\xff\xff\xff",
    b"\xff\xff\xff\xff\x0f",
    b"\x80\x80\x80\x80\x80\0",
    b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01",
];

/// Makes one to three changes after the first `kept` bytes.
pub(crate) fn mutate(rng: &mut Prng, bytes: &mut Vec<u8>, kept: usize) {
    for _ in 0..rng.between(1, 3) {
        let at = rng.between(kept as u64, bytes.len() as u64) as usize;
        let new = match rng.below(3) {
            0 => rng.pick(&LENGTHS).to_vec(),
            1 => vec![bytes.get(at).unwrap_or(&0) ^ (1 << rng.below(8))],
            _ => rng.bytes16()[..rng.below(4) as usize].to_vec(),
        };
        let removed = *rng.pick(&[0, 1, new.len(), new.len(), new.len(), bytes.len()]);
        bytes.splice(at..bytes.len().min(at + removed), new);
    }
}
