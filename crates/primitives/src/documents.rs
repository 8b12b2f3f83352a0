//! Reads any JSON values from a stream, with the framing and the limits of lines. Errors name the sender's mistake.

use serde_json::Value;

use super::line::{Framed, Lines};
use crate::json_mistake;
use crate::time::Time;

/// The JSON values of one connection.
pub struct Documents(Lines);

impl Documents {
    pub fn new() -> Documents {
        Documents(Lines::new())
    }

    /// The next value, from the front of `input` or ended by silence. `None` once `input` is used up.
    pub fn next(&mut self, input: &mut &[u8], now: Time) -> Option<Result<Value, String>> {
        loop {
            let from = *input;
            match self.0.next(input, now).or_else(|| self.0.expire(now))? {
                Framed::Unread(line) => match serde_json::from_slice(&line) {
                    Ok(value) => return Some(Ok(value)),
                    Err(_) => self.0.reread(line, from, input),
                },
                Framed::Line(line) => return Some(Documents::parse(&line)),
                Framed::TooLong => return Some(Err("it is longer than 64 KiB".into())),
                Framed::TooSlow => return Some(Err("it did not end within a minute".into())),
            }
        }
    }

    /// What is left when the stream has ended.
    pub fn finish(&mut self) -> Option<Result<Value, String>> {
        self.0.finish().map(|line| Documents::parse(&line))
    }

    pub fn parse(bytes: &[u8]) -> Result<Value, String> {
        let cause = |error: serde_json::Error| json_mistake(bytes).map_or_else(|| error.to_string(), str::to_owned);
        serde_json::from_slice(bytes).map_err(|error| format!("invalid JSON: {}", cause(error)))
    }
}
