//! Handles Ctrl-C and other termination signals for commands that must clean up before they exit.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use crossbeam_channel::{Receiver, bounded};

/// The number of the last signal, or 0.
static SIGNAL: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);

/// Whether one of the signals of [`interrupts`] has arrived (Unix only). This becomes true before the channel reports
/// the signal.
pub fn is_interrupted() -> bool {
    SIGNAL.load(Ordering::SeqCst) != 0
}

/// Terminates the process by re-raising the received signal (Unix only). Otherwise a shell would not break out of a
/// loop around the command.
pub fn reraise_signal() {
    #[cfg(unix)]
    let _: io::Result<()> = signal_hook::low_level::emulate_default_handler(SIGNAL.load(Ordering::SeqCst) as i32);
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`.
pub fn is_hangup_ignored() -> bool {
    #[cfg(unix)]
    return mutirao_os::is_ignored(signal_hook::consts::SIGHUP);
    #[cfg(not(unix))]
    false
}

/// Returns a channel that receives Ctrl-C and SIGTERM, and also SIGHUP if `hangup` is set. The first two stay ignored
/// if they were at startup, as in a script's background jobs.
pub fn interrupts(hangup: bool) -> io::Result<Receiver<()>> {
    let (sender, receiver) = bounded(8);
    #[cfg(unix)]
    {
        use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
        let wanted = [SIGINT, SIGTERM].into_iter().filter(|signal| !mutirao_os::is_ignored(*signal));
        let wanted: Vec<_> = wanted.chain(hangup.then_some(SIGHUP)).collect();
        let mut signals = signal_hook::iterator::Signals::new(&wanted)?;
        for signal in wanted {
            signal_hook::flag::register_usize(signal, Arc::clone(&SIGNAL), signal as usize)?;
        }
        let forward = move || {
            signals.forever().all(|signal| {
                // The handler wakes this thread before it sets the flag.
                SIGNAL.store(signal as usize, Ordering::SeqCst);
                sender.send(()).is_ok()
            })
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(forward)?;
    }
    #[cfg(not(unix))]
    {
        let _ = hangup;
        ctrlc::set_handler(move || _ = sender.try_send(())).map_err(io::Error::other)?;
    }
    Ok(receiver)
}
