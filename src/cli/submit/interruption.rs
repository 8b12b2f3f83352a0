//! What Ctrl-C and SIGTERM do to a command that waits for jobs. With `--cancel-on-interrupt`, they and a hangup cancel
//! the awaited job first.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};
use std::{process, thread};

use mutirao_cli_support::interrupts::{interrupts, is_interrupted, resend_signal};
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_client::user_files::stop_changes;
use mutirao_os::PROGRAM;
use mutirao_wire::{Body, ErrorCode, JobRef};

use crate::cli::exit;
use crate::cli::make::Target;

/// How long a job may take to arrive and be stored. It cannot be cancelled before that.
const STORED_WITHIN: Duration = Duration::from_secs(5);

/// How long a worker may take to stop a command, including its two seconds of grace.
pub(super) const STOPPED_WITHIN: Duration = Duration::from_millis(2500);

/// How long an interrupted command may take to exit. Its standard error may be a full pipe, or its master away.
const EXIT_WITHIN: Duration = Duration::from_secs(5);

/// Finishes the files that are being renamed, prints the message, lets `clean_up` run, and ends the process.
pub(super) fn exit_with(message: &str, clean_up: impl FnOnce()) -> ! {
    // Without the thread, the steps below still end the process unless they block.
    let _: io::Result<_> = thread::Builder::new().spawn(|| {
        thread::sleep(EXIT_WITHIN);
        process::exit(exit::INTERRUPTED.into());
    });
    stop_changes();
    let line_break = if io::stderr().is_terminal() { "\n" } else { "" };
    eprintln!("{line_break}interrupted: {message}");
    clean_up();
    process::exit(exit::INTERRUPTED.into());
}

/// From now on, a signal says that outputs may be unsaved. `remedy` is the command that saves them.
pub(crate) fn tell_of_unsaved(remedy: String) -> io::Result<()> {
    let signals = interrupts(false)?;
    let wait = move || {
        if signals.recv().is_ok() {
            exit_with(&format!("some outputs may not be saved; to save them: {remedy}"), resend_signal);
        }
    };
    thread::Builder::new().name("interrupt".to_owned()).spawn(wait).map(drop)
}

/// Starts a thread that waits for a signal. Call it just before the job with this key is sent.
pub(super) fn watch(mut master: Connection, key: String, target: Option<Target>) -> io::Result<()> {
    #[cfg(unix)]
    let signals = interrupts(!mutirao_os::is_ignored(signal_hook::consts::SIGHUP))?;
    #[cfg(not(unix))]
    let signals = interrupts(false)?;
    let wait = move || {
        let Ok(()) = signals.recv() else { return };
        let written = target.as_ref().and_then(Target::written);
        let outcome = cancel(&mut master, &JobRef::Key(key.clone()));
        if let Some(target) = target {
            thread::sleep(STOPPED_WITHIN);
            // Make has deleted what it saw unless that is precious, but the job may have written the file again since.
            if target.written() != written {
                target.set_aside();
            }
        }
        if let Err(why) = outcome {
            eprintln!("warning: the job may still run ({why}); type `{PROGRAM} job cancel --key {key}`");
        }
        process::exit(exit::INTERRUPTED.into());
    };
    thread::Builder::new().name("interrupt".to_owned()).spawn(wait).map(drop)
}

/// After a signal, this leaves the end of the process to that thread.
pub(super) fn yield_to_watch() {
    if is_interrupted() {
        thread::sleep(Duration::from_secs(60));
    }
}

fn cancel(master: &mut Connection, job: &JobRef) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let reply = ask_about(master, job, &Body::Cancel(job.clone())).map_err(|error| error.to_string())?;
        let Body::Error(error) = reply.message.body else { return Ok(()) };
        match error.code {
            // It has just ended by itself.
            ErrorCode::WrongState if !error.retry => return Ok(()),
            _ if began.elapsed() > STORED_WITHIN => return Err(error.detail),
            _ => thread::sleep(Duration::from_millis(20)),
        }
    }
}
