//! Ctrl-C and other requests to end, for commands that still have something to do when they are told to.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use crossbeam_channel::{Receiver, bounded};

/// The number of the last signal, or 0.
static SIGNAL: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);

/// Whether one of the signals of [`interrupts`] has come, on Unix. This is known before its channel tells it.
pub fn is_interrupted() -> bool {
    SIGNAL.load(Ordering::SeqCst) != 0
}

/// Ends the process by the signal that has come, on Unix. Only then does a shell also leave the loop around a command.
pub fn resend_signal() {
    #[cfg(unix)]
    let _: io::Result<()> = signal_hook::low_level::emulate_default_handler(SIGNAL.load(Ordering::SeqCst) as i32);
}

/// Receives Ctrl-C and SIGTERM from now on, with `hangup` also SIGHUP. Signals that were ignored at the start, for
/// example in background jobs of a script, stay ignored.
pub fn interrupts(hangup: bool) -> io::Result<Receiver<()>> {
    let (tell, told) = bounded(8);
    #[cfg(unix)]
    {
        use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
        let wanted = [SIGINT, SIGTERM].into_iter().filter(|signal| !mutirao_os::is_ignored(*signal));
        let wanted: Vec<_> = wanted.chain(hangup.then_some(SIGHUP)).collect();
        let mut signals = signal_hook::iterator::Signals::new(&wanted)?;
        for signal in wanted {
            signal_hook::flag::register_usize(signal, Arc::clone(&SIGNAL), signal as usize)?;
        }
        let hear = move || signals.forever().all(|_| tell.send(()).is_ok());
        std::thread::Builder::new().name("signals".to_owned()).spawn(hear)?;
    }
    #[cfg(not(unix))]
    {
        let _ = hangup;
        ctrlc::set_handler(move || _ = tell.try_send(())).map_err(io::Error::other)?;
    }
    Ok(told)
}
