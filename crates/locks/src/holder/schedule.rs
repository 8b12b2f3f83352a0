//! Computes when a schedule is due: at multiples of an interval, or according to cron expressions in a time zone.
//!
//! Clock changes are treated as in Vixie cron. An expression whose minute or hour begins with `*` follows real time.
//! Any other one names fixed times of day: a skipped time is due at the end of the gap, a repeated one only the first
//! time.

use std::env;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_wire::text::printable;

/// The maximum clock skew between holders, in seconds, before one clock is considered wrong.
const CLOCK_TOLERANCE: u64 = 60;

/// How many upcoming run dates are compared to detect that Vixie cron would interpret an expression differently. Any
/// difference shows within a year.
const COMPARED_DAYS: usize = 366;

/// When runs are due. All times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TickSchedule {
    /// At each multiple of this many seconds, at least 1.
    Every(u64),
    /// Whenever one of the expressions matches. `text` is what the user typed.
    Calendar { expressions: Vec<Cron>, zone: TimeZone, text: String },
}

impl TickSchedule {
    /// Reads the values of `--at`, `--cron` and `--zone`. The error names the option that is wrong.
    pub(super) fn calendar(
        at: &[String],
        cron: &[String],
        zone: Option<&str>,
        unix: u64,
    ) -> Result<TickSchedule, String> {
        let zone = find_zone(zone)?;
        let wrong = |option: &str, text: &str, why: String| format!("{option} `{}`: {why}", printable(text));
        let mut expressions = Vec::new();
        for text in at {
            let expected = || wrong("--at", text, "expected a time from 00:00 to 23:59:59, such as 02:30".to_owned());
            expressions.push(daily(text).ok_or_else(expected)?);
        }
        for text in cron {
            let example = "expected minute, hour, day, month and weekday, such as '30 2 * * mon-fri'";
            let parsed = parse_cron(text).map_err(|why| wrong("--cron", text, format!("{why}; {example}")))?;
            if next(&parsed, &zone, unix).is_none() {
                return Err(wrong("--cron", text, "no date matches this expression".to_owned()));
            }
            expressions.push(parsed);
        }
        let text = [at, cron].concat().join(", ");
        Ok(TickSchedule::Calendar { expressions, zone, text })
    }

    /// The first tick after a moment; `u64::MAX` if there is none.
    pub(super) fn next_tick(&self, unix: u64) -> u64 {
        match self {
            TickSchedule::Every(every) => self.latest_tick(unix).saturating_add(*every),
            TickSchedule::Calendar { expressions, zone, .. } => {
                expressions.iter().filter_map(|expression| next(expression, zone, unix)).min().unwrap_or(u64::MAX)
            }
        }
    }

    /// The latest tick at or before `unix`, or 0 if there is none.
    pub(super) fn latest_tick(&self, unix: u64) -> u64 {
        if let TickSchedule::Every(every) = self {
            return unix / every * every;
        }
        // Search with `next_tick`, so that both functions agree at DST changes. The step doubles, since the tick is
        // usually recent.
        let mut back = 1u64;
        while back < unix && self.next_tick(unix - back) > unix {
            back = back.saturating_mul(2);
        }
        let mut low = unix.saturating_sub(back);
        let mut high = unix;
        while low < high {
            let middle = low + (high - low) / 2;
            match self.next_tick(middle) {
                tick if tick <= unix => low = tick,
                _ => high = middle,
            }
        }
        low
    }

    /// How many seconds the scheduled time of an already claimed run may be ahead of this clock before this clock, or
    /// the claiming holder's, is considered wrong.
    pub(super) fn tolerance(&self) -> u64 {
        if let TickSchedule::Every(every) = self { CLOCK_TOLERANCE.min(*every) } else { CLOCK_TOLERANCE }
    }

    /// The schedule as `mutirao schedule ls` shows it.
    pub(super) fn text(&self) -> String {
        match self {
            TickSchedule::Every(every) if every % 3600 == 0 => format!("every {}h", every / 3600),
            TickSchedule::Every(every) if every % 60 == 0 => format!("every {}m", every / 60),
            TickSchedule::Every(every) => format!("every {every}s"),
            TickSchedule::Calendar { zone, text, .. } => format!("{text} {}", zone.iana_name().unwrap_or("local time")),
        }
    }
}

