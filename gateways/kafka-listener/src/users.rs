//! The released interface to the file of users.

use std::fmt;

/// The users who may connect.
#[derive(Clone)]
pub struct Users(pub(crate) passwords::Users);

impl Users {
    /// Blank lines and lines that start with `#` are skipped. An error names the line and never quotes it.
    pub fn parse(text: &str) -> Result<Self, String> {
        passwords::Users::parse(text).map(Self)
    }

    /// Adds a user, or replaces the password.
    pub fn set(&mut self, name: &str, password: &str) -> Result<(), String> {
        self.0.set(name, password)
    }

    /// Removes a user.
    pub fn remove(&mut self, name: &str) -> Result<(), String> {
        self.0.remove(name)
    }

    /// Whether this is the user's password.
    #[must_use]
    pub fn has_password(&self, name: &str, password: &str) -> bool {
        self.0.has_password(name, password)
    }

    /// Whether both files have the user, with the same verifiers.
    #[must_use]
    pub fn agrees_on(&self, name: &str, other: &Self) -> bool {
        self.0.agrees_on(name, &other.0)
    }
}

/// The file's content.
impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
