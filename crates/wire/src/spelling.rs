//! Writes values as the text whose digest is stored, such as the identity of a job or the scope of a file.
//!
//! The text must never change: an update would then repeat jobs, and stored files would be sent again.
//! It looks like `{:?}`, but depends neither on the compiler's format nor on the names of our types and fields.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use crate::{Json, Needs, ServiceName};

/// A value that can be a part of such a text.
pub trait Spell {
    /// Appends the value.
    fn spell(&self, text: &mut String);
}

/// Text that is spelled already.
pub struct Spelled(pub String);

/// Puts the next value in place of each `%`.
pub fn spelled(template: &str, values: &[&dyn Spell]) -> Spelled {
    let mut text = String::with_capacity(4 * template.len());
    let mut parts = template.split('%');
    text.extend(parts.next());
    for (part, value) in parts.zip(values) {
        value.spell(&mut text);
        text.push_str(part);
    }
    Spelled(text)
}

/// Each row has types, and what is displayed for a value of them.
macro_rules! spell {
    ($($(for<$($param:ident),+>)? [$type:ty] $value:pat => $shown:expr;)+) => {$(
        impl $(<$($param: Spell),+>)? Spell for $type {
            fn spell(&self, text: &mut String) {
                let $value = self;
                write!(text, "{}", $shown).expect("a string takes any text");
            }
        }
    )+};
}

spell! {
    [bool] flag => flag;
    [u8] number => number;
    [u32] number => number;
    [u64] number => number;
    [crate::Address] address => address;
    [Json] json => json;
    [ServiceName] name => name;
    [Spelled] Spelled(text) => text;
    [&str] text => quoted(text.as_bytes());
    [String] text => quoted(text.as_bytes());
    [PathBuf] path => quoted(path.as_os_str().as_encoded_bytes());
    [Duration] time => with_unit(*time);
    [Needs] needs => spelled("Needs(%)", &[&fields_of(needs)]).0;
    for<A, B> [(A, B)] (first, second) => spelled("(%, %)", &[first, second]).0;
    for<T> [Option<T>] option => option.as_ref().map_or_else(|| "None".to_owned(), |value| spelled("Some(%)", &[value]).0);
    for<T> [Vec<T>] list => format!("[{}]", Vec::from_iter(list.iter().map(|value| spelled("%", &[value]).0)).join(", "));
}

fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter == '\'' { text.push(letter) } else { text.extend(letter.escape_debug()) }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02X}")));
    }
    text + "\""
}

/// In the largest unit up to seconds of which it has a whole one, with all decimals.
fn with_unit(time: Duration) -> String {
    let nanos = time.as_nanos().to_string();
    let unit = ((nanos.len() - 1) / 3).min(3);
    let (whole, decimals) = nanos.split_at(nanos.len() - 3 * unit);
    let number = format!("{whole}.{}", decimals.trim_end_matches('0'));
    [number.trim_end_matches('.'), ["ns", "µs", "ms", "s"][unit]].concat()
}

fn fields_of(needs: &Needs) -> Option<Spelled> {
    if *needs == Needs::default() {
        return None;
    }
    let slots = (needs.slots() != 1 || needs.states_one_slot()).then_some(needs.slots());
    let template = "NeedsFields { slots: %, memory: %, named: Amounts(%) }";
    Some(spelled(template, &[&slots, &needs.memory(), &needs.named().to_vec()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_spelled_as_version_0_3_has_stored_them() {
        let times = [0, 999, 1_000, 1_500_000, 100_000_000, 1_000_000_001, 3_600_000_000_000].map(Duration::from_nanos);
        let needs = Needs::default().with_slots(1).with_named(["gpu=2", "linux"]).unwrap();
        let cases: [(&dyn Spell, &str); 4] = [
            (&times.to_vec(), "[0ns, 999ns, 1µs, 1.5ms, 100ms, 1.000000001s, 3600s]"),
            (&Some("it's \"ã\" 5%\\\n\0\x1be\u{301}".to_owned()), r#"Some("it's \"ã\" 5%\\\n\0\u{1b}e\u{301}")"#),
            (&Needs::default(), "Needs(None)"),
            (
                &needs,
                "Needs(Some(NeedsFields { slots: Some(1), memory: None, named: Amounts([(gpu, Some(2)), (linux, None)]) }))",
            ),
        ];
        for (value, text) in cases {
            assert_eq!(spelled("%", &[value]).0, text);
        }
        assert_eq!(quoted(b"a\xffb"), r#""a\xFFb""#);
    }
}
