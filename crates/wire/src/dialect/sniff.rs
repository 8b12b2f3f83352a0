//! Recognises the protocol of a connection by its first bytes.

use super::CloseReason;

/// The methods of HTTP/1.1, with `PATCH`, and the first word of an HTTP/2 preface. Each has the space that ends it.
const METHODS: [&[u8]; 10] =
    [b"GET ", b"POST ", b"PUT ", b"DELETE ", b"HEAD ", b"OPTIONS ", b"PATCH ", b"CONNECT ", b"TRACE ", b"PRI "];

/// The number of bytes that always suffices to detect the protocol.
pub(super) const MAX_SNIFF_BYTES: usize = 8;

/// The first byte of a TLS record that holds a handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The protocol of a connection, as detected from its first non-whitespace bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SniffedProtocol {
    Http,
    Tls,
    /// Lines of JSON.
    Lines,
    /// Not decided yet: these bytes may still become HTTP.
    Undecided,
}

/// Recognises the protocol by the first bytes.
pub fn detect_protocol(first: &[u8]) -> SniffedProtocol {
    if first.first() == Some(&TLS_HANDSHAKE) {
        SniffedProtocol::Tls
    } else if METHODS.iter().any(|method| first.starts_with(method)) {
        SniffedProtocol::Http
    } else if METHODS.iter().any(|method| method.starts_with(first)) {
        SniffedProtocol::Undecided
    } else {
        SniffedProtocol::Lines
    }
}

/// Whether a line contains the version that ends an HTTP request line. The version need not be at the end, because a
/// bracket in the URL can make the framer join several lines.
pub(super) fn has_http_version(line: &[u8]) -> bool {
    memchr::memmem::find(line, b" HTTP/1.").is_some()
}

/// Appends a 501 response for an HTTP request that no HTTP session handles.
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

/// Detects from a received line that this node has mistakenly connected to a server of another protocol.
pub(super) fn wrong_server_protocol(line: &[u8]) -> Option<CloseReason> {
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
    fn a_method_and_a_space_is_http_and_a_prefix_is_undecided() {
        for method in METHODS {
            assert_eq!(detect_protocol(method), SniffedProtocol::Http);
            for cut in 0..method.len() {
                assert_eq!(detect_protocol(&method[..cut]), SniffedProtocol::Undecided);
            }
        }
        assert_eq!(detect_protocol(b"GET / HTTP/1.1\r\n"), SniffedProtocol::Http);
    }

    #[test]
    fn anything_else_is_lines() {
        for first in ["{", "GEX", "GET\t", "get ", "POST\n", "PATCHY ", "[", "\u{16}"] {
            let expected = if first == "\u{16}" { SniffedProtocol::Tls } else { SniffedProtocol::Lines };
            assert_eq!(detect_protocol(first.as_bytes()), expected, "{first:?}");
        }
    }
}
