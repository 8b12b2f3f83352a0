//! Reads arbitrary JSON values from a stream, with the same framing and limits as protocol lines. Errors explain the
//! sender's mistake.

use serde_json::Value;

use super::line::{Framed, LineFramer};
use crate::time::Time;
use crate::{InvalidInput, json_mistake};

/// Parses the bytes of one connection into JSON values.
pub struct JsonStream(LineFramer);

impl JsonStream {
    pub fn new() -> JsonStream {
        JsonStream(LineFramer::new())
    }

    /// Returns the next value. A value is complete when its end is in `input`, or when the sender has paused after it
    /// for the idle timeout. `None` once `input` is consumed.
    pub fn next(&mut self, input: &mut &[u8], now: Time) -> Option<Result<Value, InvalidInput>> {
        loop {
            let from = *input;
            match self.0.next(input, now).or_else(|| self.0.expire(now))? {
                Framed::Unscanned(line) => match serde_json::from_slice(&line) {
                    Ok(value) => return Some(Ok(value)),
                    Err(_) => self.0.rescan(line, from, input),
                },
                Framed::Line(line) => return Some(JsonStream::parse(&line)),
                Framed::TooLong => return Some(Err("the JSON value is longer than 64 KiB".into())),
                Framed::TooSlow => return Some(Err("the JSON value was still incomplete after a minute".into())),
            }
        }
    }

    /// Parses the remaining bytes at the end of the stream.
    pub fn finish(&mut self) -> Option<Result<Value, InvalidInput>> {
        self.0.finish().map(|line| JsonStream::parse(&line))
    }

    pub fn parse(bytes: &[u8]) -> Result<Value, InvalidInput> {
        let cause = |error: serde_json::Error| json_mistake(bytes).map_or_else(|| error.to_string(), str::to_owned);
        serde_json::from_slice(bytes).map_err(|error| format!("invalid JSON: {}", cause(error)).into())
    }
}
