//! Fuzzes HTTP parsing: it never panics, and finds the same requests however the bytes are split. A body that the proxy
//! copies keeps its content and ends where the original does.

use mutirao_http_framing::{BodyCopier, BodyDecoder, Length, MAX_BODY_BYTES, Reader, ResponseHead, field_space};
use mutirao_wire::time::Time;

/// Runs one case. Panics if an invariant is violated.
pub(crate) fn run(bytes: &[u8]) {
    let whole = requests(bytes, usize::MAX);
    for piece in [1, 2 + bytes.len() % 61] {
        assert_eq!(requests(bytes, piece), whole, "in pieces of {piece}");
    }
    match ResponseHead::parse(bytes, &mut field_space()) {
        Ok(Some(ResponseHead { length: Some(length), bytes: head, .. })) => copy(&bytes[head..], length),
        _ => copy(bytes, Length::Chunked),
    }
}

fn copy(body: &[u8], length: Length) {
    let mut copier = BodyCopier::new(Some(length), true);
    let mut copied = Vec::new();
    let mut used = 0;
    for piece in body.chunks(1 + body.len() % 17).chain([&[][..]]) {
        let mut rest = piece;
        if copier.copy(&mut rest, &mut copied, |_| true).is_err() {
            break;
        }
        used += piece.len() - rest.len();
    }
    let original = decode(body, length);
    let copy = decode(&copied, Length::Chunked);
    assert_eq!(original.0, copy.0, "the content");
    assert_eq!((original.1, copy.1), copier.is_done().then_some((used, copied.len())).unzip(), "the ends");
}

/// Decodes a body up to the first protocol error. Returns its content, and its end offset if it is complete.
fn decode(body: &[u8], length: Length) -> (Vec<u8>, Option<usize>) {
    let mut decoder = BodyDecoder::new(length);
    let mut rest = body;
    let mut content = Vec::new();
    while let Ok(piece) = decoder.next(&mut rest) {
        let Some(piece) = piece else { return (content, decoder.is_done().then_some(body.len() - rest.len())) };
        content.extend(piece);
    }
    (content, None)
}

/// Parses the requests up to the first protocol error, feeding `piece` bytes at a time.
fn requests(bytes: &[u8], piece: usize) -> Vec<(String, Vec<u8>)> {
    let mut reader = Reader::default();
    let mut found = Vec::new();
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
