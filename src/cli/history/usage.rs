//! `mutirao history --usage`: adds up the usage totals of all masters, and prints them as a table, CSV or JSON.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use mutirao_batch::table::{csv_row, escape_formula};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::connection::Connection;
use mutirao_client::question::{all_pages, question};
use mutirao_wire::accounting::{AccountKind, AccountUsage, AccountingAnswer, AccountingQuery};
use mutirao_wire::text::one_line;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Body, MembersAnswer, Status};
use serde_json::json;

use crate::cli::all_masters::{MasterAnswer, gather};
use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{TableColumns, grid};

const DAY_SECONDS: u64 = 86_400;
const DEFAULT_DAYS: u32 = 30;

const COLUMNS: TableColumns = TableColumns {
    titles: &["KIND", "NAME", "JOBS", "SLOT HOURS", "CPU HOURS", "GPU HOURS"],
    numbers: &[2, 3, 4, 5],
    droppable: &[],
    coloured: None,
};

/// Options of `mutirao history --usage`.
#[derive(Args, Debug)]
pub(super) struct UsageArgs {
    /// Report jobs, slot hours, CPU hours and GPU hours per user, machine and neighbour
    #[arg(long, conflicts_with_all = ["about", "service", "worker", "status", "kind", "limit"])]
    pub(super) usage: bool,

    /// First day of the report, in UTC: 2027-03-15, 2027-03, or an age such as 7d [default: the last 30 days]
    #[arg(long, value_name = "DATE", requires = "usage", value_parser = parse_days)]
    since: Option<Days>,

    /// Last day of the report, in the same forms [default: today]
    #[arg(long, value_name = "DATE", requires = "usage", value_parser = parse_days)]
    until: Option<Days>,

    /// Report only users, machines or neighbours
    #[arg(long, value_name = "KIND", requires = "usage")]
    by: Option<Breakdown>,

    /// Print the report as CSV
    #[arg(long, requires = "usage", conflicts_with = "json")]
    csv: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Breakdown {
    User,
    Machine,
    #[value(alias = "neighbor")]
    Neighbour,
}

impl Breakdown {
    fn of(kind: AccountKind) -> Breakdown {
        match kind {
            AccountKind::User => Breakdown::User,
            AccountKind::Machine => Breakdown::Machine,
            AccountKind::Lent | AccountKind::Borrowed => Breakdown::Neighbour,
        }
    }
}

/// A period of whole UTC days, numbered from 1970. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Days {
    first: u32,
    last: u32,
}

fn day_before_now(age: Duration) -> u32 {
    (mutirao_os::wall_clock().saturating_sub(age).as_secs() / DAY_SECONDS) as u32
}

/// The day with which a period of this age begins, and the day with which an earlier period ends. An age of whole days
/// includes today, as the default period does.
fn days_of_age(age: Duration) -> (u32, u32) {
    let day = day_before_now(age);
    let is_whole_days = age.as_secs() >= DAY_SECONDS && age.as_secs().is_multiple_of(DAY_SECONDS);
    (day + u32::from(is_whole_days && day > 0), day)
}

fn date_text(day: u32) -> String {
    let time = Timestamp::from_duration(SignedDuration::from_hours(24 * i64::from(day))).unwrap_or(Timestamp::MAX);
    TimeZone::UTC.to_datetime(time).date().to_string()
}

fn parse_days(text: &str) -> Result<Days, &'static str> {
    let day = |date: Date| u32::try_from(date.duration_since(Date::constant(1970, 1, 1)).as_hours() / 24).ok();
    let days = match text.len() {
        // A bare number could be a year as well as an age.
        _ if text.ends_with(char::is_alphabetic) => parse_duration(text).map(days_of_age),
        7 => format!("{text}-01").parse().ok().and_then(|date: Date| day(date).zip(day(date.last_of_month()))),
        10 => text.parse().ok().and_then(day).map(|day| (day, day)),
        _ => None,
    };
    let expected = "expected a day such as 2027-03-15, a month such as 2027-03, or an age such as 7d";
    days.map(|(first, last)| Days { first, last }).ok_or(expected)
}

