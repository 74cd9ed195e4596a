//! The file of users, and the server side of SCRAM, for the Kafka gateway and the SQL frontend.
#![doc(hidden)]
#![forbid(unsafe_code)]

mod scram;
mod users;

use ring::rand::{SecureRandom, SystemRandom};

pub use self::scram::Challenge;
pub use self::users::{Hash, Users};

#[must_use]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}
