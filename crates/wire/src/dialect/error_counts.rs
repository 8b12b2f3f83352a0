//! Counts error answers by code, in bounded memory.

use std::mem::discriminant;

use crate::ErrorCode;

/// The error codes that have occurred, each with its count. Only the first error with a given code allocates.
#[derive(Debug, Default)]
pub struct ErrorCounts(Vec<(ErrorCode, u64)>);

impl ErrorCounts {
    /// Adds `count` errors. Other programs may invent any number of codes, so unknown ones are counted together as
    /// `OTHER`.
    pub fn add(&mut self, code: &ErrorCode, count: u64) {
        match (self.0.iter_mut().find(|(known, _)| discriminant(known) == discriminant(code)), code) {
            (Some((_, total)), _) => *total += count,
            (None, ErrorCode::Other(_)) => self.0.push((ErrorCode::Other("OTHER".to_owned()), count)),
            (None, _) => self.0.push((code.clone(), count)),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ErrorCode, u64)> {
        self.0.iter().map(|(code, count)| (code, *count))
    }
}
