//! Collects whole requests from the bytes of a connection. A request that arrives in one piece is not copied.

use std::time::Duration;

use super::{BodyDecoder, Head, Length, MAX_BODY_BYTES, MAX_HEAD_BYTES, Violation, field_space};
use crate::time::Time;
use crate::wire::HEAD_DEADLINE;

/// Time from the first byte of a request to the end of its body. The longest body then needs about 2 KiB/s.
const BODY_DEADLINE: Duration = Duration::from_secs(30);

const TOO_LARGE: Violation = Violation { status: 413, detail: "the body is longer than 64 KiB" };

/// Reads the requests of one connection. Between requests it holds no memory.
#[derive(Debug, Default)]
pub struct Reader(Option<Box<Partial>>);

/// A request that has begun.
#[derive(Debug)]
struct Partial {
    begun: Time,
    head: Vec<u8>,
    /// `None` until the head is complete.
    decoder: Option<BodyDecoder>,
    body: Vec<u8>,
}

impl Reader {
    /// Takes bytes from the front of `input` until a request is complete, and passes its head and body to `handle`.
    /// `None` if `input` is used up before that. Appends `100 Continue` to `out` if the client waits for it.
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
        if self.0.is_none() {
            // Some clients send an empty line after a body. It does not begin a request.
            while let [b'\r' | b'\n', rest @ ..] = *input {
                *input = rest;
            }
            if input.is_empty() {
                return Ok(None);
            }
            if let Some(head) = Head::parse(input, &mut field_space())?
                && let Some(length) = fixed_length(&head)?
                && let Some((body, rest)) = input[head.bytes..].split_at_checked(length)
            {
                *input = rest;
                return Ok(Some(handle(&head, body)));
            }
        }
        let begin = || Box::new(Partial { begun: now, head: Vec::new(), decoder: None, body: Vec::new() });
        let mut partial = self.0.take().unwrap_or_else(begin);
        if !partial.extend(input, out)? {
            self.0 = Some(partial);
            return Ok(None);
        }
        Ok(Head::parse(&partial.head, &mut field_space())?.map(|head| handle(&head, &partial.body)))
    }

    /// When the request that has begun must be complete. `None` between requests.
    pub fn deadline(&self) -> Option<Time> {
        self.0.as_ref().map(|it| it.begun + if it.decoder.is_some() { BODY_DEADLINE } else { HEAD_DEADLINE })
    }
}

impl Partial {
    /// Takes what belongs to this request, and returns whether it is complete.
    fn extend(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<bool, Violation> {
        if self.decoder.is_none() {
            self.extend_head(input, out)?;
        }
        let Some(decoder) = &mut self.decoder else { return Ok(false) };
        while let Some(content) = decoder.next(input)? {
            if self.body.len() + content.len() > MAX_BODY_BYTES {
                return Err(TOO_LARGE);
            }
            self.body.extend_from_slice(content);
        }
        Ok(decoder.is_done())
    }

    fn extend_head(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), Violation> {
        let before = self.head.len();
        let new = &input[..input.len().min(MAX_HEAD_BYTES - before)];
        self.head.extend_from_slice(new);
        // Parsing once for each line, not for each byte, bounds the work that a slow client causes.
        let may_end = new.contains(&b'\n') || self.head.len() == MAX_HEAD_BYTES;
        if may_end && let Some(head) = Head::parse(&self.head, &mut field_space())? {
            if fixed_length(&head)? != Some(0) && head.expects_continue {
                out.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            self.decoder = Some(BodyDecoder::new(head.length));
            *input = &input[head.bytes - before..];
        } else {
            *input = &input[new.len()..];
        }
        Ok(())
    }
}

/// The length of the body. `None` if it is chunked.
fn fixed_length(head: &Head<'_>) -> Result<Option<usize>, Violation> {
    let Length::Fixed(length) = head.length else { return Ok(None) };
    length.try_into().ok().filter(|length| *length <= MAX_BODY_BYTES).map(Some).ok_or(TOO_LARGE)
}
