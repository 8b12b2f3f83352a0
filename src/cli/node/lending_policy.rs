//! Parses a worker's lending policy from `--lend-hours`, `--lend-when`, `--owner` and `--trust-circle`.

use std::str::FromStr;

use clap::ValueEnum;
use mutirao_cli_support::options::{OptionError, check};
use mutirao_lab::roster::parse_name;
use mutirao_runtime::lending_policy::LendingPolicy;
use mutirao_store::pause::PauseDir;
use serde::Deserialize;

const MINUTES_PER_DAY: u16 = 24 * 60;

/// The start and end of the daily lending window, in minutes since midnight.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(try_from = "String")]
pub(super) struct LendHours(u16, u16);

impl FromStr for LendHours {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LendHours, Self::Err> {
        let minute = |time: &str| {
            let (hours, minutes) = time.split_once(':').unwrap_or((time, "0"));
            let minutes = minutes.parse::<u16>().ok().filter(|minutes| *minutes < 60)?;
            Some(u16::from(hours.parse::<u8>().ok()?) * 60 + minutes).filter(|sum| *sum <= MINUTES_PER_DAY)
        };
        let hours =
            text.split_once('-').and_then(|(from, to)| Some(LendHours(minute(from)? % MINUTES_PER_DAY, minute(to)?)));
        let expected = "expected two different times of day, such as 19-07 or 18:30-08:00; 0-24 is all day";
        hours.filter(|LendHours(from, to)| from != to).ok_or(expected)
    }
}

impl TryFrom<String> for LendHours {
    type Error = &'static str;

    fn try_from(text: String) -> Result<LendHours, Self::Error> {
        text.parse()
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum LendWhen {
    /// Regardless of other activity
    Always,
    /// Not while other programs are busy, or the machine is on battery
    Idle,
}

/// The users who own this desktop, or `None` if the machine is not a desktop.
pub(super) fn owners(desktop: Option<bool>, names: Option<Vec<String>>) -> Result<Option<Vec<String>>, OptionError> {
    let names = Vec::from_iter(names.iter().flatten().flat_map(|list| list.split(',')).map(str::to_owned));
    // The names must fit into the worker's heartbeat.
    check(names.len() <= 16 && names.iter().all(|name| (1..=64).contains(&name.len())), || {
        "--owner: expected at most 16 names of 1 to 64 bytes".to_owned()
    })?;
    Ok(desktop.unwrap_or(!names.is_empty()).then_some(names))
}

/// Parses the circle names given to `--trust-circle`. A name may start with `@`, as in the Python API.
pub(super) fn trusted_circles(values: &[String]) -> Result<Vec<String>, OptionError> {
    let names = Vec::from_iter(values.iter().flat_map(|list| list.split(',')));
    // The names must fit into the worker's heartbeat.
    check(names.len() <= 16, || "--trust-circle: expected at most 16 names".to_owned())?;
    let read = |name: &str| {
        parse_name(name.trim_start_matches('@')).map_err(|why| OptionError(format!("--trust-circle {name}: {why}")))
    };
    names.into_iter().map(read).collect()
}

/// The lending policy of a worker with these options.
pub(super) fn lending_policy(
    hours: Option<LendHours>,
    when: Option<LendWhen>,
    owners: Option<Vec<String>>,
) -> LendingPolicy {
    let minute_of_day = || {
        let now = jiff::ZonedDateTime::now();
        now.hour() as u16 * 60 + now.minute() as u16
    };
    LendingPolicy {
        hours: hours.map(|LendHours(from, to)| (from, to)),
        minute_of_day,
        only_idle: when == Some(LendWhen::Idle),
        owners,
        pauses: mutirao_os::state_directory().ok().map(|base| PauseDir::under(&base)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_are_two_different_times_of_day() {
        let good = [LendHours(1140, 420), LendHours(1110, 485), LendHours(0, 1440)];
        assert_eq!(["19-07", "18:30-8:05", "0-24"].map(str::parse), good.map(Ok));
        for text in ["", "19", "7-7", "24-0", "19-25", "1:60-3", "24:01-3", "1-2-3", "7pm-7am", "9999-1"] {
            assert!(text.parse::<LendHours>().is_err(), "{text}");
        }
    }
}
