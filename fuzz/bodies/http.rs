//! Any bytes as HTTP: reading never panics, and finds the same requests however the bytes are cut.

use mutirao::http::framing::{MAX_BODY_BYTES, Reader};
use mutirao::time::Time;

/// Runs one case. Panics where a law is broken.
pub(crate) fn run(bytes: &[u8]) {
    let whole = requests(bytes, usize::MAX);
    for piece in [1, 2 + bytes.len() % 61] {
        assert_eq!(requests(bytes, piece), whole, "in pieces of {piece}");
    }
}

/// The requests before the first violation.
fn requests(bytes: &[u8], piece: usize) -> Vec<(String, Vec<u8>)> {
    let (mut reader, mut found) = (Reader::default(), Vec::new());
    for mut input in bytes.chunks(piece) {
        while !input.is_empty() {
            let read = reader.read(&mut input, Time::ZERO, &mut Vec::new(), |head, body| {
                assert!(body.len() <= MAX_BODY_BYTES);
                (format!("{head:?}"), body.to_vec())
            });
            let Ok(request) = read else { return found };
            found.extend(request);
        }
    }
    found
}
