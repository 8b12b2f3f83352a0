//! Reads a table whose first row names the columns, as spreadsheets and PowerShell save it.
//!
//! Fields are separated by commas, semicolons, tabs or bars. The parser accepts any text, so its fields are checked
//! here: after an unclosed quote, it would read the rest of the file as one field.

use std::io::Read;
use std::vec;

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};
use mutirao_wire::{MAX_JSON_BYTES, quote};

use super::spreadsheet::has_decimal_comma;
use super::text_lines::{TextLine, TextLines};
use super::{InputValues, check_encoding, preamble};

/// The candidate separators. If several are equally frequent in the first row, the last in this list wins.
pub(super) const SEPARATORS: [u8; 4] = *b"|,;\t";

/// One row, with a value for every column.
#[derive(Debug)]
pub(super) struct TableRow {
    pub(super) line: u64,
    pub(super) fields: InputValues,
    /// For each field, whether it was written in quotes.
    pub(super) quoted: Vec<bool>,
}

/// The rows of a table that are not empty, each with a value for every column.
#[derive(Debug)]
pub(super) struct CsvRows<R> {
    /// The lines that were read in search of the header.
    lookahead: vec::IntoIter<TextLine>,
    lines: TextLines<R>,
    /// The field separator. `None` for a single column, in which a decimal comma needs no quotes.
    pub(super) separator: Option<u8>,
    parser: csv_core::Reader,
    /// Whether the first row has blanks around its separators, as in a table that was typed by hand.
    is_padded: bool,
    pub(super) names: Vec<String>,
}

impl<R: Read> CsvRows<R> {
    /// Reads the header. An unnamed column is named by its number, or like `column1` if that is taken. `columns` lists
    /// those that the command uses, which helps to distinguish the header from a title.
    pub(super) fn new(source: R, columns: &[String]) -> Result<CsvRows<R>, String> {
        let mut lines = TextLines::new(source);
        let lookahead = preamble::skip(&mut lines, columns).map_err(|error| error.to_string())?.into_iter();
        let mut rows = CsvRows {
            lookahead,
            lines,
            separator: None,
            parser: csv_core::Reader::default(),
            is_padded: false,
            names: Vec::new(),
        };
        let mut stated = None;
        while let Some(line) = rows.next_line()? {
            match line.bytes.trim_ascii_start() {
                [b's', b'e', b'p', b'=', separator, ..] | [b'"', b's', b'e', b'p', b'=', separator, ..] => {
                    stated = Some(*separator);
                }
                text if text.starts_with(b"#TYPE ") => {}
                text if text.iter().all(|byte| SEPARATORS.contains(byte) || b" \"".contains(byte)) => {}
                _ => {
                    // A quoted column name may span lines, so keep reading until all quotes are closed.
                    let mut text = [&line.bytes[..], b"\n"].concat();
                    while memchr::memchr_iter(b'"', &text).count() % 2 == 1 {
                        rows.extend(&mut text, line.number)?;
                    }
                    rows.separator = stated.or_else(|| separator(&text));
                    // Decoded text has no NUL, so that separates nothing.
                    let delimiter = rows.separator.unwrap_or(0);
                    rows.parser = ReaderBuilder::new().delimiter(delimiter).terminator(Terminator::Any(b'\n')).build();
                    rows.name_columns(text, line.number)?;
                    return Ok(rows);
                }
            }
        }
        Err("the table is empty; expected the names of the columns in its first row".to_owned())
    }

    fn next_line(&mut self) -> Result<Option<TextLine>, String> {
        self.lookahead.next().map(Ok).or_else(|| self.lines.next()).transpose().map_err(|error| error.to_string())
    }

