//! A minimal blocking HTTP/1.1 client, which shares its framing code with the server.
//!
//! Interim responses (1xx, except 101) are skipped, however many there are; the deadline of the stream limits that.
//!
//! The read functions return nested results. The outer error is an I/O error; the inner one is [`NotHttp`].

use std::fmt::Display;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};

use mutirao_http_framing::{BodyDecoder, Length, MAX_HEAD_BYTES, ResponseHead, field_space};

use super::BlockingStream;

/// A response in another protocol, with its first line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotHttp(pub String);

/// Formats a request head. Each line of `fields` must end with CR LF.
pub fn request(method: &str, target: &str, host: impl Display, fields: &str) -> String {
    format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n{fields}\r\n")
}

/// Sends a GET as the only request of a connection, and returns the reader of its response.
pub fn get(
    mut stream: BlockingStream,
    path: &str,
    host: impl Display,
    fields: &str,
) -> io::Result<BufReader<BlockingStream>> {
    stream.write_all(request("GET", path, host, &format!("{fields}Connection: close\r\n")).as_bytes())?;
    stream.flush()?;
    Ok(BufReader::new(stream))
}

/// Reads the status, and as much of the body as arrives within the size and time limits.
pub fn read_short(mut from: BufReader<BlockingStream>) -> io::Result<(u16, Vec<u8>)> {
    let head = match ResponseInfo::read(&mut from) {
        Ok(Ok(head)) => head,
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
        _ => return Err(io::Error::other("the server did not answer the health check with an HTTP response")),
    };
    let mut body = Vec::new();
    // Return the status even if the body is truncated.
    let _ = head.read_body(&mut from, 2 * MAX_HEAD_BYTES, &mut body);
    Ok((head.status, body))
}

/// Reads only the first line of the final response, for callers that accept whatever follows it.
pub fn read_status(from: &mut dyn BufRead) -> io::Result<Result<u16, NotHttp>> {
    skip_to_status(from, &mut Vec::new(), is_final)
}

/// After 101 the connection speaks another protocol, so no further response follows.
fn is_final(status: u16) -> bool {
    !matches!(status, 100 | 102..200)
}

/// Skips responses until `is_wanted` accepts a status, and leaves that status line in `text`.
fn skip_to_status(
    from: &mut dyn BufRead,
    text: &mut Vec<u8>,
    is_wanted: fn(u16) -> bool,
) -> io::Result<Result<u16, NotHttp>> {
    loop {
        match status_line(from, text)? {
            Ok(status) if !is_wanted(status) => read_fields(from, text)?,
            first => return Ok(first),
        }
        text.clear();
    }
}

/// Reads the header fields into `text`, up to the maximum size of a head.
fn read_fields(from: &mut dyn BufRead, text: &mut Vec<u8>) -> io::Result<()> {
    let mut limited = from.take(MAX_HEAD_BYTES as u64);
    while !text.ends_with(b"\n\r\n") && !text.ends_with(b"\n\n") && limited.limit() > 0 {
        if limited.read_until(b'\n', text)? == 0 {
            return Err(closed());
        }
    }
    Ok(())
}

fn status_line(from: &mut dyn BufRead, line: &mut Vec<u8>) -> io::Result<Result<u16, NotHttp>> {
    // Detect other protocols from the first byte, since they may never send a newline.
    if from.take(1).read_to_end(line)? == 0 {
        return Err(closed());
    } else if line == b"H" {
        from.take(MAX_HEAD_BYTES as u64).read_until(b'\n', line)?;
    } else {
        line.extend_from_slice(from.fill_buf().unwrap_or_default());
    }
    let text = String::from_utf8_lossy(line);
    let status = text.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok());
    Ok(status.ok_or_else(|| NotHttp(text.lines().next().unwrap_or_default().to_owned())))
}

fn closed() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed")
}

/// The parts of a response head that a client needs.
#[derive(Debug, Default)]
pub struct ResponseInfo {
    pub status: u16,
    /// The body length, or `None` if the body ends when the connection closes.
    pub length: Option<Length>,
    /// Whether the connection may carry another request.
    pub keep_alive: bool,
    /// The value of `Location`.
    pub location: Option<String>,
    /// The value of `Link`.
    pub link: Option<String>,
    /// The first value of `WWW-Authenticate`.
    pub challenge: Option<String>,
}

impl ResponseInfo {
    /// Reads the head of the final response, but not its body. If the header fields are invalid, only the status is
    /// set.
    pub fn read(from: &mut dyn BufRead) -> io::Result<Result<ResponseInfo, NotHttp>> {
        ResponseInfo::read_first(from, is_final)
    }

    /// Like [`ResponseInfo::read`], but also stops at the status 100, for a request with `Expect: 100-continue`.
    pub fn read_or_continue(from: &mut dyn BufRead) -> io::Result<Result<ResponseInfo, NotHttp>> {
        ResponseInfo::read_first(from, |status| status == 100 || is_final(status))
    }

