//! Derives a worker's lifetime limits from `--end-when-idle`, `--end-after` and the end time of its Slurm allocation.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::options::{OptionError, check};
use mutirao_core::LifetimeLimits;
use mutirao_runtime::in_process::NodeControls;
use mutirao_service::SlurmAllocation;
use mutirao_wire::MAX_JOB_TIME;

/// The end time of the Slurm allocation, which is queried only once.
static ALLOCATION_END: LazyLock<Option<SystemTime>> = LazyLock::new(|| {
    let warn = |why: &std::io::Error| {
        log::warn!("cannot determine this allocation's time limit ({why}); set it with --end-after")
    };
    SlurmAllocation::current()?.end_time().inspect_err(warn).ok()?
});

/// The lifetime limits of a worker with these options. `None` if it has none.
pub(super) fn from_options(
    when_idle: Option<DurationArg>,
    after: Option<DurationArg>,
    max_stop_within: Option<DurationArg>,
) -> Result<Option<LifetimeLimits>, OptionError> {
    let checked = |name: &str, duration: Option<DurationArg>| {
        let time = duration.map(|duration| duration.0);
        let is_valid = time.is_none_or(|time| !time.is_zero() && time <= MAX_JOB_TIME);
        check(is_valid, || format!("{name}: expected a time above 0 and up to 365 days, such as 5m")).map(|()| time)
    };
    let lifetime = LifetimeLimits {
        when_idle: checked("--end-when-idle", when_idle)?,
        after: checked("--end-after", after)?,
        max_stop_within: max_stop_within
            .map_or(mutirao_wire::checkpoint::DEFAULT_MAX_STOP_WITHIN, |duration| duration.0),
        is_in_allocation: SlurmAllocation::current().is_some(),
    };
    Ok((lifetime.when_idle.or(lifetime.after).is_some() || lifetime.is_in_allocation).then_some(lifetime))
}

/// Passes the lifetime limits to a running worker. `used` is how much of `--end-after` has elapsed.
pub(crate) fn apply(lifetime: LifetimeLimits, used: Duration, controls: &NodeControls) {
    let allocation_time_left = || ALLOCATION_END.map(|end| end.duration_since(SystemTime::now()).unwrap_or_default());
    controls.set_lifetime_limits(LifetimeLimits {
        after: lifetime.after.map(|after| after.saturating_sub(used)).or_else(allocation_time_left),
        ..lifetime
    });
}

/// Fetches and caches the Slurm allocation's end time, which may take a while. Call it before the worker connects, or
/// the worker could get jobs that outlast the allocation.
pub(super) fn prepare(lifetime: Option<LifetimeLimits>) {
    if lifetime.is_some_and(|lifetime| lifetime.after.is_none()) {
        LazyLock::force(&ALLOCATION_END);
    }
}

/// Notifies the worker of the SIGCONT that Slurm sends before SIGTERM.
#[cfg(unix)]
pub(super) fn watch_slurm(controls: NodeControls) -> io::Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGCONT])?;
    let watch = move || signals.forever().for_each(|_| controls.expect_signal());
    std::thread::Builder::new().name("allocation".into()).spawn(watch).map(drop)
}

#[cfg(not(unix))]
pub(super) fn watch_slurm(_controls: NodeControls) -> io::Result<()> {
    Ok(())
}