    fn name_columns(&mut self, text: Vec<u8>, line: u64) -> Result<(), String> {
        self.is_padded = text.windows(2).any(|pair| Some(pair[0]) == self.separator && pair[1] == b' ');
        let mut fields = self.split(text, line)?.fields;
        while fields.pop_if(|name| name.trim_ascii().is_empty()).is_some() {}
        for (field, number) in fields.iter().zip(1..) {
            let name = match String::from_utf8_lossy(field).trim() {
                "" if fields.iter().any(|other| other.trim_ascii() == format!("{number}").as_bytes()) => {
                    format!("column{number}")
                }
                "" => format!("{number}"),
                name => name.to_owned(),
            };
            if self.names.contains(&name) {
                return Err(format!("line {line}: two columns have the name `{}`; rename one", quote(&name, 40)));
            }
            self.names.push(name);
        }
        Ok(())
    }

    /// Adds the next line to a row that has begun on `line` and has an open quote.
    fn extend(&mut self, text: &mut Vec<u8>, line: u64) -> Result<(), String> {
        let next = self.next_line()?;
        let next = next.filter(|_| text.len() <= MAX_JSON_BYTES);
        let next = next.ok_or_else(|| format!("line {line}: a quote is not closed within {MAX_JSON_BYTES} bytes"))?;
        text.extend(next.bytes);
        text.push(b'\n');
        Ok(())
    }

    /// The row that begins with `text`, which ends with a line break and is not blank.
    fn split(&mut self, mut text: Vec<u8>, line: u64) -> Result<TableRow, String> {
        let mut row = TableRow { line, fields: Vec::new(), quoted: Vec::new() };
        let mut at = 0;
        loop {
            let blanks = text[at..].iter().take_while(|byte| **byte == b' ').count();
            let is_quoted = text.get(at + blanks) == Some(&b'"');
            // The parser recognises a quote only at the very start of a field.
            let start = if is_quoted { at + blanks } else { at };
            at = start;
            let mut field = Vec::new();
            let is_last = loop {
                let mut part = [0; 256];
                let (result, read, written) = self.parser.read_field(&text[at..], &mut part);
                at += read;
                field.extend_from_slice(&part[..written]);
                match result {
                    ReadFieldResult::OutputFull => {}
                    ReadFieldResult::InputEmpty => self.extend(&mut text, line)?,
                    ReadFieldResult::Field { record_end } => break record_end,
                    ReadFieldResult::End => break true,
                }
            };
            if is_quoted {
                field = within_quotes(field, &text[start..at - 1]).ok_or_else(|| {
                    format!("line {line}: text follows a closing quote; write a quote within quotes as \"\"")
                })?;
            } else if self.is_padded {
                field = field.trim_ascii().to_vec();
            }
            check_encoding(&field, line)?;
            row.fields.push(field);
            row.quoted.push(is_quoted);
            if is_last {
                return Ok(row);
            }
        }
    }

    fn read(&mut self) -> Result<Option<TableRow>, String> {
        while let Some(line) = self.next_line()? {
            if line.bytes.trim_ascii().is_empty() {
                continue;
            }
            let is_split = self.separator.is_none() && separator(&line.bytes).is_some_and(|found| found != b'|');
            if is_split && !has_decimal_comma(&String::from_utf8_lossy(&line.bytes)) {
                return Err(format!(
                    "line {} has several fields, but the first row has only `{}`; remove any lines above the names of \
                     the columns, or put this value in quotes",
                    line.number,
                    quote(&self.names.concat(), 40)
                ));
            }
            let mut row = self.split([&line.bytes[..], b"\n"].concat(), line.number)?;
            let used = row.fields.iter().rposition(|field| !field.trim_ascii().is_empty());
            let Some(last) = used else { continue };
            let columns = self.names.len();
            if last >= columns || row.fields.len() < columns {
                let names = quote(&self.names.join(", "), 200);
                let line = line.number;
                let count = row.fields.len();
                return Err(format!("line {line} has {count} fields, but the first row names {columns}: {names}"));
            }
            row.fields.truncate(columns);
            row.quoted.truncate(columns);
            return Ok(Some(row));
        }
        Ok(None)
    }
}

