//! Collects whole requests from the bytes of a connection. A request that arrives in one piece is not copied.

use std::time::Duration;

use mutirao_primitives::limits::{HEAD_DEADLINE, MAX_VALUE_BYTES};
use mutirao_primitives::time::Time;

use super::{BodyDecoder, Head, Length, MAX_BODY_BYTES, MAX_HEAD_BYTES, Violation, field_space};

/// The time limit from the first byte of a request to the end of its body. A client needs 35 KiB/s to upload the
/// largest allowed body (a 1 MiB shared value) in this time.
const BODY_DEADLINE: Duration = Duration::from_secs(30);

/// Handles the requests that a [`Reader`] collects.
pub trait RequestHandler {
    type Output;
    type Error: From<Violation>;

    /// Whether the body may be up to 1 MiB. Called before reading a body that is chunked or longer than
    /// [`MAX_BODY_BYTES`].
    fn allows_long_body(&mut self, _: &Head<'_>) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Whether the handler reads the body itself. It then gets the head immediately, and the reader must not be used
    /// again.
    fn streams_body(&self, _: &Head<'_>) -> bool {
        false
    }

    fn handle(self, head: &Head<'_>, body: &[u8]) -> Self::Output;
}

impl<T, F: FnOnce(&Head<'_>, &[u8]) -> T> RequestHandler for F {
    type Output = T;
    type Error = Violation;

    fn handle(self, head: &Head<'_>, body: &[u8]) -> T {
        self(head, body)
    }
}

/// Reads the requests of one connection. Between requests it holds no memory.
#[derive(Debug, Default)]
pub struct Reader(Option<Box<PartialRequest>>);

/// A partially received request.
#[derive(Debug)]
struct PartialRequest {
    started_at: Time,
    head: Vec<u8>,
    /// `None` until the head is complete.
    decoder: Option<BodyDecoder>,
    body: Vec<u8>,
    may_be_long: bool,
}

impl Reader {
    /// Consumes `input` until a request is complete, then passes its head and body to `handle`. Returns `None` if more
    /// input is needed. Appends `100 Continue` to `out` if the client expects it.
    ///
    /// # Errors
    /// The request is malformed, ambiguous or too large. The reader must not be used again.
    pub fn read<T>(
        &mut self,
        input: &mut &[u8],
        now: Time,
        out: &mut Vec<u8>,
        handle: impl FnOnce(&Head<'_>, &[u8]) -> T,
    ) -> Result<Option<T>, Violation> {
        self.read_with_handler(input, now, out, handle)
    }

    /// Like [`Reader::read`], for a handler that may allow long bodies.
    pub fn read_with_handler<R: RequestHandler>(
        &mut self,
        input: &mut &[u8],
        now: Time,
        out: &mut Vec<u8>,
        mut handler: R,
    ) -> Result<Option<R::Output>, R::Error> {
        if self.0.is_none() {
            // Some clients send an empty line after a body. It does not begin a request.
            while let [b'\r' | b'\n', rest @ ..] = *input {
                *input = rest;
            }
            if input.is_empty() {
                return Ok(None);
            }
            if let Some(head) = Head::parse(input, &mut field_space())?
                && !handler.streams_body(&head)
                && let Some(length) = short_length(&head)
                && let Some((body, rest)) = input[head.bytes..].split_at_checked(length)
            {
                *input = rest;
                return Ok(Some(handler.handle(&head, body)));
            }
        }
        let begin = || {
            Box::new(PartialRequest {
                started_at: now,
                head: Vec::new(),
                decoder: None,
                body: Vec::new(),
                may_be_long: false,
            })
        };
        let mut partial = self.0.take().unwrap_or_else(begin);
        if !partial.extend(input, out, &mut handler)? {
            self.0 = Some(partial);
            return Ok(None);
        }
        Ok(Head::parse(&partial.head, &mut field_space())?.map(|head| handler.handle(&head, &partial.body)))
    }

    /// The deadline for completing the current request. `None` between requests.
    pub fn deadline(&self) -> Option<Time> {
        self.0.as_ref().map(|it| it.started_at + if it.decoder.is_some() { BODY_DEADLINE } else { HEAD_DEADLINE })
    }
}

impl PartialRequest {
    /// Consumes this request's bytes from `input`, and returns whether the request is complete.
    fn extend<R: RequestHandler>(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        handler: &mut R,
    ) -> Result<bool, R::Error> {
        if self.decoder.is_none() {
            self.extend_head(input, out, handler)?;
        }
        let Some(decoder) = &mut self.decoder else { return Ok(false) };
        while let Some(content) = decoder.next(input)? {
            check_length((self.body.len() + content.len()) as u64, self.may_be_long)?;
            self.body.extend_from_slice(content);
        }
        Ok(decoder.is_done())
    }

    fn extend_head<R: RequestHandler>(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        handler: &mut R,
    ) -> Result<(), R::Error> {
        let before = self.head.len();
        let new = &input[..input.len().min(MAX_HEAD_BYTES - before)];
        self.head.extend_from_slice(new);
        // Parsing once for each line, not for each byte, bounds the work that a slow client causes.
        let may_end = new.contains(&b'\n') || self.head.len() == MAX_HEAD_BYTES;
        if may_end && let Some(head) = Head::parse(&self.head, &mut field_space())? {
            *input = &input[head.bytes - before..];
            if handler.streams_body(&head) {
                self.decoder = Some(BodyDecoder::new(Length::Fixed(0)));
                return Ok(());
            }
            self.may_be_long = short_length(&head).is_none() && handler.allows_long_body(&head)?;
            if let Length::Fixed(length) = head.length {
                check_length(length, self.may_be_long)?;
            }
            if head.length != Length::Fixed(0) && head.expects_continue {
                out.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            self.decoder = Some(BodyDecoder::new(head.length));
        } else {
            *input = &input[new.len()..];
        }
        Ok(())
    }
}

/// The body's length, unless it is chunked or exceeds `MAX_BODY_BYTES`.
fn short_length(head: &Head<'_>) -> Option<usize> {
    let Length::Fixed(length) = head.length else { return None };
    length.try_into().ok().filter(|length| *length <= MAX_BODY_BYTES)
}

fn check_length(length: u64, may_be_long: bool) -> Result<(), Violation> {
    let (limit, detail) = match may_be_long {
        true => (MAX_VALUE_BYTES, "the body is longer than 1 MiB"),
        false => (MAX_BODY_BYTES, "the body is longer than 64 KiB"),
    };
    if length > limit as u64 { Err(Violation { status: 413, detail }) } else { Ok(()) }
}
