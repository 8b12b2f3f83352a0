//! Decides which large input transfers may use the master's uplink, and which must wait. Running only a few at a time
//! lets the first workers start early.
//!
//! A transfer runs unless those ahead of it saturate the uplink, whose capacity is estimated as the best recent
//! throughput. Some waiting transfers are periodically run as *probes*, in case the receivers were the bottleneck.
//! Overestimating the capacity only increases concurrency and wastes no bandwidth. Rates are in bytes per second.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// Throughput is measured in windows. A window may end after `MIN_WINDOW` if it has enough bytes to be accurate, and
/// otherwise lasts `MAX_WINDOW`.
const MIN_WINDOW: Duration = Duration::from_millis(250);
const MAX_WINDOW: Duration = Duration::from_millis(1500);
const WINDOW_BYTES: u64 = 2 << 20;
const WINDOWS_PER_PROBE: u32 = 5;

/// A running transfer that makes no progress for this long stops blocking others.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Transfers to the master's own workers go before those to neighbours, unless the neighbour asked at least this much
/// earlier. This keeps neighbours from starving.
const HEAD_START: Duration = Duration::from_secs(30);

/// A transfer does not wait behind another of the same priority if the other still has at least this many times as many
/// bytes to send.
const BYPASS_SIZE_RATIO: u64 = 8;

/// With at least this many running transfers, one more barely slows the others. So from then on, even a small drop in
/// throughput lets more transfers start.
const MANY_TRANSFERS: usize = 4;

const MAX_REMEMBERED: usize = 512;

/// The load on the master's network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UplinkLoad {
    Idle,
    Sending,
    /// Transfers to the master's own workers are waiting.
    Full,
}

/// The receiver of a transfer.
#[derive(Clone, Debug)]
pub(crate) struct Recipient {
    /// Identifies a download that spans several requests, so that it keeps its position in the queue.
    pub(crate) key: String,
    pub(crate) worker: Option<ServerId>,
    pub(crate) is_neighbour: bool,
    /// After this time the transfer runs regardless of the load.
    pub(crate) max_wait: Duration,
}

struct QueuedTransfer {
    id: u64,
    to: Recipient,
    queued_at: Time,
    size: u64,
    left: u64,
    /// The receiver's maximum rate, if it was measured to be below the uplink's capacity.
    limit: Option<f64>,
    is_running: bool,
    is_probe: bool,
    /// When the transfer last started or resumed, and when it last made progress while running.
    resumed: Time,
    last_progress: Time,
    window_bytes: u64,
}

impl QueuedTransfer {
    fn yields_to(&self, ahead: &QueuedTransfer) -> bool {
        match self.to.is_neighbour == ahead.to.is_neighbour {
            true => ahead.left / BYPASS_SIZE_RATIO < self.size,
            false => ahead.queued_at < self.queued_at + HEAD_START,
        }
    }
}

/// The queue of a master's large transfers, and the estimate of its uplink's capacity.
#[derive(Default)]
pub(crate) struct TransferAdmission {
    /// The queue: transfers to local workers first, and then by age.
    transfers: Vec<QueuedTransfer>,
    /// The keys and original enqueue times of recently finished transfers.
    ended: VecDeque<(String, Time)>,
    next_id: u64,
    capacity: f64,
    /// The estimated number of transfers that it takes to saturate the uplink, if their receivers have no known rate
    /// limit.
    concurrency: usize,
    window_start: Time,
    window_bytes: u64,
    windows_to_probe: u32,
}

impl TransferAdmission {
    /// Queues a transfer of `size` bytes, and returns its id.
    pub(crate) fn add(&mut self, to: Recipient, size: u64, now: Time) -> u64 {
        if self.transfers.is_empty() {
            self.concurrency = 1;
            self.window_start = now;
            self.window_bytes = 0;
            self.windows_to_probe = 0;
        }
        self.next_id += 1;
        self.transfers.push(QueuedTransfer {
            id: self.next_id,
            queued_at: self.ended.iter().find(|(key, _)| *key == to.key).map_or(now, |(_, since)| *since),
            to,
            size,
            left: size,
            limit: None,
            is_running: false,
            is_probe: false,
            resumed: Time::ZERO,
            last_progress: Time::ZERO,
            window_bytes: 0,
        });
        self.transfers.sort_by_key(|it| (it.to.is_neighbour, it.queued_at, it.id));
        self.tick(now);
        self.next_id
    }