/// Prints the report. It fails if a master is missing from it.
pub(super) fn run(args: &UsageArgs, to: &ToArgs, style: OutputStyle) -> CliResult {
    let today = day_before_now(Duration::ZERO);
    let default_first = if args.until.is_some() { 0 } else { today.saturating_sub(DEFAULT_DAYS - 1) };
    let period =
        Days { first: args.since.map_or(default_first, |it| it.first), last: args.until.map_or(today, |it| it.last) };
    if period.first > period.last {
        let [first, last] = [period.first, period.last].map(date_text);
        return Err(CommandError::usage(format!("the period would begin on {first}, after its last day, {last}")));
    }
    // Without --until, leave the end open, in case a master's clock is ahead.
    let query = AccountingQuery {
        first_day: Some(period.first),
        last_day: args.until.map(|it| it.last),
        ..AccountingQuery::default()
    };
    let fetch = |master: &mut Connection| {
        let page = |after| Body::Accounting(Box::new(AccountingQuery { after, ..query.clone() }));
        all_pages::<AccountingAnswer>(master, Duration::ZERO, page).map(|(_, pages)| pages)
    };
    let ask_all = |mut connection: Connection| {
        // Repeat the discovery, because `join` ignores its failure.
        connection.discover()?;
        let gathered = gather(&connection, fetch)?;
        let undiscovered = undiscovered(&mut connection, gathered.found.len() + gathered.unreachable.len());
        let missing = gathered.unreachable.iter().map(ToString::to_string).chain(undiscovered);
        let errors = missing.map(|why| format!("the totals lack a master: {why}"));
        Ok(report(args, period, &gathered.found, style).with_errors(errors))
    };
    Ok(to.join().and_then(ask_all).map_err(|error| error.to_string())?.print())
}

/// Names the absent members if the group has more than the `asked` masters. Discovery misses a master that has been
/// away for long, or since the others restarted.
fn undiscovered(connection: &mut Connection, asked: usize) -> Option<String> {
    let (_, group) = question::<MembersAnswer>(connection, Body::MembersQuestion, Duration::ZERO).ok()?;
    let absent = group.members.iter().filter(|(member, _)| member.status != Status::Alive);
    let names = one_line(&Vec::from_iter(absent.map(|(member, _)| member.name.as_str())).join(", "));
    (group.members.len() > asked).then(|| format!("not all members of the group were found; absent: {names}"))
}

/// Adds up the masters' accounts. The result is sorted by kind, and then by descending slot time.
fn merge(masters: &[MasterAnswer<Vec<AccountingAnswer>>]) -> Vec<AccountUsage> {
    let mut sums = BTreeMap::new();
    for account in masters.iter().flat_map(|master| &master.answer).flat_map(|page| &page.accounts) {
        let add = |sum: &mut AccountUsage| {
            sum.jobs = sum.jobs.saturating_add(account.jobs);
            sum.slot_time += account.slot_time;
            sum.cpu_time += account.cpu_time;
            sum.gpu_time += account.gpu_time;
            sum.unmeasured += account.unmeasured;
        };
        sums.entry((account.kind, &account.name)).and_modify(add).or_insert_with(|| account.clone());
    }
    let mut accounts = Vec::from_iter(sums.into_values());
    accounts.sort_by_key(|account| (account.kind, Reverse(account.slot_time)));
    accounts
}

/// Converts to hours, with enough digits for a millisecond.
fn hours(time: Duration) -> f64 {
    (time.as_secs_f64() / 3600.0 * 1e7).round() / 1e7
}

fn report(
    args: &UsageArgs,
    period: Days,
    answers: &[MasterAnswer<Vec<AccountingAnswer>>],
    style: OutputStyle,
) -> CommandOutput {
    let mut accounts = merge(answers);
    accounts.retain(|account| args.by.is_none_or(|by| by == Breakdown::of(account.kind)));
    let masters = Vec::from_iter(answers.iter().map(|master| master.name.as_str()));
    let [first, last] = [period.first, period.last].map(date_text);
    let text = if style.json {
        let rows = accounts.iter().map(|it| {
            json!({
                "KIND": it.kind.as_str(), "NAME": it.name, "JOBS": it.jobs, "SLOT_HOURS": hours(it.slot_time),
                "CPU_HOURS": hours(it.cpu_time), "GPU_HOURS": hours(it.gpu_time),
                "UNMEASURED_HOURS": hours(it.unmeasured),
            })
        });
        let all = json!({"SINCE": first, "UNTIL": last, "MASTERS": masters, "ACCOUNTS": Vec::from_iter(rows)});
        style.value(&all.to_string())
    } else if args.csv {
        csv(&accounts)
    } else {
        let since = if period.first > 0 { format!("from {first} ") } else { "up ".to_owned() };
        format!("usage {since}to {last} (UTC) on {}\n{}", one_line(&masters.join(", ")), table(&accounts, style))
    };
    let gaps = answers.iter().filter_map(|master| {
        let until = date_text(master.answer.first()?.incomplete_until?);
        Some(format!("note: {} has no complete record of the usage up to {until}\n", one_line(&master.name)))
    });
    CommandOutput { err: gaps.collect(), ..CommandOutput::line(text, exit::OK) }
}

