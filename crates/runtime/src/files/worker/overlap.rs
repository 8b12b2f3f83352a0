//! Decides when the next job may start on the slots of a run that is delivering its outputs.
//!
//! That happens as late as is free of cost: when the rest of the delivery will take about as long as this run did. A
//! worker on a slow link thus does not collect jobs that others could finish earlier.

use std::cell::Cell;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_core::CoreInput;
use mutirao_files::link::Peer;

use super::Supply;

/// Before this time, the bytes that were sent may only have filled the socket's buffer.
const MEASURED_AFTER: Duration = Duration::from_millis(250);

/// A shorter delivery is not worth a message. It is also the pause before the core is asked again.
const SHORT: Duration = Duration::from_millis(50);

/// If the delivery takes this many times as long as the run, overlapping them gains too little.
const MUCH_LONGER: u32 = 8;

/// `busy`: how long the run has needed its slots. `rate` is in bytes per second.
fn is_due(busy: Duration, elapsed: Duration, left: u64, rate: u64) -> bool {
    let Some(rest) = left.saturating_mul(1000).checked_div(rate).map(Duration::from_millis) else { return false };
    rest <= busy + busy / 4 && (SHORT..busy * MUCH_LONGER).contains(&(elapsed + rest))
}

/// Runs `put`, which delivers outputs. `disk_bytes` is the size of the run's inputs and outputs.
pub(super) fn deliver(
    supply: &Supply,
    peer: Peer<'_>,
    disk_bytes: u64,
    put: impl FnOnce(Peer<'_>) -> io::Result<()>,
) -> io::Result<()> {
    // A lender must be able to get a slot back by stopping its guest.
    if supply.is_guest() || !supply.reports_traffic() {
        return put(peer);
    }
    let busy = supply.begun.elapsed();
    let begun = Instant::now();
    let sent = Cell::new(0_u64);
    let left = Cell::new(0_u64);
    let ask_at = Cell::new(begun);
    let measured = || sent.get().saturating_mul(1000) / (begun.elapsed().as_millis() as u64).max(1);
    let remaining = &|bytes| {
        (peer.remaining)(bytes);
        left.set(bytes);
    };
    let progress = &|bytes| {
        (peer.progress)(bytes);
        sent.set(sent.get() + bytes);
        left.set(left.get().saturating_sub(bytes));
        let rate =
            if begun.elapsed() < MEASURED_AFTER { supply.shared.delivery_rate.load(Relaxed) } else { measured() };
        if left.get() > 0 && ask_at.get() <= Instant::now() && is_due(busy, begun.elapsed(), left.get(), rate) {
            ask_at.set(Instant::now() + SHORT);
            release_slots(supply, disk_bytes);
        }
    };
    put(Peer { progress, remaining, about: peer.about.clone(), ..peer })?;
    if sent.get() >= mutirao_files::LARGE {
        supply.shared.delivery_rate.store(measured(), Relaxed);
    }
    Ok(())
}

fn release_slots(supply: &Supply, disk_bytes: u64) {
    let room = supply.shared.store.room();
    let run = supply.report.1;
    supply.shared.post.tell_transfers(move |transfers| {
        // Each other run may be about to do the same, and inputs are both cached and copied.
        if room / 2 >= disk_bytes.saturating_mul(transfers.files.runs.len() as u64) {
            transfers.tell_core(CoreInput::ReleaseSlots(run));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_job_starts_in_time_to_end_with_the_delivery() {
        let start = |delivery: u64, rate| {
            (0..delivery).find(|at| is_due(Duration::from_secs(8), Duration::from_secs(*at), delivery - at, rate))
        };
        assert_eq!([start(8, 1), start(30, 1), start(100, 1)], [Some(0), Some(20), None]);
        assert_eq!(start(8, 0), None, "the link has not been measured");
    }
}