    /// Removes a transfer that has ended or failed.
    pub(crate) fn remove(&mut self, id: u64, now: Time) {
        let running = self.running().count();
        for transfer in self.transfers.extract_if(.., |it| it.id == id) {
            self.ended.push_front((transfer.to.key, transfer.queued_at));
        }
        self.ended.truncate(MAX_REMEMBERED);
        self.tick(now);
        // While testing whether more concurrency helps, start a waiting transfer in place of the finished one. Short
        // transfers finish within one measurement window, so the test would otherwise show nothing.
        if self.windows_to_probe == WINDOWS_PER_PROBE {
            self.probe_up_to(running);
            self.tick(now);
        }
    }

    pub(crate) fn load(&self) -> UplinkLoad {
        match self.transfers.iter().any(|it| !it.is_running && !it.to.is_neighbour) {
            true => UplinkLoad::Full,
            false if self.transfers.is_empty() => UplinkLoad::Idle,
            false => UplinkLoad::Sending,
        }
    }

    pub(crate) fn is_running(&self, id: u64) -> bool {
        self.transfers.iter().any(|it| it.id == id && it.is_running)
    }

    /// Records bytes written to a transfer's socket.
    pub(crate) fn record_sent(&mut self, id: u64, bytes: u64, now: Time) {
        let Some(transfer) = self.transfers.iter_mut().find(|it| it.id == id) else { return };
        transfer.left = transfer.left.saturating_sub(bytes);
        transfer.window_bytes += bytes;
        self.window_bytes += bytes;
        if transfer.is_running {
            transfer.last_progress = now;
        }
    }

    /// Re-evaluates which transfers may run. Call it several times a second.
    pub(crate) fn tick(&mut self, now: Time) {
        if now.since(self.window_start) >= if self.window_bytes < WINDOW_BYTES { MAX_WINDOW } else { MIN_WINDOW } {
            self.end_window(now);
        }
        // The admitted transfers, each with the fraction of the link that it is expected to use.
        let mut admitted: Vec<(&QueuedTransfer, f64)> = Vec::new();
        for transfer in &mut self.transfers {
            let used: f64 = admitted.iter().filter(|(it, _)| transfer.yields_to(it)).map(|(_, part)| part).sum();
            let runs = used < 0.95 || transfer.is_probe || now.since(transfer.queued_at) >= transfer.to.max_wait;
            if runs && !transfer.is_running {
                transfer.resumed = now;
                transfer.last_progress = now;
            }
            transfer.is_running = runs;
            if runs && now.since(transfer.last_progress) < STALL_TIMEOUT {
                let part = transfer.limit.map_or(1.0 / self.concurrency as f64, |rate| rate / self.capacity.max(1.0));
                admitted.push((transfer, part));
            }
        }
    }

    fn end_window(&mut self, now: Time) {
        let start = std::mem::replace(&mut self.window_start, now);
        let rate_of = |bytes: &mut u64| std::mem::take(bytes) as f64 / now.since(start).as_secs_f64();
        let total = rate_of(&mut self.window_bytes);
        let has_grown = total > 1.3 * self.capacity;
        let is_underused = total < 0.7 * self.capacity;
        self.capacity = total.max(0.99 * self.capacity);
        for transfer in &mut self.transfers {
            let rate = rate_of(&mut transfer.window_bytes);
            // Take the rate as the receiver's limit only if the uplink had spare capacity. On a saturated link, a low
            // rate does not mean that the receiver is slow.
            let is_measured = is_underused && transfer.is_running && transfer.resumed <= start;
            transfer.limit = if is_measured { Some(rate) } else { transfer.limit.map(|limit| limit.max(rate)) };
            transfer.is_probe = false;
        }
        let running = self.running().count();
        let has_waiting = running < self.transfers.len();
        if !is_underused && running >= MANY_TRANSFERS && total < 0.95 * self.capacity {
            self.concurrency = self.transfers.len().min(self.concurrency + 2);
        } else if !is_underused {
            self.concurrency = if has_grown { running } else { self.concurrency - 1 }.max(1);
        } else if has_waiting {
            self.concurrency = self.transfers.len().min(2 * self.concurrency);
        }
        self.windows_to_probe = self.windows_to_probe.saturating_sub(1);
        if has_waiting && !is_underused && (has_grown || self.windows_to_probe == 0) {
            self.windows_to_probe = WINDOWS_PER_PROBE;
            self.probe_up_to(2 * running);
        }
    }

