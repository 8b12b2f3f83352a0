//! A background thread that samples CPU and memory usage, so that requests never wait for a measurement.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_core::Input;
use mutirao_state_machine::LoadSample;
use mutirao_transfer::CacheMeter;
use mutirao_wire::Permille;
use mutirao_wire::doctor::{DISK_FULL_BYTES, DISK_LOW_BYTES};
use sysinfo::{CpuRefreshKind, MINIMUM_CPU_UPDATE_INTERVAL, MemoryRefreshKind, System};

use crate::event_loop::mailbox::{LoopMessage, MailboxSender};
use crate::limits::SAMPLE_INTERVAL;

/// The number of sample intervals between measurements in slow mode.
const SLOW_INTERVALS: u32 = 4;

/// A disk is nearly full below this share of its size, but never with more than `MAX_LOW_BYTES` free.
const LOW_DISK_PERCENT: u64 = 5;
const MAX_LOW_BYTES: u64 = 10 << 30;

/// A handle for the thread that samples the load once a second. Dropping it stops the thread.
pub(crate) struct Sampler {
    /// Closing this channel ends the thread.
    _alive: Sender<()>,
    is_slow: Arc<AtomicBool>,
}

impl Sampler {
    /// Starts the thread, which also reports when the disk holding `state` fills up, and what the `caches` hold.
    pub(crate) fn start(mailbox: MailboxSender, state: Option<PathBuf>, mut caches: CacheMeter) -> io::Result<Sampler> {
        let (alive, ended) = bounded::<()>(0);
        let is_slow = Arc::new(AtomicBool::new(false));
        let sampler = Sampler { _alive: alive, is_slow: Arc::clone(&is_slow) };
        let mut system = System::new().map_err(io::Error::other)?;
        thread::Builder::new().name("sampler".into()).stack_size(256 * 1024).spawn(move || {
            // Take a baseline, because CPU usage is the difference between two measurements.
            measure(&mut system);
            // Take the first sample early, because LOAD may be requested right after the start.
            let mut wait = MINIMUM_CPU_UPDATE_INTERVAL;
            let mut intervals = 1;
            let mut warn_threshold = DISK_LOW_BYTES;
            let mut is_low = false;
            while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
                // Send the sample once per elapsed interval, so that the moving average responds equally fast in slow
                // mode.
                let sample = measure(&mut system);
                (0..intervals).for_each(|_| mailbox.send_lossy(LoopMessage::Input(Input::LoadSample(sample))));
                intervals = if is_slow.load(Ordering::Relaxed) { SLOW_INTERVALS } else { 1 };
                wait = SAMPLE_INTERVAL * intervals;
                if caches.has_changed() {
                    let sizes = caches.sizes();
                    mailbox.run_on_loop(move |reactor| reactor.set_caches(sizes));
                }
                let Some(dir) = &state else { continue };
                let Some((free, size)) = crate::os::disk_space(dir) else { continue };
                if is_nearly_full(free, size, is_low) != is_low {
                    is_low = !is_low;
                    mailbox.run_on_loop(move |reactor| reactor.set_low_disk(is_low.then_some(free)));
                }
                if let Some(fault) = disk_warning(free, &mut warn_threshold) {
                    let dir = dir.components().as_path().display();
                    log::warn!(target: crate::LOG, "the disk of {dir} is {fault}: {} KiB are free; free space \
                        there, and the node resumes automatically", free >> 10);
                }
            }
        })?;
        Ok(sampler)
    }

    /// Measures less often, for an idle node of a large cluster, whose load is only occasionally reported to others.
    pub(crate) fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }
}

/// Whether to tell the event hook about a disk. That happens before the node rejects files and warns in its log, so that
/// the owner has time to act. A disk that `was_low` needs half as much again to recover.
fn is_nearly_full(free: u64, size: u64, was_low: bool) -> bool {
    let limit = (size / 100 * LOW_DISK_PERCENT).clamp(DISK_LOW_BYTES, MAX_LOW_BYTES);
    free < if was_low { limit + limit / 2 } else { limit }
}

/// Warns once when a disk is nearly full and once when it is full, and again only after it has had ample free space.
fn disk_warning(free: u64, warn_threshold: &mut u64) -> Option<&'static str> {
    let (next, fault) = match free {
        _ if free >= 2 * DISK_LOW_BYTES => (DISK_LOW_BYTES, None),
        _ if free >= *warn_threshold => return None,
        0..DISK_FULL_BYTES => (0, Some("full")),
        _ => (DISK_FULL_BYTES, Some("nearly full")),
    };
    *warn_threshold = next;
    fault
}

fn measure(system: &mut System) -> LoadSample {
    system.refresh_cpu_specifics(CpuRefreshKind::nothing().with_usage());
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    let cpu = Permille::new((f64::from(system.global_cpu_usage()) * 10.0).round() as u64);
    let memory = Permille::of(system.used_memory(), system.total_memory());
    LoadSample { cpu, memory }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use mio::{Poll, Token};

    use super::*;
    use crate::event_loop::mailbox::LoopMailbox;

    #[test]
    fn a_disk_that_stays_at_a_limit_is_logged_once() {
        let mut warn_threshold = DISK_LOW_BYTES;
        let faults =
            [400, 127, 129, 127, 0, 2, 0, 400, 0].map(|mib| disk_warning(mib << 20, &mut warn_threshold).unwrap_or(""));
        assert_eq!(faults, ["", "nearly full", "", "", "full", "", "", "", "full"]);
    }

    #[test]
    fn nearly_full_depends_on_the_size_of_the_disk_and_on_its_last_state() {
        let is_low = |free: u64, size: u64, was_low| is_nearly_full(free << 20, size << 30, was_low);
        assert!(is_low(127, 1, false) && is_low(5000, 100, false) && is_low(7000, 100, true));
        assert!(!is_low(129, 1, false) && !is_low(7000, 100, false) && !is_low(11_000, 10_000, false));
    }

    #[test]
    fn permille_handles_extreme_values() {
        assert_eq!(Permille::of(1, 4).get(), 250);
        assert_eq!(Permille::of(0, 0).get(), 0);
        assert_eq!(Permille::of(u64::MAX, u64::MAX).get(), 1000);
        assert_eq!(Permille::of(u64::MAX, 1).get(), 1000);
    }

    #[test]
    fn the_sampler_reports_memory_use_and_can_be_stopped() {
        let mut poll = Poll::new().unwrap();
        let mailbox = LoopMailbox::new(poll.registry(), Token(0)).unwrap();
        let sampler = Sampler::start(mailbox.sender.clone(), None, CacheMeter::default()).unwrap();
        let mut events = mio::Events::with_capacity(1);
        let give_up = Instant::now() + Duration::from_secs(20);
        let sample = loop {
            poll.poll(&mut events, Some(Duration::from_millis(100))).unwrap();
            if let Some(LoopMessage::Input(Input::LoadSample(sample))) = mailbox.take() {
                break sample;
            }
            assert!(Instant::now() < give_up, "no sample came");
        };
        assert!(sample.memory.get() > 0 && sample.memory.get() <= 1000);
        drop(sampler);
    }
}
