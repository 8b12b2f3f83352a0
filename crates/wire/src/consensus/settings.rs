//! The table of group-wide settings, with their names, units and ranges. SETTINGS, `mutirao setting set` and the ledger
//! all use it.
//!
//! A setting is an option that every node can safely change at run time. Its value is a JSON number, or a keyword for
//! `lend`. The ledger and the core work with the integer form that [`SettingName::read`] returns.

use crate::Json;
use crate::declaration::schema::Schema;
use crate::time::{exact_duration_text, parse_duration, scale_decimal, split_unit};

/// The allowed values of `lend`. Each is represented internally by its index.
const LEND: [&str; 3] = ["everyone", "group", "nobody"];

/// Passes the table of settings to the macro `$then`. A row has a description, a name, the allowed numbers with their
/// unit, and the option of a node that the setting overrides. Sorted by name.
#[macro_export]
macro_rules! for_each_setting {
    ($then:ident) => {
        $then! {
            /// Maximum number of workers lent to one borrower. Excess loans are not renewed.
            Cap("cap", 0 to 20_000 "workers", 0 for "any number") => loans.cap;
            /// A master is overloaded when more than this many jobs wait.
            Capacity("capacity", 1 to 1_000_000_000 "jobs") => load.capacity;
            /// Pause between two loans to one borrower.
            Cooldown("cooldown", 0 to 3_600_000 "ms") => loans.cooldown;
            /// A node reports high CPU load above this percentage.
            CpuThreshold("cpu-threshold", 0 to 1000 "percent", 0 for "never") => load.cpu_threshold;
            /// A member that is TIMEOUT for this long is removed from the group.
            Forget("forget", 1_000 to 2_592_000_000 "ms") => forget;
            /// How long a recalled worker may continue its running jobs.
            Grace("grace", 0 to 3_600_000 "ms") => loans.grace;
            /// How long the waiting jobs must stay above `capacity`, or below `release`, to start or end an overload.
            Hold("hold", 0 to 3_600_000 "ms") => load.hold;
            /// Number of its own active workers that a master never lends.
            Keep("keep", 0 to 20_000 "workers") => loans.keep;
            /// How long a loan lasts without a renewal. Existing loans get the new value at their next renewal.
            Lease("lease", 1_000 to 3_600_000 "ms") => loans.lease;
            /// Who may borrow workers, and renew the loans that it has. A third-party master, which never renews, keeps workers
            /// until it gives them back, and native workers for ten minutes at most.
            Lend("lend", 0 to 2 "") => loans.lend;
            /// A master is no longer overloaded when fewer jobs wait than this. If its capacity is smaller, that counts
            /// instead.
            Release("release", 1 to 1_000_000_000 "jobs") => load.release;
        }
    };
}

/// The name, range and unit of a setting.
struct SettingSpec {
    name: &'static str,
    /// Smallest and largest number that [`SettingName::read`] may return.
    range: (u64, u64),
    unit: &'static str,
    /// The special meaning of the value 0, or empty if it has none.
    zero: &'static [&'static str],
}

macro_rules! declare_names {
    ($(
        $(#[doc = $about:literal])+
        $setting:ident ($name:literal, $least:literal to $most:literal $unit:literal $(, 0 for $zero:literal)?)
            => $($option:ident).+;
    )+) => {
        /// A setting of the whole group. If the group has set it, it overrides the option of the same name on each
        /// node.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum SettingName {$(
            $(#[doc = $about])+
            $setting,
        )+}

        impl SettingName {
            /// All settings, sorted by name.
            pub const ALL: [SettingName; [$($name),+].len()] = [$(SettingName::$setting),+];

            pub(crate) const SCHEMA: Schema = Schema::Words(&[$( ($name, concat!($($about),+)) ),+]);

            const fn form(self) -> SettingSpec {
                match self {$(
                    SettingName::$setting => {
                        SettingSpec { name: $name, range: ($least, $most), unit: $unit, zero: &[$($zero)?] }
                    }
                )+}
            }

            /// A short description of the setting.
            pub const fn about(self) -> &'static str {
                match self { $(SettingName::$setting => concat!($($about),+).trim_ascii_start()),+ }
            }
        }
    };
}
for_each_setting!(declare_names);