    fn running(&self) -> impl Iterator<Item = &QueuedTransfer> {
        self.transfers.iter().filter(|it| it.is_running)
    }

    /// Lets waiting transfers run as probes, which test whether more concurrency raises throughput, until `count`
    /// transfers would be running. Prefers receivers that have no running transfer.
    fn probe_up_to(&mut self, count: usize) {
        let mut served = Vec::from_iter(self.running().map(|it| it.to.worker.clone()));
        while served.len() < count {
            let waiting = self.transfers.iter_mut().filter(|it| !it.is_running && !it.is_probe);
            let Some(probe) = waiting.min_by_key(|it| (served.contains(&it.to.worker), it.last_progress)) else {
                break;
            };
            probe.is_probe = true;
            served.push(probe.to.worker.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a link of 100 MB/s for 60 s. Each transfer is a receiver's name, its rate in MB/s, and a size in MB.
    /// Returns when each transfer ended, in seconds.
    fn finish_times(transfers: &[(&str, u64, u64)]) -> Vec<f64> {
        let mut admission = TransferAdmission::default();
        for (nth, (name, _, size)) in transfers.iter().enumerate() {
            let max_wait = Duration::from_secs(if *name == "hurried" { 1 } else { 150 });
            let to = Recipient {
                key: nth.to_string(),
                worker: ServerId::new(*name),
                is_neighbour: *name == "neighbour",
                max_wait,
            };
            admission.add(to, size * 1_000_000, Time::ZERO);
        }
        let mut ends = vec![f64::MAX; transfers.len()];
        for step in 1..6000 {
            let now = Time::ZERO + Duration::from_millis(10) * step;
            let running = admission.running();
            let mut running = Vec::from_iter(running.map(|it| (transfers[it.id as usize - 1].1, it.id, it.left)));
            running.sort_by_key(|it| it.0);
            let mut free = 1_000_000;
            for (nth, (rate, id, left)) in running.iter().enumerate() {
                let bytes = (rate * 10_000).min(free / (running.len() - nth) as u64);
                free -= bytes;
                if bytes > 0 {
                    admission.record_sent(*id, bytes, now);
                }
                if bytes >= *left {
                    admission.remove(*id, now);
                    ends[*id as usize - 1] = f64::from(step) / 100.0;
                }
            }
            admission.tick(now);
        }
        ends
    }

    #[test]
    fn the_first_workers_start_early_and_local_ones_before_neighbours() {
        let ends = finish_times(&[[("neighbour", 100, 400); 6], [("own", 100, 400); 6]].concat());
        assert!(ends[6] < 5.0 && ends[11] < ends[0] && ends[5] < 48.5, "{ends:?}");
    }

    #[test]
    fn nobody_waits_long_for_slow_stalled_or_huge_transfers() {
        for ahead in [("slow", 1, 400), ("stalled", 0, 400), ("huge", 100, 40_000)] {
            let ends = finish_times(&[&[ahead; 6][..], &[("quick", 100, 200)]].concat());
            assert!(ends[6] < 6.0, "{ahead:?}: {ends:?}");
        }
        assert!(finish_times(&[("first", 100, 700), ("second", 100, 700), ("hurried", 100, 100)])[2] < 4.0);
    }

    #[test]
    fn a_link_that_is_faster_than_the_receivers_stays_full() {
        for (count, size) in [(20, 100), (500, 4)] {
            let ends = finish_times(&vec![("own", 10, size); count]);
            // The link needs 20 s. The last few receivers cannot fill it.
            assert!(ends.iter().filter(|end| **end > 22.5).count() <= count / 10, "{ends:?}");
        }
    }
}