/// A warning if Vixie cron would run this expression on other days after the time `unix`.
///
/// In Vixie cron, both the day and the weekday must match if either begins with `*`, even in a step such as `*/2`. In
/// this program either is enough, unless the weekday begins with `+`.
pub(super) fn vixie_warning(text: &str, unix: u64) -> Option<String> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [time @ .., day, month, weekday] = &fields[..] else { return None };
    if !day.starts_with('*') && !weekday.starts_with('*') {
        return None;
    }
    let days = |prefix: &str| {
        let midnights = parse_cron(&format!("0 0 {day} {month} {prefix}{weekday}")).ok()?;
        let after = |tick: &u64| next(&midnights, &TimeZone::UTC, *tick);
        Some(std::iter::successors(Some(unix), after).take(COMPARED_DAYS).collect::<Vec<u64>>())
    };
    if days("")? == days("+")? {
        return None;
    }
    let time = time.join(" ");
    Some(printable(&format!(
        "warning: --cron '{text}' runs when the day `{day}` OR the weekday `{weekday}` matches. Vixie cron, the usual crontab, \
         runs it only when both match; for that, write '{time} {day} {month} +{weekday}'. To keep this meaning without the \
         warning, write a range in place of the *"
    )))
}

/// The named zone, or the local one. A machine without time zone files uses the copy in this program.
fn find_zone(name: Option<&str>) -> Result<TimeZone, String> {
    let unknown = |source: &str, name: &str| {
        format!("{source} `{}`: unknown time zone; expected a name such as Europe/Berlin or UTC", printable(name))
    };
    match name {
        Some(name) => TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| unknown("--zone", name)),
        // Many containers name no zone at all, which means UTC.
        None => TimeZone::try_system()
            .or_else(|_| env::var("TZ").map_or(Ok(TimeZone::UTC), |name| Err(unknown("the variable TZ", &name)))),
    }
}

/// The expression for `HH:MM` or `HH:MM:SS` on each day.
fn daily(text: &str) -> Option<Cron> {
    let is_number = |part: &str| (1..=2).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    let parts: Vec<&str> = text.rsplit(':').collect();
    let is_time = (2..=3).contains(&parts.len()) && parts.iter().all(|part| is_number(part));
    is_time.then(|| parse_cron(&format!("{} * * *", parts.join(" "))).ok())?
}

/// Parses five fields, six with the seconds first, or a name such as `@daily`.
fn parse_cron(text: &str) -> Result<Cron, String> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let rule = match fields[..] {
        [name] if name.starts_with('@') => FixedTimeRule::NoWildcard,
        [minute, hour, _, _, _] | [_, minute, hour, _, _, _] => {
            if minute.starts_with('*') || hour.starts_with('*') {
                FixedTimeRule::NoWildcard
            } else {
                FixedTimeRule::All
            }
        }
        _ => return Err("wrong number of fields".to_owned()),
    };
    let parser = CronParser::builder().year(Year::Disallowed).fixed_time_rule(rule).build();
    parser.parse(text).map_err(|error| printable(error.to_string().trim_end_matches('.')))
}

fn next(expression: &Cron, zone: &TimeZone, unix: u64) -> Option<u64> {
    let from = Timestamp::from_second(unix.try_into().ok()?).ok()?.to_zoned_datetime(zone.clone());
    let tick = expression.find_next_occurrence(&from, false).ok()?.timestamp().as_second();
    u64::try_from(tick).ok().filter(|tick| *tick > unix)
}

#[cfg(test)]
mod tests {
    use super::super::MissedRunPolicy;
    use super::super::timetable::TickPlanner;
    use super::*;

    fn unix(text: &str) -> u64 {
        text.parse::<Timestamp>().unwrap().as_second().try_into().unwrap()
    }