impl SettingName {
    /// The name on the wire and in `mutirao setting set`.
    pub const fn as_str(self) -> &'static str {
        self.form().name
    }

    /// The setting with this name.
    pub fn parse(text: &str) -> Option<SettingName> {
        SettingName::ALL.into_iter().find(|name| name.as_str() == text)
    }

    /// The unit of the value, for display. Empty for `lend`.
    pub const fn unit(self) -> &'static str {
        self.form().unit
    }

    /// The allowed values, for display, such as `1 to 1000000000 jobs`.
    pub fn expected(self) -> String {
        let SettingSpec { range: (min, max), unit, zero, .. } = self.form();
        let range = match unit {
            "" => format!("\"{}\"", LEND.join("\", \"")),
            "percent" => format!("{min} to {} percent with at most one decimal", max / 10),
            _ => format!("{min} to {max} {unit}"),
        };
        zero.first().map_or(range.clone(), |zero| format!("{range}, 0 for {zero}"))
    }

    /// Converts a value to its integer form: jobs, workers, milliseconds, tenths of a percent of CPU, or the index of a
    /// keyword. The error states what was expected.
    pub fn read(self, value: &Json) -> Result<u64, String> {
        let text = value.as_str().trim();
        let number = match self {
            SettingName::CpuThreshold => permille(text),
            SettingName::Lend => {
                let word: Option<String> = serde_json::from_str(text).ok();
                word.and_then(|word| LEND.iter().position(|one| *one == word)).map(|at| at as u64)
            }
            _ => serde_json::from_str(text).ok(),
        };
        let (min, max) = self.form().range;
        let valid = number.filter(|number| (min..=max).contains(number));
        valid.ok_or_else(|| {
            let example = if self.unit() == "ms" { ", such as 1500 or \"1.5s\"," } else { "" };
            format!("`VALUE`: expected {}{example} for {self}", self.expected())
        })
    }

    /// Reads a value with a unit, such as `1.5s`, `500 ms`, `70%` or `200 jobs`. `None` if the text has no unit, has
    /// one that does not fit this setting, or has too many decimals.
    pub fn with_unit(self, text: &str) -> Option<Json> {
        let (number, unit) = split_unit(text.trim());
        let whole = |factor| scale_decimal(number, factor).filter(|(_, is_exact)| *is_exact).map(|(number, _)| number);
        let number = match (self.unit(), unit) {
            (_, "") => return None,
            ("ms", _) => parse_duration(text.trim()).filter(|it| it.subsec_nanos() % 1_000_000 == 0)?.as_millis(),
            ("jobs", "jobs" | "job") | ("workers", "workers" | "worker") => whole(1)?,
            // Convert to tenths of a percent, the unit that [`SettingName::value`] expects.
            ("percent", "%" | "percent") => whole(10)?,
            _ => return None,
        };
        Some(self.value(u64::try_from(number).ok()?))
    }

    /// Formats a value with its unit, for display: `200 jobs`, `70 %`, `1500 ms (1.5 s)`.
    pub fn shown(self, value: &Json) -> String {
        let text = value.as_str();
        match self.unit() {
            "ms" => match text.parse::<u64>() {
                Ok(ms @ 1000..) => format!("{ms} ms ({})", exact_duration_text(ms)),
                _ => format!("{text} ms"),
            },
            "percent" => format!("{text} %"),
            "" => text.to_owned(),
            unit => format!("{text} {unit}"),
        }
    }

    /// Converts an integer from [`SettingName::read`] back to the canonical JSON value that the ledger stores.
    pub fn value(self, number: u64) -> Json {
        Json::trusted(match self {
            SettingName::CpuThreshold if !number.is_multiple_of(10) => format!("{}.{}", number / 10, number % 10),
            SettingName::CpuThreshold => (number / 10).to_string(),
            SettingName::Lend => {
                let last = LEND.len() - 1;
                format!("\"{}\"", LEND[usize::try_from(number).unwrap_or(last).min(last)])
            }
            _ => number.to_string(),
        })
    }

    /// All settings with their allowed values, for an error about an unknown name.
    pub fn known() -> String {
        SettingName::ALL.map(|name| format!("{name} ({})", name.expected())).join(", ")
    }
}

