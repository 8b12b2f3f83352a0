//! Parses and formats human-readable durations. Options, files, settings and URLs all use the same grammar.

use std::time::Duration;

/// Reads a number and a unit, such as `500ms`, `1.5s`, `5 min` or `7d`. The units are `ms`, `s`, `m` or `min`, `h` and
/// `d`. A number alone means seconds. The result is exact to the nanosecond. `None` for any other text.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let (number, unit) = split_unit(text);
    let millis = match unit {
        "ms" => 1,
        "" | "s" => 1000,
        "m" | "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    let (nanos, _) = scale_decimal(number, millis * 1_000_000)?;
    Some(Duration::new(u64::try_from(nanos / 1_000_000_000).ok()?, (nanos % 1_000_000_000) as u32))
}

/// Splits `text` into a leading decimal number and its unit, ignoring whitespace between them.
pub fn split_unit(text: &str) -> (&str, &str) {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim_start())
}

/// Multiplies a number from [`split_unit`] by `factor`. Returns the product rounded down, and whether it is exact.
/// Avoids floating point, so that every machine gets the same result.
pub fn scale_decimal(number: &str, factor: u128) -> Option<(u128, bool)> {
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    // Digits beyond the 18th decimal place are far below a nanosecond.
    let kept = part.get(..18).filter(|_| !part.contains('.')).unwrap_or(part);
    let product = format!("{whole}{kept}").parse::<u128>().ok()?.checked_mul(factor)?;
    let one = 10_u128.pow(kept.len() as u32);
    Some((product / one, product.is_multiple_of(one)))
}

/// Formats a duration for display: `2 s`, `1.5 s`, `250 ms`, `10 min`.
pub fn human_duration(time: Duration) -> String {
    let ms = time.as_millis();
    match ms {
        0 if !time.is_zero() => "1 ms".to_owned(),
        0..1000 => format!("{ms} ms"),
        _ if ms.is_multiple_of(60_000) => format!("{} min", ms / 60_000),
        _ if ms.is_multiple_of(1000) => format!("{} s", ms / 1000),
        _ => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
    }
}

/// Formats milliseconds in the largest unit that divides them, else in seconds: `30 d`, `90 s`, `1.5 s`.
pub fn exact_duration_text(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min")];
    match units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)) {
        Some((size, unit)) => format!("{} {unit}", ms / size),
        None if ms.is_multiple_of(1000) => format!("{} s", ms / 1000),
        None => format!("{}.{} s", ms / 1000, format!("{:03}", ms % 1000).trim_end_matches('0')),
    }
}

/// Formats how long a job waits or runs, rounding down: `7.2 s` below ten minutes, then `45 min` and `7 h 59 min`.
pub fn span_text(span: Duration) -> String {
    match span.as_secs() / 60 {
        0..10 => format!("{} s", super::Seconds(span)),
        minutes @ 10..60 => format!("{minutes} min"),
        minutes => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

/// Formats an age roughly: `1.2 s`, `12 min`, `3 h`, `2 d`.
pub fn age_text(age: Duration) -> String {
    match age.as_secs() {
        0..60 => format!("{:.1} s", age.as_millis() as f64 / 1000.0),
        seconds @ 60..3600 => format!("{} min", seconds / 60),
        seconds @ 3600..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit_or_are_seconds() {
        let millis = |text| parse_duration(text).map(|duration| duration.as_millis());
        assert_eq!(["0", "2", "1.5", ".5", "2.", "500ms"].map(millis), [0, 2000, 1500, 500, 2000, 500].map(Some));
        assert_eq!(["1.5s", "0.25 s", "1.5m", "5min"].map(millis), [1500, 250, 90_000, 300_000].map(Some));
        assert_eq!(["1h", "7d"].map(millis), [3_600_000, 604_800_000].map(Some));
        assert_eq!(millis("0.3333333333333333333333333333333333333333333s"), Some(333));
        for text in ["", "s", ".", "-1", "+1", "1e3", "2 days", "1.2.3", "nan", "inf", "1S", "99999999999999999999h"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn a_long_span_has_minutes_and_hours() {
        let texts = [599_990, 600_000, 3_599_999, 28_799_900].map(|ms| span_text(Duration::from_millis(ms)));
        assert_eq!(texts, ["599.9 s", "10 min", "59 min", "7 h 59 min"]);
    }

    #[test]
    fn durations_are_formatted_for_display() {
        let text = |ms| human_duration(Duration::from_millis(ms));
        assert_eq!(
            [text(0), text(250), text(2000), text(1550), text(600_000)],
            ["0 ms", "250 ms", "2 s", "1.5 s", "10 min"]
        );
        assert_eq!(human_duration(Duration::from_micros(3)), "1 ms");
    }

    #[test]
    fn ages_have_the_unit_that_suits_them() {
        let text = |seconds: f64| age_text(Duration::from_secs_f64(seconds));
        assert_eq!(text(1.25), "1.2 s");
        assert_eq!(text(90.0), "1 min");
        assert_eq!(text(10_800.0), "3 h");
        assert_eq!(text(400_000.0), "4 d");
    }
}
