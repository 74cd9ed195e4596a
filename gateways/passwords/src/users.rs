//! The file of SASL users. It holds salted verifiers, not passwords, in the notation of RFC 5803:
//!
//! ```text
//! NAME SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY SCRAM-SHA-512$...
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use ring::{digest, hmac, pbkdf2};

use crate::random_bytes;

/// Kafka's default. Its Java client refuses fewer.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("not zero");
const ITERATIONS_MAX: u32 = 16_384;
const NAME_BYTES_MAX: usize = 255;
const SALT_BYTES: usize = 16;

/// The users who may connect.
#[derive(Clone)]
pub struct Users {
    verifiers: BTreeMap<String, [Verifier; 2]>,
    /// Gives an unknown name a constant salt, so that a login attempt does not reveal who exists.
    decoy_key: [u8; 32],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hash {
    Sha256,
    Sha512,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Verifier {
    hash: Hash,
    pub(crate) iterations: NonZeroU32,
    pub(crate) salt: Vec<u8>,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

impl Users {
    /// Blank lines and lines that start with `#` are skipped. An error names the line and never quotes it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut verifiers = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let mut words = line.split_whitespace();
            let Some(name) = words.next().filter(|name| !name.starts_with('#')) else { continue };
            let parsed = Hash::ALL.map(|hash| Verifier::parse(hash, words.next()?));
            let ([Some(sha256), Some(sha512)], None) = (parsed, words.next()) else {
                return Err(format!("line {number} is not a name and two SCRAM verifiers"));
            };
            if verifiers.insert(name.to_owned(), [sha256, sha512]).is_some() {
                return Err(format!("line {number} repeats a user"));
            }
        }
        Ok(Self { verifiers, decoy_key: random_bytes() })
    }

    /// Adds a user, or replaces the password.
    pub fn set(&mut self, name: &str, password: &str) -> Result<(), String> {
        let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
        if !is_printable || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(format!(
                "a name needs 1 to {NAME_BYTES_MAX} ASCII characters, without spaces or #"
            ));
        }
        let derive = |hash| {
            Verifier::derive(hash, ITERATIONS, &random_bytes::<SALT_BYTES>(), password.as_bytes())
        };
        self.verifiers.insert(name.to_owned(), Hash::ALL.map(derive));
        Ok(())
    }

    /// Removes a user.
    pub fn remove(&mut self, name: &str) -> Result<(), String> {
        self.verifiers.remove(name).map(drop).ok_or_else(|| format!("there is no user {name:?}"))
    }

    /// Whether this is the user's password. An unknown name takes as long as a known one.
    #[must_use]
    pub fn has_password(&self, name: &str, password: &str) -> bool {
        self.verifier(name, Hash::Sha256).matches_password(password.as_bytes())
    }

    /// Whether both files have the user, with the same verifiers.
    #[must_use]
    pub fn agrees_on(&self, name: &str, other: &Self) -> bool {
        self.verifiers.get(name).is_some_and(|own| other.verifiers.get(name) == Some(own))
    }

    /// For an unknown name, a verifier that nothing matches.
    pub(crate) fn verifier(&self, name: &str, hash: Hash) -> Verifier {
        let salt = hash.sign(&self.decoy_key, name.as_bytes())[..SALT_BYTES].to_vec();
        let decoy =
            Verifier { hash, iterations: ITERATIONS, salt, stored_key: vec![], server_key: vec![] };
        self.verifiers.get(name).map_or(decoy, |verifiers| verifiers[hash as usize].clone())
    }
}

/// The file's content.
impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, verifiers) in &self.verifiers {
            f.write_str(name)?;
            for of in verifiers {
                let [salt, stored, server] =
                    [&of.salt, &of.stored_key, &of.server_key].map(|key| BASE64.encode(key));
                write!(f, " {}${}:{salt}${stored}:{server}", of.hash.mechanism(), of.iterations)?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl Verifier {
    pub(crate) fn matches_password(&self, password: &[u8]) -> bool {
        self.is_stored_key(
            &Self::derive(self.hash, self.iterations, &self.salt, password).stored_key,
        )
    }

    /// Checks a SCRAM client's proof over `transcript`, and returns the server's signature.
    pub(crate) fn check_proof(&self, transcript: &[u8], proof: &[u8]) -> Option<Vec<u8>> {
        let signature = self.hash.sign(&self.stored_key, transcript);
        let client_key: Vec<u8> = signature.iter().zip(proof).map(|(a, b)| a ^ b).collect();
        let is_valid =
            proof.len() == signature.len() && self.is_stored_key(&self.hash.digest(&client_key));
        is_valid.then(|| self.hash.sign(&self.server_key, transcript))
    }

    /// In constant time.
    fn is_stored_key(&self, candidate: &[u8]) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.salt);
        hmac::verify(&key, candidate, hmac::sign(&key, &self.stored_key).as_ref()).is_ok()
    }

    fn derive(hash: Hash, iterations: NonZeroU32, salt: &[u8], password: &[u8]) -> Self {
        let mut salted = hash.digest(&[]);
        pbkdf2::derive(hash.algorithms().1, iterations, salt, password, &mut salted);
        let stored_key = hash.digest(&hash.sign(&salted, b"Client Key"));
        Self {
            hash,
            iterations,
            salt: salt.to_vec(),
            stored_key,
            server_key: hash.sign(&salted, b"Server Key"),
        }
    }

    fn parse(hash: Hash, text: &str) -> Option<Self> {
        let [mechanism, iterations, keys @ ..]: [&str; 5] =
            Vec::from_iter(text.split(['$', ':'])).try_into().ok()?;
        let [salt, stored, server] = keys.map(|key| BASE64.decode(key).ok());
        let iterations =
            iterations.parse().ok().filter(|count: &NonZeroU32| count.get() <= ITERATIONS_MAX)?;
        let is_whole = |key: &Vec<u8>| key.len() == hash.digest(&[]).len();
        let (stored_key, server_key) = (stored.filter(is_whole)?, server.filter(is_whole)?);
        (mechanism == hash.mechanism()).then_some(Self {
            hash,
            iterations,
            salt: salt?,
            stored_key,
            server_key,
        })
    }
}

impl Hash {
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    pub const fn mechanism(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    const fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    fn sign(self, key: &[u8], data: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithms().0, key), data).as_ref().to_vec()
    }

    fn digest(self, data: &[u8]) -> Vec<u8> {
        digest::digest(self.algorithms().0.digest_algorithm(), data).as_ref().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_file_admits_only_its_user_and_a_truncated_one_is_refused() {
        let mut users = Users::parse("# none yet\r\n\r\n").unwrap();
        users.set("engine", "right").unwrap();
        let text = users.to_string();
        let users = Users::parse(&text.replace('\n', "\r\n")).unwrap();
        let admits = |name, password: &str| {
            users.verifier(name, Hash::Sha512).matches_password(password.as_bytes())
        };
        assert!(admits("engine", "right") && !admits("engine", "wrong") && !admits("other", ""));
        assert_eq!(users.verifier("other", Hash::Sha256).check_proof(b"", &[]), None);
        for length in 1..text.trim_end().len() {
            assert!(Users::parse(&text[..length]).is_err(), "{length} bytes");
        }
    }
}
