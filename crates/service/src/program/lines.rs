//! Formats requests to a program, and splits its output into lines.

use std::io::{ErrorKind, Read};

use mutirao_state_machine::Run;
use mutirao_wire::Json;
use mutirao_wire::needs::ResourceGrant;

use crate::JobFiles;

/// How many bytes of a line that is too long are kept, to find the request that it answers.
const TRUNCATED_PREFIX_BYTES: usize = 1024;

/// A line without its newline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProgramLine {
    /// The line, or its start if it was too long.
    pub(super) text: String,
    /// Whether the line was longer than the limit.
    pub(super) is_truncated: bool,
    /// Whether the line was valid UTF-8. If not, `text` has replacement characters.
    pub(super) is_utf8: bool,
}

/// Reads lines of at most `max` bytes until the end of `from`, or until `on_line` returns false. Of longer lines, only
/// the start is reported. A complete JSON object is reported without waiting for its newline, which some programs never
/// write.
pub(super) fn read_lines(mut from: impl Read, max: usize, mut on_line: impl FnMut(ProgramLine) -> bool) {
    let mut line: Vec<u8> = Vec::new();
    let mut is_skipping = false;
    // Whether to skip the newline of a line that was reported before it arrived.
    let mut skip_newline = false;
    let mut bytes = [0; 8 * 1024];
    loop {
        let count = match from.read(&mut bytes) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(_) => break,
        };
        let mut rest = &bytes[..count];
        if std::mem::take(&mut skip_newline) {
            rest = rest.strip_prefix(b"\r").unwrap_or(rest);
            rest = rest.strip_prefix(b"\n").unwrap_or(rest);
        }
        while !rest.is_empty() {
            let end = memchr::memchr(b'\n', rest);
            let (part, after) = rest.split_at(end.map_or(rest.len(), |at| at + 1));
            rest = after;
            if !is_skipping {
                line.extend_from_slice(part);
                let length = line.len() - usize::from(end.is_some());
                if length > max {
                    line.truncate(TRUNCATED_PREFIX_BYTES);
                    is_skipping = true;
                }
                if (is_skipping || end.is_some()) && !on_line(take_line(&mut line, is_skipping)) {
                    return;
                }
            }
            if end.is_some() {
                is_skipping = false;
            }
        }
        if !is_skipping && is_object(&line) {
            skip_newline = true;
            if !on_line(take_line(&mut line, false)) {
                return;
            }
        }
    }
    if !line.is_empty() {
        on_line(take_line(&mut line, false));
    }
}

/// Whether this is a complete JSON object.
fn is_object(bytes: &[u8]) -> bool {
    // Check the brackets first, so that the parser is rarely needed.
    bytes.ends_with(b"}") && bytes.starts_with(b"{") && serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok()
}

fn take_line(line: &mut Vec<u8>, is_truncated: bool) -> ProgramLine {
    let bytes = std::mem::take(line);
    // A truncated line may end with an incomplete character.
    let is_utf8 = is_truncated || str::from_utf8(&bytes).is_ok();
    let text = String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim_end_matches(['\n', '\r']).to_owned();
    ProgramLine { text, is_truncated, is_utf8 }
}

/// Formats a request to a program.
pub(super) fn request(
    id: u64,
    run: &Run,
    files: Option<&JobFiles>,
    grant: Option<&ResourceGrant>,
    timeout_ms: u64,
) -> Vec<u8> {
    let mut line = request_prefix(id, run.method.as_str());
    // Pass PARAMS on unchanged.
    line += &format!(",\"PARAMS\":{}", run.params.as_str());
    if let Some(attempt) = &run.attempt {
        line += &format!(",\"JOB_ID\":{},\"ATTEMPT\":{}", Json::string(attempt.job_id.as_str()), attempt.attempt);
    }
    line.extend(grant.map(crate::resources::json_fields));
    for (name, path) in files.into_iter().flat_map(JobFiles::named) {
        line += &format!(",\"{name}\":{}", Json::string(&path.to_string_lossy()));
    }
    line += &format!(",\"TIMEOUT_MS\":{timeout_ms}}}\n");
    line.into_bytes()
}

/// Formats a health check.
pub(super) fn health_request(id: u64, method: &str, timeout_ms: u64) -> Vec<u8> {
    format!("{},\"PARAMS\":null,\"TIMEOUT_MS\":{timeout_ms}}}\n", request_prefix(id, method)).into_bytes()
}

fn request_prefix(id: u64, method: &str) -> String {
    format!("{{\"ID\":\"{id}\",\"METHOD\":{}", Json::string(method))
}