    /// `text` is a value of `--at` if it has a colon, and else one of `--cron`.
    fn schedule(text: &str, zone: &str) -> Result<TickSchedule, String> {
        let texts = [text.to_owned()];
        let (at, cron) = texts.split_at(usize::from(text.contains(':')));
        TickSchedule::calendar(at, cron, Some(zone), unix("2025-01-01T00:00Z"))
    }

    /// The local times of the runs in the `hours` after `from`. Checks the schedule every minute in two ways: with one
    /// long-lived holder, and with a new holder each time. Both must start the same runs, on time.
    fn runs(text: &str, zone: &str, from: &str, hours: u64) -> Vec<String> {
        let schedule = schedule(text, zone).unwrap();
        let from = unix(from);
        let mut table = TickPlanner::new(schedule.clone(), MissedRunPolicy::Run, from, from);
        let mut last = from;
        let mut runs = Vec::new();
        for now in (from..=from + hours * 3600).step_by(60) {
            let due = table.due(now);
            assert_eq!(
                TickPlanner::new(schedule.clone(), MissedRunPolicy::Run, last, now).due(now),
                due,
                "{text} at {now}"
            );
            if let Some(tick) = due {
                assert_eq!(tick, now);
                table.on_claimed(tick, now);
                last = tick;
                let time = Timestamp::from_second(tick as i64).unwrap().in_tz(zone).unwrap();
                runs.push(time.strftime("%H:%M%z").to_string());
            }
        }
        runs
    }

    #[test]
    fn a_skipped_time_runs_once_after_the_gap_and_wildcards_follow_real_time() {
        let spring = |text, hours| runs(text, "Europe/Berlin", "2025-03-30T00:45+01:00", hours);
        assert_eq!(spring("02:30", 26), ["03:00+0200", "02:30+0200"]);
        assert_eq!(spring("02:00", 4), ["03:00+0200"]);
        assert_eq!(spring("0,30 2,3 * * *", 4), ["03:00+0200", "03:30+0200"]);
        assert_eq!(spring("30 2-22/4 * * *", 6), ["03:00+0200", "06:30+0200"]);
        assert_eq!(spring("30 * * * *", 3), ["01:30+0100", "03:30+0200", "04:30+0200"]);
        assert_eq!(spring("@hourly", 3), ["01:00+0100", "03:00+0200", "04:00+0200"]);
        assert_eq!(spring("*/30 2 * * *", 4), [""; 0]);
        // Gaps at midnight, and of half an hour.
        assert_eq!(runs("@daily", "America/Santiago", "2025-09-06T22:00-04:00", 5), ["01:00-0300"]);
        assert_eq!(runs("02:15", "Australia/Lord_Howe", "2025-10-05T01:00+10:30", 3), ["02:30+1100"]);
    }

    #[test]
    fn a_repeated_time_runs_once_and_wildcards_follow_real_time() {
        let autumn = |text, hours| runs(text, "Europe/Berlin", "2025-10-26T00:45+02:00", hours);
        assert_eq!(autumn("02:30", 27), ["02:30+0200", "02:30+0100"]);
        assert_eq!(autumn("02:00", 5), ["02:00+0200"]);
        assert_eq!(autumn("0,30 2,3 * * *", 5), ["02:00+0200", "02:30+0200", "03:00+0100", "03:30+0100"]);
        assert_eq!(autumn("30 * * * *", 4), ["01:30+0200", "02:30+0200", "02:30+0100", "03:30+0100"]);
        assert_eq!(autumn("@hourly", 4), ["01:00+0200", "02:00+0200", "02:00+0100", "03:00+0100"]);
        assert_eq!(autumn("*/30 2 * * *", 5), ["02:00+0200", "02:30+0200", "02:00+0100", "02:30+0100"]);
        assert_eq!(runs("23:30", "America/Santiago", "2025-04-05T22:00-03:00", 5), ["23:30-0300"]);
    }

