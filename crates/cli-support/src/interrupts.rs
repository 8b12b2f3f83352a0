//! Ctrl-C and other requests to end, for commands that still have something to do when they are told to.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use crossbeam_channel::{Receiver, bounded};

static IS_INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Whether one of the signals of [`interrupts`] has come, on Unix. This is known before its channel tells it.
pub fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::SeqCst)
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
            signal_hook::flag::register(signal, Arc::clone(&IS_INTERRUPTED))?;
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