/// Extracts the `ID` from the start of an answer.
pub(super) fn id_from_prefix(head: &str) -> Option<u64> {
    let (_, after) = head.split_once("\"ID\"")?;
    let value = after.trim_start().strip_prefix(':')?.trim_start();
    leading_number(value.strip_prefix('"').unwrap_or(value))
}

/// The number that a text begins with.
pub(super) fn leading_number(text: &str) -> Option<u64> {
    text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_state_machine::RunId;
    use mutirao_wire::{Attempt, JobId, ServiceName, Watch};
    use proptest::prelude::*;

    use super::*;

    /// A reader that returns its bytes in chunks, cycling through a list of chunk sizes.
    struct Pieces<'a>(&'a [u8], Vec<usize>, usize);

    impl Read for Pieces<'_> {
        fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
            let size = self.1[self.2 % self.1.len()].min(self.0.len()).min(into.len());
            self.2 += 1;
            into[..size].copy_from_slice(&self.0[..size]);
            self.0 = &self.0[size..];
            Ok(size)
        }
    }

    fn lines(bytes: &[u8], sizes: Vec<usize>, max: usize) -> Vec<(String, bool)> {
        let mut found = Vec::new();
        read_lines(Pieces(bytes, sizes, 0), max, |line| {
            found.push((line.text, line.is_truncated));
            true
        });
        found
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_read_boundaries(
            text in prop::collection::vec("[a-z]{0,12}", 0..8), ended: bool, sizes in prop::collection::vec(1usize..9, 1..5)
        ) {
            let max = 6;
            let mut bytes = text.join("\n");
            if ended { bytes.push('\n'); }
            // Only the start of an overlong line is kept.
            let found = lines(bytes.as_bytes(), sizes, max);
            let mut expected: Vec<&str> = bytes.split('\n').collect();
            if expected.last() == Some(&"") { expected.pop(); }
            prop_assert_eq!(found.len(), expected.len(), "{:?} of {:?}", found, expected);
            for ((text, is_truncated), expected) in found.iter().zip(expected) {
                prop_assert_eq!(*is_truncated, expected.len() > max);
                let is_right = if *is_truncated { expected.starts_with(text.as_str()) } else { text == expected };
                prop_assert!(is_right, "{:?} of {:?}", text, expected);
            }
        }
    }

    #[test]
    fn an_endless_line_is_reported_once_and_skipped() {
        let mut bytes = vec![b'x'; 100_000];
        bytes.extend_from_slice(b"\r\nnext\r\n\nlast");
        let found = lines(&bytes, vec![999], 5000);
        assert_eq!(found.len(), 4);
        assert!(found[0].1 && found[0].0.len() == TRUNCATED_PREFIX_BYTES);
        assert_eq!(found[1..], [("next".into(), false), (String::new(), false), ("last".into(), false)]);
    }

    #[test]
    fn requests_are_json_lines_with_the_documented_fields() {
        let name = |text| ServiceName::new(text).unwrap();
        let attempt = Attempt { job_id: JobId::new("a-1-2").unwrap(), attempt: 3 };
        let params = Json::new("{\"big\":123456789012345678901234567890}").unwrap();
        let run = Run {
            run: RunId(1),
            service: name("s"),
            method: name("m"),
            params,
            timeout: Duration::ZERO,
            attempt: Some(attempt),
            output: Watch::No,
            files: None,
        };
        assert_eq!(
            String::from_utf8(request(7, &run, None, None, 250)).unwrap(),
            "{\"ID\":\"7\",\"METHOD\":\"m\",\"PARAMS\":{\"big\":123456789012345678901234567890},\"JOB_ID\":\"a-1-2\",\"ATTEMPT\":3,\"TIMEOUT_MS\":250}\n"
        );
        assert_eq!(
            String::from_utf8(health_request(8, "ping", 5)).unwrap(),
            "{\"ID\":\"8\",\"METHOD\":\"ping\",\"PARAMS\":null,\"TIMEOUT_MS\":5}\n"
        );
    }

    #[test]
    fn the_id_of_a_long_answer_is_found_in_its_prefix() {
        assert_eq!(id_from_prefix("{\"ID\":\"42\",\"RESULT\":\"xxx"), Some(42));
        assert_eq!(id_from_prefix("{\"ID\" : 42, \"RESULT\":\"xxx"), Some(42));
        for none in ["{\"RESULT\":\"xxx", "{\"ID\":\"\",", "{\"ID\"", "{\"ID\":\"99999999999999999999999\""] {
            assert_eq!(id_from_prefix(none), None, "{none}");
        }
    }
}
