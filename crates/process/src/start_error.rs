//! Explains why a program could not be started when the system's error is misleading. For example, the system reports
//! "No such file or directory" if the interpreter of a script is missing, not the script.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// How much of a script is read to find its first line. Operating systems read no more than this either.
const MAX_SHEBANG_BYTES: u64 = 256;

/// A message that names the program, the cause, and a solution if one is known.
pub fn explain_start_error(program: &Path, error: &io::Error) -> String {
    let shown = program.display().to_string();
    match cause(program) {
        Some(cause) => format!("{} cannot be started: {cause}", shown.escape_debug()),
        None => format!("{shown} cannot be started: {error}"),
    }
}

/// Checks a program for common problems: Windows line endings in its name or first line, a missing interpreter, or a
/// byte order mark. `None` if none of them is found.
pub fn cause(program: &Path) -> Option<String> {
    if program.as_os_str().as_encoded_bytes().ends_with(b"\r") {
        let from = "its name ends in a carriage return (\\r), because the file that names it has Windows line endings";
        return Some(format!("{from} (CRLF); save that file with LF"));
    }
    let start = read_head(&find(program)?)?;
    if start.starts_with(b"\xef\xbb\xbf#!") {
        return Some("the script begins with a byte order mark; save it as UTF-8 without BOM".to_owned());
    }
    let line = start.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    if line.ends_with(b"\r") {
        let line = String::from_utf8_lossy(line.trim_ascii()).into_owned();
        let file = program.display();
        let fix = format!("save it with LF, for example with: sed -i 's/\\r$//' {file}");
        return Some(format!("the script has Windows line endings (CRLF), including its first line `#!{line}`; {fix}"));
    }
    let interpreter = String::from_utf8_lossy(line).split_whitespace().next()?.to_owned();
    let missing = !Path::new(&interpreter).exists();
    missing.then(|| format!("its first line names the interpreter `{interpreter}`, which does not exist"))
}

/// The interpreter that a script looks for in PATH, as in `#!/usr/bin/env python3`.
pub fn env_interpreter(script: &Path) -> Option<String> {
    let start = String::from_utf8_lossy(&read_head(script)?).into_owned();
    let mut words = start.strip_prefix("#!")?.lines().next()?.split_whitespace();
    words.next().filter(|first| first.ends_with("/env"))?;
    words.next().filter(|name| !name.starts_with('-') && !name.contains(['=', '/'])).map(str::to_owned)
}

fn read_head(file: &Path) -> Option<Vec<u8>> {
    let mut start = Vec::new();
    File::open(file).ok()?.take(MAX_SHEBANG_BYTES).read_to_end(&mut start).ok().map(|_| start)
}

/// Locates a program, searching `PATH` unless its name contains a `/`.
fn find(program: &Path) -> Option<PathBuf> {
    if program.components().count() > 1 || program.has_root() {
        return Some(program.to_owned());
    }
    let search_path = env::var_os("PATH")?;
    env::split_paths(&search_path).map(|dir| dir.join(program)).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_error_names_the_real_cause_instead_of_a_missing_script() {
        let dir = tempfile::tempdir().unwrap();
        let message = |text: &str| {
            let file = dir.path().join("run.sh");
            fs::write(&file, text).unwrap();
            explain_start_error(&file, &io::ErrorKind::NotFound.into())
        };
        let crlf = message("#!/bin/sh\r\necho\r\n");
        assert!(crlf.contains("Windows line endings (CRLF)") && crlf.contains("`#!/bin/sh`"), "{crlf}");
        assert!(crlf.contains("sed -i") && !crlf.contains('\r'), "{crlf}");
        assert!(message("#!/no/such/python -u\n").contains("`/no/such/python`, which does not exist"));
        assert!(message("\u{feff}#!/bin/sh\n").contains("without BOM"));
        assert!(message("#!/bin/sh\n").ends_with("cannot be started: entity not found"));
        let named = explain_start_error(Path::new("ls\r"), &io::ErrorKind::NotFound.into());
        assert!(named.starts_with("ls\\r cannot be started: its name ends in a carriage return"), "{named}");
    }
}
