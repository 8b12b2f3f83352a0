//! The workload of one request that is sent again and again, on each of C connections.
//!
//! It costs little: requests are laid out beforehand, and replies that are known to the byte are compared a chunk at a
//! time.

use std::net::SocketAddr;

use super::Failure;
use super::generator::{Clients, Generator, READ_BYTES, Workload};
use super::http::Expected;
use super::repeated::Repeated;
use super::transport::Tls;

/// Of replies that differ, one in this many is parsed; the others are compared with what must be the same.
const PARSED_OF: u64 = 1024;

/// What is asked, and how the reply is checked.
#[derive(Clone)]
pub(crate) struct Ask {
    /// The request, newline included.
    pub(crate) request: Vec<u8>,
    /// What is accepted.
    pub(crate) check: Check,
}

/// What is accepted as a reply.
#[derive(Clone)]
pub(crate) enum Check {
    /// Exactly these bytes, newline included.
    Exact(Vec<u8>),
    /// An HTTP response. `length`: that of the first one.
    Http { expected: Box<Expected>, length: usize },
    /// A line that begins and ends with these, newline included, and is as long as the first reply but for `slack`
    /// bytes. One in 1,024 is given to `parse`.
    Varying {
        /// What every reply begins with.
        prefix: Vec<u8>,
        /// Length of the first reply, without newline.
        length: usize,
        /// By how much lengths may differ.
        slack: usize,
        /// Whether a reply is right in full; if not, why.
        parse: fn(&[u8]) -> Result<(), String>,
    },
}

/// Connections to one server that repeat one request.
pub(crate) type Load = Generator<Repeating>;

/// A request and the check of its replies, laid out for speed.
pub(crate) struct Repeating {
    requests: Repeated,
    /// Of [`Check::Exact`].
    replies: Repeated,
    check: Check,
    /// Replies that were checked one by one.
    seen: u64,
}

impl Repeating {
    /// `depth`: the most requests that are sent at once.
    pub(crate) fn new(ask: &Ask, depth: usize) -> Repeating {
        let expected: &[u8] = match &ask.check {
            Check::Exact(line) => line,
            Check::Varying { .. } | Check::Http { .. } => b"\n",
        };
        Repeating {
            requests: Repeated::new(&ask.request, depth * ask.request.len()),
            replies: Repeated::new(expected, READ_BYTES),
            check: ask.check.clone(),
            seen: 0,
        }
    }
}

impl Workload for Repeating {
    fn ask(&mut self, _: usize, requests: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        out.extend_from_slice(self.requests.stretch(0, requests * self.requests.unit));
        Ok(())
    }

    fn take(&mut self, _: usize, bytes: &[u8], _: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        let mut taken = 0;
        let mut replies = 0;
        match &self.check {
            Check::Exact(line) => {
                if self.replies.stretch(0, bytes.len()) != bytes {
                    return Err(format!("a wrong reply, within: {}", text(bytes)).into());
                }
                replies = bytes.len() / line.len();
                taken = replies * line.len();
            }
            Check::Http { expected, .. } => {
                while let Some(length) = expected.first(&bytes[taken..])? {
                    taken += length;
                    replies += 1;
                }
            }
            check @ Check::Varying { .. } => {
                for end in memchr::memchr_iter(b'\n', bytes) {
                    self.seen += 1;
                    check.reply(&bytes[taken..end], self.seen.is_multiple_of(PARSED_OF))?;
                    taken = end + 1;
                    replies += 1;
                }
            }
        }
        Ok((taken, replies))
    }
}

impl Ask {
    /// Opens so many connections, over TLS if that is given, each for `depth` requests in flight. Nothing is sent yet.
    pub(crate) fn connect(
        &self,
        to: SocketAddr,
        tls: Option<&Tls>,
        conns: usize,
        depth: usize,
    ) -> Result<Load, Failure> {
        let mut load = Generator::new(Box::new(Repeating::new(self, depth)), Clients::All, depth)?;
        (0..conns).try_for_each(|_| load.connect(to, tls))?;
        Ok(load)
    }

    /// Length of the (first) reply, newline included.
    pub(crate) fn reply_bytes(&self) -> usize {
        match &self.check {
            Check::Exact(line) => line.len(),
            Check::Varying { length, .. } => length + 1,
            Check::Http { length, .. } => *length,
        }
    }
}

impl Check {
    /// Whether `line`, without its newline, is right; if not, why. `parse`: in full.
    pub(crate) fn reply(&self, line: &[u8], full: bool) -> Result<(), String> {
        match self {
            Check::Exact(expected) => match expected.strip_suffix(b"\n") == Some(line) {
                true => Ok(()),
                false => Err(format!("a wrong reply: {}", text(line))),
            },
            Check::Http { .. } => Err("an HTTP response is not a line".to_owned()),
            Check::Varying { prefix, length, slack, parse } => {
                if !line.starts_with(prefix) || !line.ends_with(b"}") || line.len().abs_diff(*length) > *slack {
                    return Err(format!("a wrong reply: {}", text(line)));
                }
                if full { parse(line) } else { Ok(()) }
            }
        }
    }
}

/// The first 200 bytes, for people.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned()
}
