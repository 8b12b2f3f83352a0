//! A small summary of a directory's names, with which a worker can tell that the user has no entry of some name.
//!
//! It is a Bloom filter in hexadecimal digits: it never denies a name that it has, and seldom admits another unless the
//! directory has hundreds.

use serde::{Deserialize, Serialize};

use crate::fingerprint::digest;

const DIGITS_PER_NAME: usize = 4;
const MAX_DIGITS: usize = 256;

/// The name that stands for Python's modules. No entry can have it.
pub const ANY_MODULE: &[u8] = b"/";

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct NameFilter(String);

impl NameFilter {
    pub fn of<T: AsRef<[u8]>>(names: &[T]) -> NameFilter {
        let mut digits = vec![0; (names.len() * DIGITS_PER_NAME).min(MAX_DIGITS)];
        for name in names {
            bits_of(name.as_ref(), digits.len()).for_each(|(digit, bit)| digits[digit] |= bit);
        }
        NameFilter(digits.into_iter().filter_map(|digit| char::from_digit(digit, 16)).collect())
    }

    /// The filter that admits every name.
    pub fn full() -> NameFilter {
        NameFilter("f".to_owned())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn may_have(&self, name: &[u8]) -> bool {
        let digits = self.0.as_bytes();
        let is_set = |(digit, bit): (usize, u32)| char::from(digits[digit]).to_digit(16).is_none_or(|it| it & bit != 0);
        !self.is_empty() && bits_of(name, digits.len()).all(is_set)
    }
}

/// The digits and the bits in them that stand for a name.
fn bits_of(name: &[u8], digits: usize) -> impl Iterator<Item = (usize, u32)> + use<> {
    let hash = digest([name]);
    (0..6).map(move |nth| (hash >> (10 * nth)) as usize & 0x3ff).map(move |at| (at / 4 % digits, 1 << (at % 4)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_admits_its_names_and_few_others() {
        for count in [0, 1, 30, 5000] {
            let names = Vec::from_iter((0..count).map(|nth| format!("{nth}.csv")));
            let filter = NameFilter::of(&names);
            assert!(names.iter().all(|name| filter.may_have(name.as_bytes())));
            let admitted = (0..1000).filter(|nth| filter.may_have(format!("{nth}.txt").as_bytes())).count();
            assert!(admitted < 20 || count == 5000, "{admitted} of {count}");
        }
    }
}