fn csv(accounts: &[AccountUsage]) -> String {
    let mut text = "kind,name,jobs,slot_hours,cpu_hours,gpu_hours,unmeasured_hours\n".to_owned();
    for it in accounts {
        let mut cells = vec![it.kind.as_str().to_owned(), escape_formula(one_line(&it.name)), it.jobs.to_string()];
        cells.extend([it.slot_time, it.cpu_time, it.gpu_time, it.unmeasured].map(|time| hours(time).to_string()));
        text += &csv_row(&cells);
    }
    text.trim_end().to_owned()
}

fn table(accounts: &[AccountUsage], style: OutputStyle) -> String {
    if accounts.is_empty() {
        return "no jobs ran".to_owned();
    }
    let cell = |time: Duration| match hours(time) {
        hours if hours > 0.0 && hours < 0.005 => "<0.01".to_owned(),
        hours => format!("{hours:.2}"),
    };
    // Mark the CPU time if more than 1% of the slot time was not measured.
    let is_partial = |it: &AccountUsage| it.unmeasured > it.slot_time / 100;
    let rows = Vec::from_iter(accounts.iter().map(|it| {
        let kind = match it.kind {
            AccountKind::Lent => "lent to",
            AccountKind::Borrowed => "borrowed from",
            AccountKind::User | AccountKind::Machine => it.kind.as_str(),
        };
        let name = if it.name.is_empty() { "(no owner)".to_owned() } else { one_line(&it.name) };
        let cpu = cell(it.cpu_time) + if is_partial(it) { "*" } else { "" };
        [kind.to_owned(), name, it.jobs.to_string(), cell(it.slot_time), cpu, cell(it.gpu_time)]
    }));
    let mut lines = grid(&COLUMNS, &rows, style.viewport());
    if accounts.iter().any(is_partial) {
        lines.push("* lacks attempts that are still running, were interrupted, or were not measured".to_owned());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_a_day_a_month_or_an_age() {
        let dates = |text| parse_days(text).map(|days| [days.first, days.last].map(date_text).join(" "));
        assert_eq!(dates("2028-02").unwrap(), "2028-02-01 2028-02-29");
        assert_eq!(dates("2027-03-15").unwrap(), "2027-03-15 2027-03-15");
        let before = day_before_now(Duration::ZERO);
        let [week, now] = ["7d", "0s"].map(|age| parse_days(age).unwrap());
        let today = before..=day_before_now(Duration::ZERO);
        assert!([week.first + 6, week.last + 7, now.first].iter().all(|day| today.contains(day)), "{week:?} {now:?}");
        for wrong in ["", "2027", "2027-02-30", "1969-12", "2027-03-15T10:00", "last week"] {
            dates(wrong).unwrap_err();
        }
    }

    #[test]
    fn names_stay_text() {
        let time = Duration::from_secs(5400);
        let accounts = [AccountUsage {
            kind: AccountKind::Lent,
            name: "=a,\x1b[2J".to_owned(),
            jobs: 2,
            slot_time: time,
            cpu_time: Duration::from_millis(36),
            gpu_time: Duration::ZERO,
            unmeasured: time,
        }];
        assert_eq!(csv(&accounts).lines().nth(1), Some(r#"lent,"'=a,\u001b[2J",2,1.5,0.00001,0,1.5"#));
        let table = table(&accounts, OutputStyle { json: false, terminal: false, colour: false });
        assert!(table.contains("<0.01*") && !table.contains('\x1b'), "{table}");
    }
}
