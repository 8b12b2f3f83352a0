//! Recognises the protocol of a connection by its first bytes.

use super::CloseReason;

/// The methods of HTTP/1.1, with `PATCH`, and the first word of an HTTP/2 preface. Each has the space that ends it.
const METHODS: [&[u8]; 10] =
    [b"GET ", b"POST ", b"PUT ", b"DELETE ", b"HEAD ", b"OPTIONS ", b"PATCH ", b"CONNECT ", b"TRACE ", b"PRI "];

/// This many bytes always decide the protocol.
pub(super) const DECIDING_BYTES: usize = 8;

/// The first byte of a TLS record that holds a handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The protocol of a connection, as its first bytes show it. Blanks before them are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// HTTP.
    Http,
    /// TLS.
    Tls,
    /// Lines of JSON.
    Lines,
    /// Not decided yet: these bytes may still become HTTP.
    Open,
}

/// Recognises the protocol by the first bytes.
pub fn judge(first: &[u8]) -> Opening {
    if first.first() == Some(&TLS_HANDSHAKE) {
        Opening::Tls
    } else if METHODS.iter().any(|method| first.starts_with(method)) {
        Opening::Http
    } else if METHODS.iter().any(|method| method.starts_with(first)) {
        Opening::Open
    } else {
        Opening::Lines
    }
}

/// Whether a line has the end of an HTTP request line. More may follow it, if a bracket in the target has joined lines.
pub(super) fn names_http(line: &[u8]) -> bool {
    memchr::memmem::find(line, b" HTTP/1.").is_some()
}

/// Appends the answer to an HTTP request that no HTTP session has taken.
pub(super) fn refuse_http(first: &[u8], out: &mut Vec<u8>) {
    let body = r#"{"detail":"this HTTP method is not served here","error":"NOT_IMPLEMENTED","retry":false}"#;
    let head = format!(
        "HTTP/1.1 501 Not Implemented\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         X-Content-Type-Options: nosniff\r\nContent-Security-Policy: default-src 'none'; frame-ancestors 'none'\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );
    out.extend_from_slice(head.as_bytes());
    // The answer to HEAD must have no body.
    if !first.starts_with(b"HEAD ") {
        out.extend_from_slice(body.as_bytes());
    }
}

/// Recognises, by a line that it sent, a server that speaks another protocol. This node has connected to it by mistake.
pub(super) fn of_server(line: &[u8]) -> Option<CloseReason> {
    if line.starts_with(b"HTTP/1.") {
        Some(CloseReason::Http)
    } else if line.starts_with(b"\x15\x03") || line.starts_with(b"\x16\x03") {
        Some(CloseReason::Tls)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_and_a_space_is_http_and_what_may_become_one_waits() {
        for method in METHODS {
            assert_eq!(judge(method), Opening::Http);
            for cut in 0..method.len() {
                assert_eq!(judge(&method[..cut]), Opening::Open);
            }
        }
        assert_eq!(judge(b"GET / HTTP/1.1\r\n"), Opening::Http);
    }

    #[test]
    fn anything_else_is_lines() {
        for first in ["{", "GEX", "GET\t", "get ", "POST\n", "PATCHY ", "[", "\u{16}"] {
            let expected = if first == "\u{16}" { Opening::Tls } else { Opening::Lines };
            assert_eq!(judge(first.as_bytes()), expected, "{first:?}");
        }
    }
}