/// Converts a percentage such as `62.5` to thousandths. Avoids floating point, because every member must get the same
/// result.
fn permille(text: &str) -> Option<u64> {
    let (whole, tenth) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |text: &str| !text.is_empty() && text.len() <= 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(tenth) || !tenth[1..].bytes().all(|byte| byte == b'0') {
        return None;
    }
    Some(whole.parse::<u64>().ok()? * 10 + tenth[..1].parse::<u64>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_within_their_range_are_read_and_written_back() {
        let cases = [
            (SettingName::Capacity, "1", 1, "1"),
            (SettingName::Release, "1000000000", 1_000_000_000, "1000000000"),
            (SettingName::Hold, "0", 0, "0"),
            (SettingName::Forget, "600000", 600_000, "600000"),
            (SettingName::CpuThreshold, "62.5", 625, "62.5"),
            (SettingName::CpuThreshold, "70.0", 700, "70"),
            (SettingName::CpuThreshold, "100", 1000, "100"),
            (SettingName::Cap, "0", 0, "0"),
            (SettingName::Keep, "20000", 20_000, "20000"),
            (SettingName::Lease, "1000", 1000, "1000"),
            (SettingName::Lend, "\"everyone\"", 0, "\"everyone\""),
            (SettingName::Lend, " \"nobody\" ", 2, "\"nobody\""),
        ];
        for (name, text, number, canonical) in cases {
            assert_eq!(name.read(&Json::new(text).unwrap()), Ok(number), "{name} {text}");
            assert_eq!(name.value(number).as_str(), canonical);
        }
    }

    #[test]
    fn invalid_values_are_refused_with_the_expected_range() {
        for (name, text) in [
            (SettingName::Capacity, "0"),
            (SettingName::Capacity, "1000000001"),
            (SettingName::Capacity, "\"200\""),
            (SettingName::Capacity, "1.5"),
            (SettingName::Release, "-1"),
            (SettingName::Hold, "3600001"),
            (SettingName::Forget, "999"),
            (SettingName::Forget, "null"),
            (SettingName::CpuThreshold, "100.1"),
            (SettingName::CpuThreshold, "62.55"),
            (SettingName::CpuThreshold, "7e1"),
            (SettingName::CpuThreshold, "[]"),
            (SettingName::Keep, "20001"),
            (SettingName::Lease, "999"),
            (SettingName::Grace, "3600001"),
            (SettingName::Lend, "\"friends\""),
            (SettingName::Lend, "1"),
        ] {
            let error = name.read(&Json::new(text).unwrap()).unwrap_err();
            assert!(error.contains("`VALUE`: expected ") && error.ends_with(name.as_str()), "{text}: {error}");
        }
        let error = SettingName::Capacity.read(&Json::null()).unwrap_err();
        assert_eq!(error, "`VALUE`: expected 1 to 1000000000 jobs for capacity");
    }

    #[test]
    fn a_unit_may_be_named_and_is_always_shown() {
        for (name, text, value, shown) in [
            (SettingName::Hold, "1.5s", "1500", "1500 ms (1.5 s)"),
            (SettingName::Hold, "500ms", "500", "500 ms"),
            (SettingName::Hold, "0.25 s", "250", "250 ms"),
            (SettingName::Hold, "1005ms", "1005", "1005 ms (1.005 s)"),
            (SettingName::Forget, "30d", "2592000000", "2592000000 ms (30 d)"),
            (SettingName::Lease, "1.5min", "90000", "90000 ms (90 s)"),
            (SettingName::CpuThreshold, "70%", "70", "70 %"),
            (SettingName::CpuThreshold, "62.5 percent", "62.5", "62.5 %"),
            (SettingName::Capacity, "200 jobs", "200", "200 jobs"),
            (SettingName::Keep, "1 worker", "1", "1 workers"),
        ] {
            let read = name.with_unit(text).unwrap_or_else(|| panic!("{name} {text}"));
            assert_eq!((read.as_str(), name.shown(&read).as_str()), (value, shown), "{name} {text}");
        }
        for (name, text) in [
            (SettingName::Hold, "1500"),
            (SettingName::Hold, "70%"),
            (SettingName::Hold, "1.5ms"),
            (SettingName::Hold, "-1s"),
            (SettingName::Hold, "99999999999999999999s"),
            (SettingName::CpuThreshold, "62.55%"),
            (SettingName::Capacity, "5s"),
            (SettingName::Lend, "everyone"),
        ] {
            assert_eq!(name.with_unit(text), None, "{name} {text}");
        }
    }

    #[test]
    fn names_round_trip_and_are_sorted() {
        let words = SettingName::ALL.map(SettingName::as_str);
        assert!(words.is_sorted());
        for name in SettingName::ALL {
            assert_eq!(SettingName::parse(name.as_str()), Some(name));
            assert!(SettingName::known().contains(name.as_str()));
        }
        assert_eq!(SettingName::parse("Capacity"), None);
    }
}
