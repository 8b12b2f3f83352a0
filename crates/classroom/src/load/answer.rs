//! Finds the answers in the bytes of a connection, and tells good ones from errors and redirects. Bodies are not kept.

use std::mem::{MaybeUninit, take};

use httparse::{ParserConfig, Status};
use serde::Deserialize;
use serde_json::Value;

const INVALID: &str = "invalid HTTP response";

#[derive(Debug, Default, PartialEq)]
pub(super) enum Answer {
    #[default]
    Good,
    /// The class of the error.
    Error(String),
    Redirect(Redirect),
}

#[derive(Debug, PartialEq)]
pub(super) struct Redirect {
    pub(super) target: String,
    /// 0 for a line.
    pub(super) status: u16,
    pub(super) hops: Option<u64>,
}

/// What comes next in a response. Numbers are the bytes that are left.
#[derive(Clone, Copy, Default, PartialEq)]
enum Part {
    #[default]
    Head,
    Body(u64),
    ChunkSize,
    Chunk(u64),
    Trailer,
    UntilClose,
}

/// Reads one connection. It takes bytes from the front of `input`; what it leaves there must be offered again.
#[derive(Default)]
pub(super) struct Reader {
    part: Part,
    answer: Answer,
    /// Whether the last response announced the end of the connection.
    pub(super) closes: bool,
    /// The last valid answer. An answer that equals it is not parsed again.
    known: Vec<u8>,
}

impl Reader {
    /// The next line that is not blank, if it is complete.
    pub(super) fn line(&mut self, input: &mut &[u8]) -> Option<Answer> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "UPPERCASE")]
        struct Fields {
            task: Value,
            #[serde(alias = "response")]
            response: Value,
            error: Value,
            target: Value,
            hops: Value,
        }
        let line = std::iter::from_fn(|| take_line(input)).find(|line| !line.is_empty())?;
        if line != self.known {
            let Some(fields) = serde_json::from_slice::<Fields>(line).ok().filter(|_| line.starts_with(b"{")) else {
                return Some(Answer::Error("answer is not a JSON object".to_owned()));
            };
            if fields.response.as_str().is_some_and(|response| response.eq_ignore_ascii_case("ERROR")) {
                return Some(Answer::Error(format!("answer {:.60}", fields.error.as_str().unwrap_or("ERROR"))));
            }
            // The task REDIRECT only asks for an address.
            if fields.response == "REDIRECT" && fields.task != "REDIRECT" {
                let target = fields.target.as_str().unwrap_or_default().to_owned();
                return Some(Answer::Redirect(Redirect { target, status: 0, hops: fields.hops.as_u64() }));
            }
            line.clone_into(&mut self.known);
        }
        Some(Answer::Good)
    }

    /// The next response to a request with this method, if it is complete. An error ends the connection.
    pub(super) fn response(&mut self, input: &mut &[u8], method: &str) -> Result<Option<Answer>, &'static str> {
        let skip = |input: &mut &[u8], left: u64| {
            let bytes = left.min(input.len() as u64);
            *input = &input[bytes as usize..];
            left - bytes
        };
        while self.part != Part::Body(0) {
            let next = match self.part {
                _ if input.is_empty() => None,
                Part::Head => self.head(input, method)?,
                Part::Body(left) => Some(Part::Body(skip(input, left))),
                Part::ChunkSize => match httparse::parse_chunk_size(input).map_err(|_| INVALID)? {
                    Status::Complete((bytes, size)) => {
                        *input = &input[bytes..];
                        Some(if size == 0 { Part::Trailer } else { Part::Chunk(size) })
                    }
                    Status::Partial => None,
                },
                Part::Chunk(0) => {
                    take_line(input).map(|it| it.is_empty().then_some(Part::ChunkSize).ok_or(INVALID)).transpose()?
                }
                Part::Chunk(left) => Some(Part::Chunk(skip(input, left))),
                Part::Trailer => take_line(input).map(|it| if it.is_empty() { Part::Body(0) } else { Part::Trailer }),
                Part::UntilClose => {
                    *input = &[];
                    None
                }
            };
            let Some(next) = next else { return Ok(None) };
            self.part = next;
        }
        self.part = Part::Head;
        Ok(Some(take(&mut self.answer)))
    }

    fn head(&mut self, input: &mut &[u8], method: &str) -> Result<Option<Part>, &'static str> {
        let mut head = httparse::Response::new(&mut []);
        let mut space = [const { MaybeUninit::uninit() }; 128];
        let parsed = ParserConfig::default().parse_response_with_uninit_headers(&mut head, input, &mut space);
        let Status::Complete(bytes) = parsed.map_err(|_| INVALID)? else { return Ok(None) };
        *input = &input[bytes..];
        let field =
            |name| str::from_utf8(head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?.value).ok();
        let has =
            |name, item| field(name).is_some_and(|list| list.split(',').any(|it| it.trim().eq_ignore_ascii_case(item)));
        let status = head.code.ok_or(INVALID)?;
        self.closes = has("connection", "close") || head.version == Some(0) && !has("connection", "keep-alive");
        self.answer = match status {
            301..=303 | 307 | 308 => {
                Answer::Redirect(Redirect { target: field("location").ok_or(INVALID)?.to_owned(), status, hops: None })
            }
            100..400 => Answer::Good,
            _ => Answer::Error(format!("HTTP {status}")),
        };
        Ok(Some(match field("content-length") {
            _ if (100..200).contains(&status) => Part::Head,
            _ if method == "HEAD" || matches!(status, 204 | 304) => Part::Body(0),
            _ if has("transfer-encoding", "chunked") => Part::ChunkSize,
            Some(length) => Part::Body(length.parse().map_err(|_| INVALID)?),
            None => Part::UntilClose,
        }))
    }

    pub(super) fn is_in_body(&self) -> bool {
        self.part != Part::Head
    }

    /// Notes the end of the connection, which completes a body without a length.
    pub(super) fn end(&mut self) {
        if self.part == Part::UntilClose {
            self.part = Part::Body(0);
            self.closes = true;
        }
    }
}

fn take_line<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    input.split_off(..=memchr::memchr(b'\n', input)?).map(<[u8]>::trim_ascii)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_may_arrive_in_pieces_of_any_size() {
        let stream = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi\
            HTTP/1.1 503 Busy\r\nTransfer-Encoding: gzip, chunked\r\n\r\n3;a=b\r\n\r\n0\r\n0\r\nA: b\r\n\r\n\
            HTTP/1.1 304 Same\r\nContent-Length: 9\r\n\r\n";
        for size in 1..=stream.len() {
            let mut reader = Reader::default();
            let mut rest = Vec::new();
            let mut answers = Vec::new();
            for piece in stream.chunks(size) {
                rest.extend_from_slice(piece);
                let mut input = &rest[..];
                answers.extend(std::iter::from_fn(|| reader.response(&mut input, "GET").unwrap()));
                rest = input.to_vec();
            }
            assert_eq!(answers, [Answer::Good, Answer::Error("HTTP 503".into()), Answer::Good], "{size}");
        }
    }
}
