//! `node loan pause` and `node loan resume`: tell the workers of this user on this machine, through a file.
//!
//! A worker is called free only if it has said so itself. The list of processes shows who has not answered.

use std::ffi::OsStr;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, thread};

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_os::{state_directory, wall_clock};
use mutirao_sorted::Order;
use mutirao_store::pause::{Answer, Pause, PauseDir};
use mutirao_wire::text::one_line;
use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::cli::admin::token::parse_ttl;
use crate::cli::exit;
use crate::cli::output::command_output::CommandOutput;

/// Workers look at the file once a second. Even one that the list of processes does not show has answered by then.
const USUALLY_WITHIN: Duration = Duration::from_millis(1300);
const SILENT_AFTER: Duration = Duration::from_secs(10);

/// Longer than the default of `--max-stop-within`.
const STOPPED_WITHIN: Duration = Duration::from_secs(70);

/// Options of `node loan pause`.
#[derive(Args, Debug)]
pub(crate) struct PauseArgs {
    /// How long, in seconds or as 30m, 2h, 7d [default: until `node loan resume`]
    #[arg(value_name = "TIME", value_parser = parse_end)]
    end: Option<Timestamp>,
}

fn parse_end(text: &str) -> Result<Timestamp, String> {
    let time = Some(parse_ttl(text)?).filter(|time| !time.is_zero()).ok_or("expected a time above 0")?;
    let end = i64::try_from(wall_clock().saturating_add(time).as_secs().saturating_add(1)).ok();
    Ok(end
        .and_then(|end| Timestamp::from_second(end).ok())
        .ok_or("too long; leave it out for a pause without an end")?)
}

/// Pauses lending, and waits until the guests have gone. The exit code is 1 if a worker has not confirmed that.
pub(crate) fn pause(args: &PauseArgs) -> u8 {
    let end = args.end.map(|end| end.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M").to_string());
    let reason = format!("the owner has paused lending until {}", end.as_deref().unwrap_or("`node loan resume`"));
    tell(args.end.map(|end| end.as_second().cast_unsigned()), reason, true)
}

/// Ends a pause. The exit code is 1 if a worker has not confirmed that.
pub(crate) fn resume() -> u8 {
    tell(Some(0), String::new(), false)
}

fn tell(until: Option<u64>, reason: String, is_pause: bool) -> u8 {
    let dir = match state_directory() {
        Ok(base) => PauseDir::under(&base),
        Err(name) => return exit::error(exit::FAILURE, format!("{name} is not set; nothing has changed")),
    };
    let order = Pause { id: wall_clock().as_micros() as u64, until, reason };
    if let Err(error) = dir.order(&order) {
        return exit::error(
            exit::FAILURE,
            format!("cannot write to {}: {error}; nothing has changed", dir.0.display()),
        );
    }
    let begun = Instant::now();
    let (mut answers, silent) = loop {
        thread::sleep(Duration::from_millis(200));
        let answers = dir.answers(order.id);
        let mut silent = workers();
        silent.retain(|(process, _)| answers.iter().all(|answer| answer.process != *process));
        let patience = if is_pause && answers.iter().any(|answer| answer.has_guests) {
            STOPPED_WITHIN
        } else if silent.iter().any(|(_, is_own)| *is_own) {
            SILENT_AFTER
        } else {
            USUALLY_WITHIN
        };
        if begun.elapsed() >= patience {
            break (answers, silent);
        }
    };
    // Answers that stay do no harm, because each names its order.
    let _ = dir.stop_listening();
    answers.order_by(|one, other| one.name.cmp(&other.name));
    report(&answers, &silent, is_pause.then_some(&order.reason)).print()
}

fn report(answers: &[Answer], silent: &[(u32, bool)], pause: Option<&String>) -> CommandOutput {
    let line = |Answer { name, has_guests, not_lent, is_desktop, .. }: &Answer| match (not_lent, pause) {
        (None, _) => format!("{name} may be lent again"),
        (Some(why), None) => format!("{name} is still not lent: {why}"),
        (Some(_), Some(_)) if *has_guests => format!("{name} takes no new guests, but some are still stopping"),
        (Some(_), Some(_)) if *is_desktop => format!("{name} is free of other people's jobs; its owner's go on"),
        (Some(_), Some(_)) => format!("{name} is free of guests; the jobs of its own master go on"),
    };
    let mut lines: Vec<String> = answers.iter().map(|answer| one_line(&line(answer))).collect();
    if answers.is_empty() {
        lines.push("no worker of this user has answered on this machine".to_owned());
    }
    lines.push(pause.map_or("the pause is over".to_owned(), |why| format!("{why}, also for workers that start later")));
    let how = match Path::new("/var/lib/mutirao-worker").exists() {
        true => "; for the service, put `sudo -u mutirao-worker env HOME=/var/lib/mutirao-worker/home` before it",
        false => "",
    };
    let note = |(process, is_own): &(u32, bool)| match is_own {
        true => format!(
            "error: the worker with process id {process} has not answered; it hangs, or runs an earlier release\n"
        ),
        false => format!(
            "note: nothing has changed for the worker with process id {process}, which has another user or home; repeat \
             this command as that user{how}\n"
        ),
    };
    let has_failed =
        silent.iter().any(|(_, is_own)| *is_own) || (pause.is_some() && answers.iter().any(|answer| answer.has_guests));
    let code = if has_failed { exit::FAILURE } else { exit::OK };
    CommandOutput { err: silent.iter().map(note).collect(), ..CommandOutput::line(lines.join("\n"), code) }
}

/// The ids of the workers' processes, each with whether it has the same directory for state as this one.
fn workers() -> Vec<(u32, bool)> {
    let wanted =
        ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always).with_environ(UpdateKind::Always);
    let mut system = System::new();
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted);
    let own = env::current_exe().unwrap_or_default();
    let is_worker = |process: &&Process| {
        [own.file_stem(), Some(OsStr::new("mutirao"))].contains(&Path::new(process.name()).file_stem())
            && process.cmd().get(1).is_some_and(|word| word == "worker")
    };
    let shares = |process: &Process, name: &str| {
        let value = process.environ().iter().find_map(|it| it.to_str()?.strip_prefix(name)?.strip_prefix('='));
        value == env::var(name).ok().as_deref()
    };
    let is_own = |process| ["HOME", "XDG_STATE_HOME", "LOCALAPPDATA"].iter().all(|name| shares(process, name));
    system.processes().values().filter(is_worker).map(|process| (process.pid().as_u32(), is_own(process))).collect()
}
