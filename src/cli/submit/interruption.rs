//! Handles Ctrl-C and SIGTERM in a command that waits for jobs. With `--cancel-on-interrupt`, these signals and SIGHUP
//! cancel the job first.

use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{process, thread};

use mutirao_cli_support::interrupts::{interrupts, is_hangup_ignored, is_interrupted, reraise_signal};
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_client::user_files::stop_changes;
use mutirao_os::PROGRAM;
use mutirao_wire::{Body, ErrorCode, JobRef};

use crate::cli::exit;
use crate::cli::make::MakeTarget;

/// How long to keep trying to cancel a job that was just submitted. It cannot be cancelled until the master has
/// received and stored it.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a worker may take to stop a command, including its two seconds of grace.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long an interrupted command may take to exit. It could otherwise block on a full standard error pipe or an
/// unavailable master.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Completes any file renames in progress, prints the message, runs `clean_up`, and exits.
pub(super) fn exit_with(message: &str, clean_up: impl FnOnce()) -> ! {
    // Ignore a failure to spawn the timeout thread. The steps below still exit unless they block.
    let _: io::Result<_> = thread::Builder::new().spawn(|| {
        thread::sleep(EXIT_TIMEOUT);
        process::exit(exit::INTERRUPTED.into());
    });
    stop_changes();
    let line_break = if io::stderr().is_terminal() { "\n" } else { "" };
    eprintln!("{line_break}interrupted: {message}");
    clean_up();
    process::exit(exit::INTERRUPTED.into());
}

/// Makes a signal end the command with a warning that outputs may be unsaved. `remedy` is the command that saves them.
pub(crate) fn warn_on_interrupt(remedy: String) -> io::Result<()> {
    say_on_interrupt(format!("unfinished jobs keep running, and some outputs may not be saved; to save them: {remedy}"))
}

/// Makes a signal end the command with this message, which replaces any earlier one.
pub(crate) fn say_on_interrupt(message: String) -> io::Result<()> {
    static MESSAGE: Mutex<Option<String>> = Mutex::new(None);
    let lock = || MESSAGE.lock().unwrap_or_else(PoisonError::into_inner);
    if lock().replace(message).is_some() {
        return Ok(());
    }
    let signals = interrupts(false)?;
    let wait = move || {
        if signals.recv().is_ok() {
            // The lock is held until the exit, which stops a command that goes on to its next job or batch.
            exit_with(lock().as_deref().unwrap_or_default(), reraise_signal);
        }
    };
    thread::Builder::new().name("interrupt".to_owned()).spawn(wait).map(drop)
}

/// Spawns a thread that cancels the job with this key when a signal arrives. Call it just before submitting the job.
pub(super) fn cancel_on_interrupt(mut master: Connection, key: String, target: Option<MakeTarget>) -> io::Result<()> {
    let signals = interrupts(!is_hangup_ignored())?;
    let wait = move || {
        let Ok(()) = signals.recv() else { return };
        let written = target.as_ref().and_then(MakeTarget::written);
        let outcome = cancel(&mut master, &JobRef::Key(key.clone()));
        if let Some(target) = &target {
            thread::sleep(STOP_TIMEOUT);
            // Make deletes an interrupted target unless it is `.PRECIOUS`, but the job may have written the file again
            // since.
            if target.written() != written {
                target.move_aside();
            }
        }
        if let Err(why) = outcome {
            eprintln!("warning: the job may still run ({why}); type `{PROGRAM} job cancel --key {key}`");
        }
        if target.is_some() {
            // If make has not got the signal itself, it must see it here in order to delete the target.
            reraise_signal();
        }
        process::exit(exit::INTERRUPTED.into());
    };
    thread::Builder::new().name("interrupt".to_owned()).spawn(wait).map(drop)
}

/// After a signal, blocks so that the signal-handling thread can end the process.
pub(super) fn yield_to_signal_thread() {
    if is_interrupted() {
        thread::sleep(Duration::from_secs(60));
    }
}

fn cancel(master: &mut Connection, job: &JobRef) -> Result<(), String> {
    let started_at = Instant::now();
    loop {
        let reply = ask_about(master, job, &Body::cancel(job.clone())).map_err(|error| error.to_string())?;
        let Body::Error(error) = reply.message.body else { return Ok(()) };
        match error.code {
            // The job has just finished by itself.
            ErrorCode::WrongState if !error.retry => return Ok(()),
            _ if started_at.elapsed() > STORE_TIMEOUT => return Err(error.detail),
            _ => thread::sleep(Duration::from_millis(20)),
        }
    }
}
