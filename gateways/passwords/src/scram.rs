//! The two steps of a SCRAM server (RFC 5802), without channel binding.

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};

use crate::random_bytes;
use crate::users::{Hash, Users, Verifier};

/// A login that waits for the client's proof.
pub struct Challenge {
    user: String,
    verifier: Verifier,
    binding: String,
    nonce: String,
    transcript: String,
}

impl Challenge {
    /// Takes the client's first token, and returns the server's. PostgreSQL names the `user` outside it.
    #[must_use]
    pub fn new(
        users: &Users,
        hash: Hash,
        token: &str,
        user: Option<&str>,
    ) -> Option<(Self, String)> {
        let (acts_as, bare) =
            token.strip_prefix("n,").or(token.strip_prefix("y,"))?.split_once(',')?;
        let mut fields = bare.split(',');
        let name = fields.next()?.strip_prefix("n=")?;
        let client_nonce = fields.next()?.strip_prefix("r=")?;
        if !acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name) {
            return None;
        }
        let user = user.map_or_else(|| name.replace("=2C", ",").replace("=3D", "="), str::to_owned);
        let verifier = users.verifier(&user, hash);
        let nonce = format!("{client_nonce}{:032x}", u128::from_le_bytes(random_bytes()));
        let challenge =
            format!("r={nonce},s={},i={}", BASE64.encode(&verifier.salt), verifier.iterations);
        let binding = BASE64.encode(token.strip_suffix(bare)?);
        let transcript = format!("{bare},{challenge}");
        Some((Self { user, verifier, binding, nonce, transcript }, challenge))
    }

    /// Returns the user and the server's last token, if the client has proved its password.
    #[must_use]
    pub fn verify(self, token: &str) -> Option<(String, String)> {
        let Self { user, verifier, binding, nonce, transcript } = self;
        let (signed, proof) = token.rsplit_once(",p=")?;
        let echoed = signed.strip_prefix(&format!("c={binding},r="))?.split(',').next()?;
        let transcript = format!("{transcript},{signed}");
        let signature = verifier.check_proof(transcript.as_bytes(), &BASE64.decode(proof).ok()?)?;
        // librdkafka before 2.6.1 repeats its own nonce in front.
        echoed.ends_with(&nonce).then(|| (user, format!("v={}", BASE64.encode(signature))))
    }
}
