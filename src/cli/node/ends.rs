//! `--end-when-idle`, `--end-after` and the end of an allocation: tells a running worker when it ends.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use mutirao_cli_support::option_types::Span;
use mutirao_cli_support::options::{OptionError, check};
use mutirao_core::Ends;
use mutirao_runtime::inside::Controls;
use mutirao_service::Allocation;
use mutirao_wire::MAX_JOB_TIME;

/// Slurm is asked only once.
static END_OF_ALLOCATION: LazyLock<Option<SystemTime>> = LazyLock::new(|| {
    let warn = |why: &String| log::warn!("the end of this allocation is not known ({why}); --end-after states it");
    Allocation::current()?.end().inspect_err(warn).ok()?
});

/// The ends of a worker with these options. `None` if it has none.
pub(super) fn of_options(
    when_idle: Option<Span>,
    after: Option<Span>,
    max_stop_within: Option<Span>,
) -> Result<Option<Ends>, OptionError> {
    let checked = |name: &str, span: Option<Span>| {
        let time = span.map(|span| span.0);
        let is_valid = time.is_none_or(|time| !time.is_zero() && time <= MAX_JOB_TIME);
        check(is_valid, || format!("{name}: expected a time above 0 and up to 365 days, such as 5m")).map(|()| time)
    };
    let ends = Ends {
        when_idle: checked("--end-when-idle", when_idle)?,
        after: checked("--end-after", after)?,
        max_stop_within: max_stop_within.map_or(mutirao_wire::checkpoint::DEFAULT_MAX_STOP_WITHIN, |span| span.0),
        is_in_allocation: Allocation::current().is_some(),
    };
    Ok((ends.when_idle.or(ends.after).is_some() || ends.is_in_allocation).then_some(ends))
}

/// Gives a worker its ends. `used`: how much of `--end-after` has passed.
pub(crate) fn apply(ends: Ends, used: Duration, controls: &Controls) {
    let of_allocation = || END_OF_ALLOCATION.map(|end| end.duration_since(SystemTime::now()).unwrap_or_default());
    controls
        .set_ends(Ends { after: ends.after.map(|after| after.saturating_sub(used)).or_else(of_allocation), ..ends });
}

/// Asks Slurm for the end, which may take a while. A worker that connected earlier would get jobs that do not fit.
pub(super) fn prepare(ends: Option<Ends>) {
    if ends.is_some_and(|ends| ends.after.is_none()) {
        LazyLock::force(&END_OF_ALLOCATION);
    }
}

/// Guards the memory of the allocation, and passes on the SIGCONT that Slurm sends before SIGTERM.
#[cfg(unix)]
pub(super) fn watch_slurm(controls: Controls) -> io::Result<()> {
    Allocation::current().map(Allocation::guard_memory).transpose()?;
    let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGCONT])?;
    let watch = move || signals.forever().for_each(|_| controls.expect_signal());
    std::thread::Builder::new().name("allocation".into()).spawn(watch).map(drop)
}

#[cfg(not(unix))]
pub(super) fn watch_slurm(_controls: Controls) -> io::Result<()> {
    Ok(())
}
