//! Detects signals that were already ignored when this process started.

use rustix::process::Signal;

/// Whether a signal was ignored when this process started, as under `nohup`. The caller must then leave it ignored.
///
/// Without unsafe code, this can be determined only on Linux. On other systems SIGHUP counts as ignored, so its default
/// action stays in effect.
pub fn is_ignored(signal: i32) -> bool {
    if !cfg!(target_os = "linux") {
        return signal == Signal::HUP.as_raw();
    }
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return false };
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask & (1 << (signal - 1)) != 0
}
