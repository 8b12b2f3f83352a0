//! A workload that sends the same request repeatedly on every connection.
//!
//! The overhead is low: requests are prepared in advance, and replies whose exact bytes are known are compared a chunk
//! at a time.

use std::net::SocketAddr;

use super::BenchError;
use super::generator::{ClientMode, Generator, READ_BYTES, Workload};
use super::http::ExpectedResponse;
use super::repeated::RepeatedLine;
use super::transport::BenchTls;

/// When replies vary, one in this many is fully parsed. For the others, only the constant parts are compared.
const PARSE_EVERY: u64 = 1024;

/// A request, and the check for its reply.
#[derive(Clone)]
pub(crate) struct CheckedRequest {
    /// The request, newline included.
    pub(crate) request: Vec<u8>,
    pub(crate) check: ReplyCheck,
}

/// How a reply is validated.
#[derive(Clone)]
pub(crate) enum ReplyCheck {
    /// Exactly these bytes, newline included.
    Exact(Vec<u8>),
    /// An HTTP response. `length` is the length of the first response.
    Http { expected: Box<ExpectedResponse>, length: usize },
    /// A line with a fixed prefix and a closing brace, whose length is within `slack` bytes of the first reply's. One
    /// in 1,024 is passed to `parse`.
    Varying {
        /// The prefix of every reply.
        prefix: Vec<u8>,
        /// Length of the first reply, without newline.
        length: usize,
        /// The allowed deviation from `length`.
        slack: usize,
        /// Validates a whole reply, and returns the reason if it is wrong.
        parse: fn(&[u8]) -> Result<(), String>,
    },
}

/// Connections to one server that repeat one request.
pub(crate) type RepeatingLoad = Generator<RepeatingWorkload>;

/// Prebuilt requests and the check for their replies.
pub(crate) struct RepeatingWorkload {
    requests: RepeatedLine,
    /// The expected replies, for [`ReplyCheck::Exact`].
    replies: RepeatedLine,
    check: ReplyCheck,
    /// The number of replies that were checked individually.
    seen: u64,
}

impl RepeatingWorkload {
    /// `depth` is the maximum number of requests that are sent at once.
    pub(crate) fn new(ask: &CheckedRequest, depth: usize) -> RepeatingWorkload {
        let expected: &[u8] = match &ask.check {
            ReplyCheck::Exact(line) => line,
            ReplyCheck::Varying { .. } | ReplyCheck::Http { .. } => b"\n",
        };
        RepeatingWorkload {
            requests: RepeatedLine::new(&ask.request, depth * ask.request.len()),
            replies: RepeatedLine::new(expected, READ_BYTES),
            check: ask.check.clone(),
            seen: 0,
        }
    }
}

impl Workload for RepeatingWorkload {
    fn write_requests(&mut self, _: usize, requests: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        out.extend_from_slice(self.requests.slice(0, requests * self.requests.line_len));
        Ok(())
    }

    fn parse_replies(&mut self, _: usize, bytes: &[u8], _: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let mut taken = 0;
        let mut replies = 0;
        match &self.check {
            ReplyCheck::Exact(line) => {
                if self.replies.slice(0, bytes.len()) != bytes {
                    return Err(format!("a wrong reply, within: {}", excerpt(bytes)).into());
                }
                replies = bytes.len() / line.len();
                taken = replies * line.len();
            }
            ReplyCheck::Http { expected, .. } => {
                while let Some(length) = expected.first_length(&bytes[taken..])? {
                    taken += length;
                    replies += 1;
                }
            }
            check @ ReplyCheck::Varying { .. } => {
                for end in memchr::memchr_iter(b'\n', bytes) {
                    self.seen += 1;
                    check.verify(&bytes[taken..end], self.seen.is_multiple_of(PARSE_EVERY))?;
                    taken = end + 1;
                    replies += 1;
                }
            }
        }
        Ok((taken, replies))
    }
}

impl CheckedRequest {
    /// Opens `conns` connections, optionally over TLS, each for `depth` requests in flight. Sends no request yet.
    pub(crate) fn connect(
        &self,
        to: SocketAddr,
        tls: Option<&BenchTls>,
        conns: usize,
        depth: usize,
    ) -> Result<RepeatingLoad, BenchError> {
        let mut load = Generator::new(Box::new(RepeatingWorkload::new(self, depth)), ClientMode::All, depth)?;
        (0..conns).try_for_each(|_| load.connect(to, tls))?;
        Ok(load)
    }

    /// Length of the (first) reply, newline included.
    pub(crate) fn reply_bytes(&self) -> usize {
        match &self.check {
            ReplyCheck::Exact(line) => line.len(),
            ReplyCheck::Varying { length, .. } => length + 1,
            ReplyCheck::Http { length, .. } => *length,
        }
    }
}

impl ReplyCheck {
    /// Checks a reply `line` without its newline. With `full`, a varying reply is also parsed.
    pub(crate) fn verify(&self, line: &[u8], full: bool) -> Result<(), String> {
        match self {
            ReplyCheck::Exact(expected) => match expected.strip_suffix(b"\n") == Some(line) {
                true => Ok(()),
                false => Err(format!("a wrong reply: {}", excerpt(line))),
            },
            ReplyCheck::Http { .. } => Err("an HTTP response is not a line".to_owned()),
            ReplyCheck::Varying { prefix, length, slack, parse } => {
                if !line.starts_with(prefix) || !line.ends_with(b"}") || line.len().abs_diff(*length) > *slack {
                    return Err(format!("a wrong reply: {}", excerpt(line)));
                }
                if full { parse(line) } else { Ok(()) }
            }
        }
    }
}

/// The first 200 bytes as text, for error messages.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned()
}
