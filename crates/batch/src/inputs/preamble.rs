//! Skips titles and comments above the header of a table. The header is the row with all columns that the command names.

use std::io;

use super::rows::SEPARATORS;
use super::text_lines::TextLine;

/// How many lines are searched for the header.
const MAX_LINES: usize = 200;

/// Reads lines up to and including the header, and returns them without the titles and comments above it. If no row is
/// clearly the header, returns all lines read.
pub(super) fn skip(
    lines: &mut impl Iterator<Item = io::Result<TextLine>>,
    columns: &[String],
) -> io::Result<Vec<TextLine>> {
    let mut read = Vec::new();
    let mut widest = 0;
    for line in lines.take(if columns.is_empty() { 0 } else { MAX_LINES }) {
        let line = line?;
        let text = String::from_utf8_lossy(&line.bytes).into_owned();
        let fields = text.split(SEPARATORS.map(char::from)).map(|field| field.trim_matches([' ', '"']));
        let fields = Vec::from_iter(fields.filter(|field| !field.is_empty()));
        let has_column = |column: &String| fields.iter().any(|field| field.eq_ignore_ascii_case(column));
        // `#id,name` may be a header.
        let is_comment =
            text.starts_with("# ") || text.starts_with("##") || (text.starts_with('#') && fields.len() == 1);
        // Accept a row as the header only if all earlier rows have fewer fields. An earlier row with as many may be
        // data, which must not be dropped.
        if columns.iter().all(has_column) && fields.len() > widest {
            read.retain(|above: &TextLine| above.bytes.starts_with(b"sep=") || above.bytes.starts_with(b"\"sep="));
            read.push(line);
            break;
        }
        read.push(line);
        if !is_comment {
            widest = widest.max(fields.len());
            // Stop at what looks like a header, so that rows from a pipe are not held back.
            if widest > 2 || columns.iter().any(has_column) {
                break;
            }
        }
    }
    Ok(read)
}
