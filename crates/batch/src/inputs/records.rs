//! Reads the values in a file or on standard input, one at a time and including the blank ones.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::iter;
use std::path::Path;

use mutirao_wire::MAX_JSON_BYTES;
use mutirao_wire::text::NotText;

use super::text_lines::{BOM, TextLines};
use super::{LazyItems, check_encoding};

const NUL_IN_LINES: &str = "the input has a NUL byte; add -0 if NUL bytes separate the inputs, or, if it is \
    a spreadsheet, compressed, UTF-32, or UTF-16 without a byte order mark, save it as text in UTF-8";

/// The [`lines`] of a file, or with `null` its [`names`]. `-` is standard input.
pub(super) fn open(path: &Path, null: bool) -> Result<LazyItems<Vec<u8>>, String> {
    let read = |source: Box<dyn Read + Send>| -> LazyItems<Vec<u8>> {
        if null { Box::new(names(source)) } else { Box::new(lines(source)) }
    };
    if path == Path::new("-") {
        return Ok(read(Box::new(io::stdin())));
    }
    let label = path.display().to_string();
    let file = File::open(path).map_err(|error| format!("{label}: {error}"))?;
    Ok(Box::new(read(Box::new(file)).map(move |value| value.map_err(|what| format!("{label}: {what}")))))
}

/// The decoded lines, without their line breaks.
pub(super) fn lines(source: impl Read) -> impl Iterator<Item = Result<Vec<u8>, String>> {
    // Do not wait for the source before the first line is needed.
    iter::once_with(|| TextLines::new(source)).flatten().map(|line| {
        let line = line.map_err(|error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(NotText::Nul) => NUL_IN_LINES.to_owned(),
            _ => format!("the input cannot be read: {error}"),
        })?;
        check_encoding(&line.bytes, line.number)
            .map_err(|error| format!("{error}, or pass file names with NUL bytes between them, and add -0"))?;
        Ok(line.bytes)
    })
}

/// Reads NUL-terminated names, without decoding them.
pub(super) fn names(source: impl Read) -> impl Iterator<Item = Result<Vec<u8>, String>> {
    let mut source = BufReader::new(source);
    let mut is_first = true;
    iter::from_fn(move || {
        let mut name = Vec::new();
        match source.by_ref().take(MAX_JSON_BYTES as u64 + 1).read_until(0, &mut name) {
            Ok(0) => return None,
            Ok(_) => _ = name.pop_if(|last| *last == 0),
            Err(error) => return Some(Err(format!("the input cannot be read: {error}"))),
        }
        if name.len() > MAX_JSON_BYTES {
            return Some(Err(format!(
                "an input is longer than {MAX_JSON_BYTES} bytes; with -0, separate inputs with NUL bytes"
            )));
        }
        // PowerShell puts a byte order mark before whatever it writes into a pipe.
        let unmarked = if is_first { name.strip_prefix(BOM).map(<[u8]>::to_vec) } else { None };
        is_first = false;
        Some(Ok(unmarked.unwrap_or(name)))
    })
}
