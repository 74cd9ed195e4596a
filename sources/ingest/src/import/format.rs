//! What reading a file has shown about its format.

#[derive(Clone, Copy, Debug)]
pub(super) enum Format {
    Csv {
        header_line: u64,
        /// The last row's line, if it has no line end.
        unterminated_line: Option<u64>,
        /// The first row that has every column, and no value in any.
        blank_line: Option<u64>,
    },
    JsonLines,
}
