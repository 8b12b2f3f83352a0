//! `--cancel-on-interrupt`: Ctrl-C, SIGTERM or a hangup cancels the awaited job, and then ends this process.

use std::time::{Duration, Instant};
use std::{io, process, thread};

use mutirao_cli_support::interrupts::{interrupts, is_interrupted};
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_os::PROGRAM;
use mutirao_wire::{Body, ErrorCode, JobRef};

use crate::cli::exit;
use crate::cli::make::Target;

/// How long a job may take to arrive and be stored. It cannot be cancelled before that.
const STORED_WITHIN: Duration = Duration::from_secs(5);

/// How long a worker may take to stop a command, including its two seconds of grace.
pub(super) const STOPPED_WITHIN: Duration = Duration::from_millis(2500);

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