    fn read_first(from: &mut dyn BufRead, is_wanted: fn(u16) -> bool) -> io::Result<Result<ResponseInfo, NotHttp>> {
        let mut text = Vec::new();
        let mut head = match skip_to_status(from, &mut text, is_wanted)? {
            Ok(status) => ResponseInfo { status, ..ResponseInfo::default() },
            Err(line) => return Ok(Err(line)),
        };
        read_fields(from, &mut text)?;
        if let Ok(Some(parsed)) = ResponseHead::parse(&text, &mut field_space()) {
            let value = |name| {
                let field = parsed.fields.iter().find(|field| field.name.eq_ignore_ascii_case(name))?;
                Some(String::from_utf8_lossy(field.value).into_owned())
            };
            head.location = value("location");
            head.link = value("link");
            head.challenge = value("www-authenticate");
            head.length = if matches!(head.status, ..200 | 204 | 304) { Some(Length::Fixed(0)) } else { parsed.length };
            head.keep_alive = parsed.keep_alive;
        }
        Ok(Ok(head))
    }

    /// Appends the body that follows this head. Fails if it ends early or exceeds `max_bytes`.
    pub fn read_body(&self, from: &mut dyn BufRead, max_bytes: usize, body: &mut Vec<u8>) -> io::Result<()> {
        let mut decoder = BodyDecoder::new(self.length.unwrap_or(Length::Fixed(u64::MAX)));
        while !decoder.is_done() {
            let mut input = match from.fill_buf() {
                Ok([]) => return self.length.map_or(Ok(()), |_| Err(closed())),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                input => input?,
            };
            let before = input.len();
            body.extend(decoder.next(&mut input).map_err(|why| io::Error::other(why.detail))?.unwrap_or_default());
            let taken = before - input.len();
            from.consume(taken);
            if body.len() > max_bytes {
                return Err(io::Error::other(format!("the response is longer than {max_bytes} bytes")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mut bytes: &[u8]) -> io::Result<(u16, String)> {
        let head = ResponseInfo::read(&mut bytes)?.map_err(io::Error::other)?;
        let mut body = Vec::new();
        head.read_body(&mut bytes, 5, &mut body)?;
        Ok((head.status, String::from_utf8(body).unwrap()))
    }

    #[test]
    fn a_body_ends_with_its_length_its_last_chunk_or_the_connection() {
        for response in [
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi and more",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nh\r\n1\r\ni\r\n0\r\n\r\nmore",
            "HTTP/1.0 200 OK\n\nhi",
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nhi",
        ] {
            assert_eq!(read(response.as_bytes()).unwrap(), (200, "hi".to_owned()), "{response}");
        }
    }

    const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n";

    #[test]
    fn the_final_status_counts_after_any_interim_responses_in_pieces_of_any_size() {
        let interim = format!("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 102 Processing\n\n{}", HINTS.repeat(1000));
        let response = format!("{interim}HTTP/1.1 500 Broken\r\nContent-Length: 2\r\n\r\nno");
        assert_eq!(read(response.as_bytes()).unwrap(), (500, "no".to_owned()));
        for size in [1, 7, 4096] {
            let pieces = || BufReader::with_capacity(size, response.as_bytes());
            assert_eq!(read_status(&mut pieces()).unwrap(), Ok(500));
            let head = ResponseInfo::read(&mut pieces()).unwrap().unwrap();
            assert_eq!((head.status, head.link), (500, None));
        }
        assert_eq!(read(HINTS.as_bytes()).unwrap_err().to_string(), "the connection was closed");
    }

    #[test]
    fn an_upgrade_and_an_awaited_continue_are_not_skipped() {
        let upgrade = format!("{HINTS}HTTP/1.1 101 Switching Protocols\r\n\r\n");
        assert_eq!(ResponseInfo::read(&mut upgrade.as_bytes()).unwrap().unwrap().status, 101);
        let interim = format!("{HINTS}HTTP/1.1 100 Continue\r\n\r\n");
        assert_eq!(ResponseInfo::read_or_continue(&mut interim.as_bytes()).unwrap().unwrap().status, 100);
    }

    #[test]
    fn truncated_oversized_and_non_http_responses_are_errors() {
        let error = |response: &str| read(response.as_bytes()).unwrap_err().to_string();
        assert_eq!(error("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nhi"), "the connection was closed");
        assert_eq!(error("HTTP/1.1 200 OK\r\n"), "the connection was closed");
        assert_eq!(error("HTTP/1.1 200 OK\r\n\r\ntoo long"), "the response is longer than 5 bytes");
        assert_eq!(error("{\"A\":1}\n{}"), "{\"A\":1}");
    }
}
