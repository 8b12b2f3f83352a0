//! The real clocks. State machines never read them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_primitives::time::Time;

/// Time since the machine started, including suspension if the system counts it. Other processes of this machine read
/// the same clock.
#[cfg(unix)]
pub fn now() -> Time {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;

    let time = clock_gettime(CLOCK);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Time::from_micros(seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000))
}

/// Time since the first call, including any suspension. A microsecond is added, so that it is never zero.
#[cfg(not(unix))]
pub fn now() -> Time {
    use std::sync::LazyLock;
    use std::time::Instant;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Time::from_micros(1 + mutirao_primitives::time::micros(START.elapsed()))
}

/// The wall-clock time since 1970, which may jump. Zero if the clock is set to an earlier date.
pub fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
