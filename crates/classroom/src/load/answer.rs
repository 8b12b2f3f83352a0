//! Parses the load tester's responses, and classifies them as successes, errors or redirects. Bodies are discarded.

use std::mem::{MaybeUninit, take};

use httparse::{ParserConfig, Status};
use serde::Deserialize;
use serde_json::Value;

const INVALID: &str = "invalid HTTP response";

#[derive(Debug, Default, PartialEq)]
pub(super) enum AnswerClass {
    #[default]
    Good,
    /// The class of the error.
    Error(String),
    Redirect(ReceivedRedirect),
}

#[derive(Debug, PartialEq)]
pub(super) struct ReceivedRedirect {
    pub(super) target: String,
    /// The HTTP status, or 0 for the line protocol.
    pub(super) status: u16,
    pub(super) hops: Option<u64>,
}

/// The part of an HTTP response that comes next. Numbers are the bytes remaining.
#[derive(Clone, Copy, Default, PartialEq)]
enum ResponsePart {
    #[default]
    Head,
    Body(u64),
    ChunkSize,
    Chunk(u64),
    Trailer,
    UntilClose,
}

/// An incremental response parser for one connection. It consumes bytes from the front of `input`, and the caller must
/// pass any remainder again.
#[derive(Default)]
pub(super) struct LoadAnswerReader {
    part: ResponsePart,
    answer: AnswerClass,
    /// Whether the last response said that the server will close the connection.
    pub(super) closes: bool,
    /// The last valid answer. An answer that equals it is not parsed again.
    last_valid: Vec<u8>,
}

impl LoadAnswerReader {
    /// Parses and classifies the next non-blank line. Returns `None` if it is incomplete.
    pub(super) fn line(&mut self, input: &mut &[u8]) -> Option<AnswerClass> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "UPPERCASE")]
        struct LoadAnswerFields {
            task: Value,
            #[serde(alias = "response")]
            response: Value,
            error: Value,
            target: Value,
            hops: Value,
        }
        let line = std::iter::from_fn(|| take_line(input)).find(|line| !line.is_empty())?;
        if line != self.last_valid {
            let Some(fields) = serde_json::from_slice::<LoadAnswerFields>(line).ok().filter(|_| line.starts_with(b"{"))
            else {
                return Some(AnswerClass::Error("answer is not a JSON object".to_owned()));
            };
            if fields.response.as_str().is_some_and(|response| response.eq_ignore_ascii_case("ERROR")) {
                return Some(AnswerClass::Error(format!("answer {:.60}", fields.error.as_str().unwrap_or("ERROR"))));
            }
            // The answer to a REDIRECT task just returns an address, and is not a redirect to follow.
            if fields.response == "REDIRECT" && fields.task != "REDIRECT" {
                let target = fields.target.as_str().unwrap_or_default().to_owned();
                return Some(AnswerClass::Redirect(ReceivedRedirect { target, status: 0, hops: fields.hops.as_u64() }));
            }
            line.clone_into(&mut self.last_valid);
        }
        Some(AnswerClass::Good)
    }

    /// Parses the next HTTP response, given the request's method. Returns `None` if it is incomplete. After an error,
    /// the connection must be closed.
    pub(super) fn response(&mut self, input: &mut &[u8], method: &str) -> Result<Option<AnswerClass>, &'static str> {
        let skip = |input: &mut &[u8], left: u64| {
            let bytes = left.min(input.len() as u64);
            *input = &input[bytes as usize..];
            left - bytes
        };
        while self.part != ResponsePart::Body(0) {
            let next = match self.part {
                _ if input.is_empty() => None,
                ResponsePart::Head => self.head(input, method)?,
                ResponsePart::Body(left) => Some(ResponsePart::Body(skip(input, left))),
                ResponsePart::ChunkSize => match httparse::parse_chunk_size(input).map_err(|_| INVALID)? {
                    Status::Complete((bytes, size)) => {
                        *input = &input[bytes..];
                        Some(if size == 0 { ResponsePart::Trailer } else { ResponsePart::Chunk(size) })
                    }
                    Status::Partial => None,
                },
                ResponsePart::Chunk(0) => take_line(input)
                    .map(|it| it.is_empty().then_some(ResponsePart::ChunkSize).ok_or(INVALID))
                    .transpose()?,
                ResponsePart::Chunk(left) => Some(ResponsePart::Chunk(skip(input, left))),
                ResponsePart::Trailer => {
                    take_line(input).map(|it| if it.is_empty() { ResponsePart::Body(0) } else { ResponsePart::Trailer })
                }
                ResponsePart::UntilClose => {
                    *input = &[];
                    None
                }
            };
            let Some(next) = next else { return Ok(None) };
            self.part = next;
        }
        self.part = ResponsePart::Head;
        Ok(Some(take(&mut self.answer)))
    }

    fn head(&mut self, input: &mut &[u8], method: &str) -> Result<Option<ResponsePart>, &'static str> {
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
            301..=303 | 307 | 308 => AnswerClass::Redirect(ReceivedRedirect {
                target: field("location").ok_or(INVALID)?.to_owned(),
                status,
                hops: None,
            }),
            100..400 => AnswerClass::Good,
            _ => AnswerClass::Error(format!("HTTP {status}")),
        };
        Ok(Some(match field("content-length") {
            _ if (100..200).contains(&status) => ResponsePart::Head,
            _ if method == "HEAD" || matches!(status, 204 | 304) => ResponsePart::Body(0),
            _ if has("transfer-encoding", "chunked") => ResponsePart::ChunkSize,
            Some(length) => ResponsePart::Body(length.parse().map_err(|_| INVALID)?),
            None => ResponsePart::UntilClose,
        }))
    }

    pub(super) fn is_in_body(&self) -> bool {
        self.part != ResponsePart::Head
    }

    /// Handles EOF, which completes a body that has no declared length.
    pub(super) fn on_eof(&mut self) {
        if self.part == ResponsePart::UntilClose {
            self.part = ResponsePart::Body(0);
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
            let mut reader = LoadAnswerReader::default();
            let mut rest = Vec::new();
            let mut answers = Vec::new();
            for piece in stream.chunks(size) {
                rest.extend_from_slice(piece);
                let mut input = &rest[..];
                answers.extend(std::iter::from_fn(|| reader.response(&mut input, "GET").unwrap()));
                rest = input.to_vec();
            }
            assert_eq!(
                answers,
                [AnswerClass::Good, AnswerClass::Error("HTTP 503".into()), AnswerClass::Good],
                "{size}"
            );
        }
    }
}
