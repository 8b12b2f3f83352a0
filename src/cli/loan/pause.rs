//! `mutirao loan pause` and `mutirao loan resume`: pause and resume lending on this user's local workers, by writing a
//! file that they poll.
//!
//! A worker is only reported as free if it has confirmed that itself. The process list reveals workers that have not
//! answered.

use std::ffi::OsStr;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, thread};

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_os::{state_directory, wall_clock};
use mutirao_store::pause::{PauseAck, PauseDir, PauseRequest};
use mutirao_wire::text::one_line;
use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::cli::admin::token::parse_ttl;
use crate::cli::exit;
use crate::cli::output::command_output::CommandOutput;

/// The minimum time to wait for answers. Workers poll the pause file once a second, so even one that is missing from
/// the process list has answered by then.
const MIN_WAIT: Duration = Duration::from_millis(1300);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for guest jobs to stop. It exceeds the default of `--max-stop-within`.
const GUEST_STOP_TIMEOUT: Duration = Duration::from_secs(70);

/// Options of `mutirao loan pause`.
#[derive(Args, Debug)]
pub(crate) struct PauseArgs {
    /// How long, in seconds or as 30m, 2h, 7d [default: until `mutirao loan resume`]
    #[arg(value_name = "TIME", value_parser = parse_end)]
    end: Option<Timestamp>,
}

fn parse_end(text: &str) -> Result<Timestamp, String> {
    let time = Some(parse_ttl(text)?).filter(|time| !time.is_zero()).ok_or("expected a time above 0")?;
    let end = i64::try_from(wall_clock().saturating_add(time).as_secs().saturating_add(1)).ok();
    Ok(end
        .and_then(|end| Timestamp::from_second(end).ok())
        .ok_or("too long; omit the duration to pause indefinitely")?)
}

/// Pauses lending, and waits for guest jobs to stop. The exit code is 1 if a worker does not confirm.
pub(crate) fn pause(args: &PauseArgs) -> CliResult {
    let end = args.end.map(|end| end.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M").to_string());
    let reason = format!("the owner has paused lending until {}", end.as_deref().unwrap_or("`mutirao loan resume`"));
    notify_workers(args.end.map(|end| end.as_second().cast_unsigned()), reason, true)
}

/// Resumes lending. The exit code is 1 if a worker does not confirm.
pub(crate) fn resume() -> CliResult {
    notify_workers(Some(0), String::new(), false)
}

fn notify_workers(until: Option<u64>, reason: String, is_pause: bool) -> CliResult {
    let unchanged = |cause: String| CommandError::from(cause).with_hint("nothing has changed");
    let base = state_directory().map_err(|name| unchanged(format!("the environment variable {name} is not set")))?;
    let dir = PauseDir::under(&base);
    let request = PauseRequest { id: wall_clock().as_micros() as u64, until, reason };
    dir.request(&request).map_err(|error| unchanged(format!("cannot write to {}: {error}", dir.0.display())))?;
    let started_at = Instant::now();
    let (mut answers, silent) = loop {
        thread::sleep(Duration::from_millis(200));
        let answers = dir.answers(request.id);
        let mut silent = worker_processes();
        silent.retain(|(process, _)| answers.iter().all(|answer| answer.process != *process));
        let timeout = if is_pause && answers.iter().any(|answer| answer.has_guests) {
            GUEST_STOP_TIMEOUT
        } else if silent.iter().any(|(_, is_own)| *is_own) {
            ANSWER_TIMEOUT
        } else {
            MIN_WAIT
        };
        if started_at.elapsed() >= timeout {
            break (answers, silent);
        }
    };
    // Ignore errors: answer files that remain are harmless, because each one names the request that it answers.
    let _ = dir.stop_listening();
    answers.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(report(&answers, &silent, is_pause.then_some(&request.reason)).print())
}

fn report(answers: &[PauseAck], silent: &[(u32, bool)], pause: Option<&String>) -> CommandOutput {
    let line = |PauseAck { name, has_guests, not_lent, is_desktop, .. }: &PauseAck| match (not_lent, pause) {
        (None, _) => format!("{name} may be lent again"),
        (Some(why), None) => format!("{name} is still not lent: {why}"),
        (Some(_), Some(_)) if *has_guests => format!("{name} accepts no new guest jobs, but some are still stopping"),
        (Some(_), Some(_)) if *is_desktop => {
            format!("{name} is free of other people's jobs; its owner's jobs continue")
        }
        (Some(_), Some(_)) => format!("{name} is free of guests; its own master's jobs continue"),
    };
    let mut lines: Vec<String> = answers.iter().map(|answer| one_line(&line(answer))).collect();
    if answers.is_empty() {
        lines.push("none of your workers on this machine responded; perhaps none is running".to_owned());
    }
    lines.push(pause.map_or("lending is no longer paused".to_owned(), |why| {
        format!("{why}; this also applies to workers that start later")
    }));
    let how = match Path::new("/var/lib/mutirao-worker").exists() {
        true => {
            "; for the mutirao-worker system service, put `sudo -u mutirao-worker env \
             HOME=/var/lib/mutirao-worker/home` before the command"
        }
        false => "",
    };
    let (stuck, foreign): (Vec<_>, Vec<_>) = silent.iter().partition(|(_, is_own)| *is_own);
    let mut err = String::from_iter(stuck.iter().map(|(process, _): &&(u32, bool)| {
        format!("error: the worker with process id {process} did not respond; it may be stuck\n")
    }));
    if !foreign.is_empty() {
        let processes = Vec::from_iter(foreign.iter().map(|(process, _)| process.to_string())).join(", ");
        err += &format!(
            "note: nothing has changed for workers with another user or home directory (process id {processes}); \
             their users must repeat this command{how}\n"
        );
    }
    let has_failed = !stuck.is_empty() || (pause.is_some() && answers.iter().any(|answer| answer.has_guests));
    let code = if has_failed { exit::FAILURE } else { exit::OK };
    CommandOutput { err, ..CommandOutput::line(lines.join("\n"), code) }
}

/// The process ids of the workers on this machine, each with whether it uses the same state directory as this process.
fn worker_processes() -> Vec<(u32, bool)> {
    let wanted =
        ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always).with_environ(UpdateKind::Always);
    let Ok(mut system) = System::new() else { return Vec::new() };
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
