//! Overlaps a run's output upload with the next job, by deciding when to release the run's slots.
//!
//! Small outputs release the slots at once. Larger ones do when they are sent, or earlier, when the rest of the upload
//! will take about as long as this run did. If the next job is similar, it then ends just as the link becomes free.
//! Releasing them earlier still would let a worker on a slow link collect jobs that others could finish sooner.

use std::cell::Cell;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_core::Input;
use mutirao_files::link::TransferPeer;

use super::RunFiles;

/// The upload rate is only measured after this time, because the first bytes may merely fill the socket buffer.
const RATE_WARMUP: Duration = Duration::from_millis(250);

/// The shortest upload for which slots are released early. Also the interval between release requests to the core.
const MIN_UPLOAD_TIME: Duration = Duration::from_millis(50);

/// If the upload takes this many times as long as the run, overlapping them is not worthwhile.
const MAX_UPLOAD_RATIO: u32 = 8;

/// Whether to release the slots now. `busy` is how long the run used them, and `rate` is in bytes per second.
fn should_release(busy: Duration, elapsed: Duration, bytes_left: u64, rate: u64) -> bool {
    let Some(time_left) = bytes_left.saturating_mul(1000).checked_div(rate).map(Duration::from_millis) else {
        return false;
    };
    time_left <= busy + busy / 4 && (MIN_UPLOAD_TIME..busy * MAX_UPLOAD_RATIO).contains(&(elapsed + time_left))
}

/// Uploads outputs with `put`, releasing the slots early if that helps. `disk_bytes` is the size of the run's inputs
/// and outputs. The outputs are `small` if they take little more than a round trip and the master's syncs.
pub(super) fn deliver(
    run_files: &RunFiles,
    peer: TransferPeer<'_>,
    disk_bytes: u64,
    is_small: bool,
    put: impl FnOnce(TransferPeer<'_>) -> io::Result<()>,
) -> io::Result<()> {
    if is_small {
        release_slots(run_files, disk_bytes);
    }
    // During a long upload a guest keeps its slots, so that its lender can end that upload by preempting it.
    if is_small || run_files.is_guest() {
        return put(peer);
    }
    let busy = run_files.started_at.elapsed();
    let started = Instant::now();
    let sent = Cell::new(0_u64);
    let bytes_left = Cell::new(0_u64);
    let is_asked = Cell::new(false);
    let next_request_at = Cell::new(started);
    let measured = || sent.get().saturating_mul(1000) / (started.elapsed().as_millis() as u64).max(1);
    let remaining = &|bytes| {
        (peer.remaining)(bytes);
        bytes_left.set(bytes);
        is_asked.set(true);
    };
    let progress = &|bytes| {
        (peer.progress)(bytes);
        sent.set(sent.get() + bytes);
        bytes_left.set(bytes_left.get().saturating_sub(bytes));
        let rate =
            if started.elapsed() < RATE_WARMUP { run_files.shared.delivery_rate.load(Relaxed) } else { measured() };
        let is_due = match bytes_left.get() {
            // Only the master's syncs are left, unless it has not asked for the files yet.
            0 => is_asked.get() && started.elapsed() < busy,
            left => should_release(busy, started.elapsed(), left, rate),
        };
        if is_due && next_request_at.get() <= Instant::now() {
            next_request_at.set(Instant::now() + MIN_UPLOAD_TIME);
            release_slots(run_files, disk_bytes);
        }
    };
    put(TransferPeer { progress, remaining, template: peer.template.clone(), ..peer })?;
    if sent.get() >= mutirao_files::LARGE_BYTES {
        run_files.shared.delivery_rate.store(measured(), Relaxed);
    }
    Ok(())
}

fn release_slots(run_files: &RunFiles, disk_bytes: u64) {
    let free = run_files.shared.store.free_bytes();
    let run = run_files.run;
    run_files.shared.mailbox.notify(move |transfers| {
        // Check disk space conservatively: every other run may release its slots too, and inputs are stored twice
        // (cache and copy).
        if free / 2 >= disk_bytes.saturating_mul(transfers.files.runs.len() as u64) {
            transfers.host.notify_core(Input::ReleaseSlots(run));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_job_starts_in_time_to_end_with_the_delivery() {
        let start = |delivery: u64, rate| {
            (0..delivery)
                .find(|at| should_release(Duration::from_secs(8), Duration::from_secs(*at), delivery - at, rate))
        };
        assert_eq!([start(8, 1), start(30, 1), start(100, 1)], [Some(0), Some(20), None]);
        assert_eq!(start(8, 0), None, "the link has not been measured");
    }
}
