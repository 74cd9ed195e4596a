//! The grammar of a column list, for `--columns` and for SQL's CREATE TABLE.
//!
//! ```text
//! list   = (key "(" name, ... ")" | column), ...
//! column = name type (key | NOT NULL | NULL | DEFAULT expression)*
//! key    = [CONSTRAINT name] PRIMARY KEY
//! ```

/// The text of a list. Its callers differ in their rules for names, and in their errors.
pub trait ColumnTokens: Sized {
    /// A column's type.
    type Type;
    /// A column's default.
    type Default;
    /// Of any method.
    type Error;

    /// Whether the token so far ahead is this keyword or parenthesis.
    fn is_word(&self, ahead: usize, word: &str) -> bool;
    /// Consumes these keywords if all of them come next.
    fn take_words(&mut self, words: &str) -> bool;
    /// Consumes a comma or a parenthesis if it comes next.
    fn take_symbol(&mut self, symbol: char) -> bool;
    /// Consumes a name.
    fn name(&mut self) -> Result<String, Self::Error>;
    /// Consumes a type, which [`TypeName`](super::TypeName) interprets.
    fn column_type(&mut self) -> Result<Self::Type, Self::Error>;
    /// Consumes the expression after DEFAULT.
    fn default(&mut self) -> Result<Self::Default, Self::Error>;
    /// The error for the next token.
    fn unexpected<T>(&self, expected: &str) -> Result<T, Self::Error>;
}

/// One column of a list.
pub struct Declaration<T: ColumnTokens> {
    /// As the tokens give it.
    pub name: String,
    /// Its type.
    pub of: T::Type,
    /// Whether it says so. A key's columns need not.
    pub not_null: bool,
    /// Its default.
    pub default: Option<T::Default>,
}

/// What a list declares so far.
pub struct ColumnList<T: ColumnTokens> {
    /// In their order.
    pub columns: Vec<Declaration<T>>,
    /// A valid list has at most one.
    pub keys: Vec<Vec<String>>,
}

impl<T: ColumnTokens> Default for ColumnList<T> {
    fn default() -> Self {
        Self { columns: Vec::new(), keys: Vec::new() }
    }
}

impl<T: ColumnTokens> ColumnList<T> {
    /// Consumes a column or a key.
    pub fn parse_item(&mut self, tokens: &mut T) -> Result<(), T::Error> {
        // Outside SQL, `constraint int primary key` is a column.
        let is_column = tokens.is_word(0, "constraint") && !tokens.is_word(4, "(");
        if is_column || !take_key(tokens)? {
            return self.parse_column(tokens);
        }
        if !tokens.take_symbol('(') {
            return tokens.unexpected("primary key (COLUMN, ...)");
        }
        let mut key = vec![tokens.name()?];
        while tokens.take_symbol(',') {
            key.push(tokens.name()?);
        }
        self.keys.push(key);
        if tokens.take_symbol(')') {
            Ok(())
        } else {
            tokens.unexpected("primary key (COLUMN, ...)")
        }
    }

    /// Consumes a column.
    pub fn parse_column(&mut self, tokens: &mut T) -> Result<(), T::Error> {
        let (name, of) = (tokens.name()?, tokens.column_type()?);
        let mut column = Declaration { name, of, not_null: false, default: None };
        loop {
            if take_key(tokens)? {
                self.keys.push(vec![column.name.clone()]);
            } else if tokens.take_words("not null") {
                column.not_null = true;
            } else if column.default.is_none() && tokens.take_words("default") {
                column.default = Some(tokens.default()?);
            } else if !tokens.take_words("null") {
                self.columns.push(column);
                return Ok(());
            }
        }
    }
}

fn take_key<T: ColumnTokens>(tokens: &mut T) -> Result<bool, T::Error> {
    if tokens.is_word(0, "constraint") && tokens.is_word(2, "primary") {
        tokens.take_words("constraint");
        tokens.name()?;
    }
    Ok(tokens.take_words("primary key"))
}
