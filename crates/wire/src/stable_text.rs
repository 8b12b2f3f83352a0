//! A stable text format for values whose digest is stored, such as a job's identity or a file's scope.
//!
//! The format must never change, or updates would rerun jobs and stored files would be sent again. It looks like
//! `{:?}`, but depends neither on the compiler's format nor on the names of our types and fields.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use crate::needs::NeedsFields;
use crate::{Json, Needs, ServiceName};

/// A value that can be written in the stable text format.
pub trait StableFormat {
    /// Appends the value.
    fn write_stable(&self, text: &mut String);
}

/// Text that is already in the stable format.
pub struct StableText(pub String);

/// Replaces each `%` in the template with the next value.
pub fn format_stable(template: &str, values: &[&dyn StableFormat]) -> StableText {
    let mut text = String::with_capacity(4 * template.len());
    let mut parts = template.split('%');
    text.extend(parts.next());
    for (part, value) in parts.zip(values) {
        value.write_stable(&mut text);
        text.push_str(part);
    }
    StableText(text)
}

/// Implements the trait from a table. Each row has a type and the expression to display for its values.
macro_rules! spell {
    ($($(for<$($param:ident),+>)? [$type:ty] $value:pat => $shown:expr;)+) => {$(
        impl $(<$($param: StableFormat),+>)? StableFormat for $type {
            fn write_stable(&self, text: &mut String) {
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
    [StableText] StableText(text) => text;
    [&str] text => quoted(text.as_bytes());
    [String] text => quoted(text.as_bytes());
    [PathBuf] path => quoted(path.as_os_str().as_encoded_bytes());
    [Duration] time => with_unit(*time);
    [Needs] needs => format_stable("Needs(%)", &[&fields_of(needs)]).0;
    for<A, B> [(A, B)] (first, second) => format_stable("(%, %)", &[first, second]).0;
    for<T> [Option<T>] option => option.as_ref().map_or_else(|| "None".to_owned(), |value| format_stable("Some(%)", &[value]).0);
    for<T> [Vec<T>] list => format!("[{}]", Vec::from_iter(list.iter().map(|value| format_stable("%", &[value]).0)).join(", "));
}

fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for ch in chunk.valid().chars() {
            if ch == '\'' { text.push(ch) } else { text.extend(ch.escape_debug()) }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02X}")));
    }
    text + "\""
}

/// Formats a duration with all its decimals, in the largest unit up to seconds for which it is at least 1.
fn with_unit(time: Duration) -> String {
    let nanos = time.as_nanos().to_string();
    let unit = ((nanos.len() - 1) / 3).min(3);
    let (whole, decimals) = nanos.split_at(nanos.len() - 3 * unit);
    let number = format!("{whole}.{}", decimals.trim_end_matches('0'));
    [number.trim_end_matches('.'), ["ns", "µs", "ms", "s"][unit]].concat()
}

fn fields_of(needs: &Needs) -> Option<StableText> {
    if *needs == Needs::default() {
        return None;
    }
    let NeedsFields { slots, memory, named, gpu_memory } = needs.fields();
    let gpu_memory = format_stable(if gpu_memory.is_some() { ", gpu_memory: %" } else { "" }, &[&gpu_memory]);
    let template = "NeedsFields { slots: %, memory: %, named: Amounts(%)% }";
    Some(format_stable(template, &[&slots, &memory, &named.all().to_vec(), &gpu_memory]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_as_version_0_3_stored_them() {
        let times = [0, 999, 1_000, 1_500_000, 100_000_000, 1_000_000_001, 3_600_000_000_000].map(Duration::from_nanos);
        let needs = Needs::default().with_slots(1).with_named(["gpu=2", "linux"]).unwrap();
        let cases: [(&dyn StableFormat, &str); 4] = [
            (&times.to_vec(), "[0ns, 999ns, 1µs, 1.5ms, 100ms, 1.000000001s, 3600s]"),
            (&Some("it's \"ã\" 5%\\\n\0\x1be\u{301}".to_owned()), r#"Some("it's \"ã\" 5%\\\n\0\u{1b}e\u{301}")"#),
            (&Needs::default(), "Needs(None)"),
            (
                &needs,
                "Needs(Some(NeedsFields { slots: Some(1), memory: None, named: Amounts([(gpu, Some(2)), (linux, None)]) }))",
            ),
        ];
        for (value, text) in cases {
            assert_eq!(format_stable("%", &[value]).0, text);
        }
        assert_eq!(quoted(b"a\xffb"), r#""a\xFFb""#);
    }
}