impl<R: Read> Iterator for CsvRows<R> {
    type Item = Result<TableRow, String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Takes a `field` that was parsed from the quoted `source`, and removes the blanks that follow the closing quote.
/// Returns `None` if other text follows it.
fn within_quotes(mut field: Vec<u8>, source: &[u8]) -> Option<Vec<u8>> {
    let quoted = source.trim_ascii_end();
    field.truncate(field.len().saturating_sub(source.len() - quoted.len()));
    // Before the closing quote, each quote of the field is written twice.
    let expected = 2 + field.len() + memchr::memchr_iter(b'"', &field).count();
    (quoted.ends_with(b"\"") && quoted.len() == expected).then_some(field)
}

/// The most frequent separator outside quotes.
fn separator(names: &[u8]) -> Option<u8> {
    let bare = || names.split(|byte| *byte == b'"').step_by(2).flatten();
    let counts = SEPARATORS.map(|separator| (separator, bare().filter(|byte| **byte == separator).count()));
    counts.into_iter().filter(|(_, count)| *count > 0).max_by_key(|(_, count)| *count).map(|(separator, _)| separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names and the rows, with a bar between fields.
    fn read(text: &[u8]) -> Result<Vec<String>, String> {
        let rows = CsvRows::new(text, &[])?;
        let names = rows.names.join("|");
        [Ok(names)].into_iter().chain(rows.map(|row| Ok(String::from_utf8(row?.fields.join(&b'|')).unwrap()))).collect()
    }

    #[test]
    fn a_table_is_the_same_however_it_was_saved() {
        for text in [
            "name,n\n\"é, \"\"b\"\"\nc\",1\n5\",\n",
            "\u{feff}name;n;;\r\n\"é, \"\"b\"\"\r\nc\";1;;\r\n5\";;;\r\n;;;\r\n\x1a",
            "\t\rname\tn\r\"é, \"\"b\"\"\rc\"\t1\r\r5\"\t",
            "sep=:\nname:n\n\"é, \"\"b\"\"\nc\":1\n5\":\n",
            "#TYPE System.Object\r\n\"name\",\"n\"\r\n\"é, \"\"b\"\"\nc\",\"1\"\r\n\"5\"\"\",\r\n",
            "name , n\n \"é, \"\"b\"\"\nc\" , 1\n5\" , \n",
        ] {
            assert_eq!(read(text.as_bytes()).unwrap(), ["name|n", "é, \"b\"\nc|1", "5\"|"], "{text}");
        }
        assert_eq!(read(b",\"a\nb\"\n0, x\n").unwrap(), ["1|a\nb", "0| x"]);
        assert_eq!(read(b",0,1\n0,a,b\n").unwrap(), ["column1|0|1", "0|a|b"]);
        assert_eq!(read(b"rate\n0,5\n").unwrap(), ["rate", "0,5"]);
    }

    #[test]
    fn a_field_may_have_any_length() {
        for length in [0, 254, 255, 256, 257, 512, 50_000] {
            let long = "x".repeat(length);
            assert_eq!(read(format!("a,b\n1,{long}\n").as_bytes()).unwrap()[1], format!("1|{long}"));
            assert_eq!(read(format!("a,b\n1,\"{long}\n\n\"\n").as_bytes()).unwrap()[1], format!("1|{long}\n\n"));
        }
    }

    #[test]
    fn a_table_that_is_unclear_is_refused_with_the_line_and_the_cause() {
        for (text, cause) in [
            (&b"a,b\n1,2\n1,2,3\n"[..], "line 3 has 3 fields"),
            (b"a,b\n1\n", "line 2 has 1 fields"),
            (b"a,b\n\"1,2\n3,4\n", "line 2: a quote is not closed"),
            (b"a,b\n\"1\"2,3\n", "line 2: text follows"),
            (b"a,b\n\"1\"2\",3\n", "line 2: text follows"),
            (b"a,b\n\"1,2\n\"3\",4\n", "line 2: text follows"),
            (b"PK\x03\x04\x14\0", "spreadsheet"),
            (b"a\0,\0b\0\n\0", "UTF-16 without a byte order mark"),
            (b"Report\na;b\n", "remove any lines above"),
            (b"a,a\n", "two columns"),
            (b"a;b\r\nS\xe3o;1\r\n", "Windows-1252"),
            (b"\n", "empty"),
        ] {
            assert!(read(text).unwrap_err().contains(cause), "{cause}");
        }
    }
}