    #[test]
    fn a_year_has_one_daily_run_on_each_date_and_an_hourly_one_in_each_hour() {
        for zone in ["Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Sydney", "Asia/Kolkata"] {
            let local = |tick: u64| Timestamp::from_second(tick as i64).unwrap().in_tz(zone).unwrap();
            let year = |text: &str, count: usize| {
                let schedule = schedule(text, zone).unwrap();
                let first = schedule.next_tick(unix("2025-01-01T00:00Z"));
                let ticks: Vec<u64> =
                    std::iter::successors(Some(first), |tick| Some(schedule.next_tick(*tick))).take(count).collect();
                ticks.windows(2).map(|pair| (pair[0], pair[1])).collect::<Vec<_>>()
            };
            for text in ["00:00", "01:30", "02:00", "02:30", "03:00", "23:59:59"] {
                let schedule = schedule(text, zone).unwrap();
                for (tick, next) in year(text, 366) {
                    assert_eq!(local(tick).date().tomorrow().unwrap(), local(next).date(), "{text} {zone}");
                    assert_eq!(
                        (schedule.latest_tick(next - 1), schedule.latest_tick(next)),
                        (tick, next),
                        "{text} {zone}"
                    );
                }
            }
            assert!(year("0 * * * *", 365 * 24).iter().all(|(tick, next)| next - tick == 3600), "{zone}");
        }
    }

    #[test]
    fn days_that_were_missed_are_one_run_or_none() {
        let last = unix("2025-03-27T02:30+01:00");
        let now = unix("2025-03-30T12:00+02:00");
        let table = |missed| TickPlanner::new(schedule("2:30", "Europe/Berlin").unwrap(), missed, last, now);
        assert_eq!(table(MissedRunPolicy::Run).due(now), Some(unix("2025-03-30T03:00+02:00")));
        assert_eq!(table(MissedRunPolicy::Skip).due(now), None);
        assert_eq!(table(MissedRunPolicy::Skip).next(), unix("2025-03-31T02:30+02:00"));
    }

    #[test]
    fn an_expression_that_vixie_cron_reads_differently_gets_a_warning_with_the_other_form() {
        let from = unix("2025-01-01T00:00Z");
        for (text, other) in [
            ("0 0 1-7 * */7", "0 0 1-7 * +*/7"),
            ("0 9 */2 * mon", "0 9 */2 * +mon"),
            ("0 9 */1 * mon-fri", "0 9 */1 * +mon-fri"),
            ("5 0 9 */10 jan */2", "5 0 9 */10 jan +*/2"),
        ] {
            assert!(vixie_warning(text, from).unwrap().contains(&format!("write '{other}'")), "{text}");
            assert_eq!(vixie_warning(other, from), None);
        }
        let first = |text| schedule(text, "UTC").unwrap().next_tick(from);
        assert_eq!(first("0 0 1-7 * */7"), unix("2025-01-02T00:00Z"), "our meaning stays");
        assert_eq!(first("0 0 1-7 * +*/7"), unix("2025-01-05T00:00Z"), "the first Sunday");
        for alike in
            ["@daily", "* * * * *", "0 0 */2 * *", "0 0 * * */2", "0 9 13 * fri", "0 0 1-7 * 0-7/7", "0 0 *,1 * mon"]
        {
            assert_eq!(vixie_warning(alike, from), None, "{alike}");
        }
    }

    #[test]
    fn expressions_mean_what_they_do_in_a_crontab() {
        let first = |text| schedule(text, "UTC").unwrap().next_tick(unix("2025-01-01T00:00Z"));
        assert_eq!(first("0 9 * * sat,7"), unix("2025-01-04T09:00Z"));
        assert_eq!(first("0 9 13 * fri"), unix("2025-01-03T09:00Z"), "the day or the weekday");
        assert_eq!(first("0 0 29 feb *"), unix("2028-02-29T00:00Z"));
        assert_eq!(first("*/20 * * * * *"), unix("2025-01-01T00:00:20Z"));
        for wrong in
            ["24:00", "2:60", "1:2:3:4", "*:30", "2:", "", "* * * *", "61 * * * *", "*/0 * * * *", "@reboot", "@x"]
        {
            assert!(schedule(wrong, "UTC").is_err(), "{wrong}");
        }
        assert!(schedule("0 0 30 2 *", "UTC").unwrap_err().contains("no date"));
        assert_eq!(schedule("02:30", "UTC").unwrap().next_tick(u64::MAX), u64::MAX);
    }
}
