//! Reads the values in a file or on standard input, one at a time and including the blank ones.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::iter;
use std::path::Path;

use mutirao_wire::MAX_JSON_BYTES;
use mutirao_wire::text::{TextDecoder, TextLines};

use super::{LazyItems, check_encoding, warn};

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
    let mut has_warned = false;
    TextLines::new(TextDecoder::for_file_names(source), MAX_JSON_BYTES).map(move |line| {
        let line = line.map_err(|error| format!("the input cannot be read: {error}"))?;
        if line.bytes.contains(&0) {
            return Err("the input has a NUL byte; add -0 if NUL bytes separate the inputs".to_owned());
        }
        match check_encoding(&line.bytes, line.number) {
            // A CR shows that the list comes from Windows, so the invalid UTF-8 is text in a Windows code page. In
            // other lists, it may be the name of a file that only the workers have.
            Err(error) if line.end == Some(b'\r') => return Err(error),
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                warn(&format!(
                    "{error} (ignore this if the inputs are file names); the input's bytes are passed on as they are"
                ));
            }
            _ => {}
        }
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
        let unmarked = if is_first { name.strip_prefix("\u{feff}".as_bytes()).map(<[u8]>::to_vec) } else { None };
        is_first = false;
        Some(Ok(unmarked.unwrap_or(name)))
    })
}
