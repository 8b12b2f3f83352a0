//! Decides which large transfers of inputs use the master's link now, so that the first workers can start early.
//!
//! A transfer runs unless those ahead of it fill the link. Nobody knows the link's capacity, so it is taken to be the
//! best recent throughput. Now and then some waiting transfers run as *probes*, in case the receivers were the limit.
//! If the estimate is too high, more transfers run at once, and no bandwidth is lost. Rates are in bytes per second.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::Order;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// Throughput is measured in windows. One lasts for the longer time unless it has enough bytes to be accurate.
const MIN_WINDOW: Duration = Duration::from_millis(250);
const MAX_WINDOW: Duration = Duration::from_millis(1500);
const WINDOW_BYTES: u64 = 2 << 20;
const WINDOWS_PER_PROBE: u32 = 5;

/// A running transfer that has been silent for this long keeps nobody waiting.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// Own workers that ask this much later than a neighbour no longer hold it up, so it cannot starve.
const HEAD_START: Duration = Duration::from_secs(30);

/// A transfer does not wait for one of its class that has this many times its size left.
const MUCH_LARGER: u64 = 8;

/// With this many running transfers, one more costs the others little, so even a small loss of throughput admits it.
const MANY: usize = 4;

const MAX_REMEMBERED: usize = 512;

/// How much the master's link has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    Idle,
    Sending,
    /// Transfers to its own workers are waiting.
    Full,
}

/// Who wants a transfer.
#[derive(Clone, Debug)]
pub(super) struct Recipient {
    /// Inputs may take several requests. Those with the same key keep their place in the queue.
    pub(super) key: String,
    pub(super) worker: Option<ServerId>,
    pub(super) is_neighbour: bool,
    /// After this time it runs in any case.
    pub(super) max_wait: Duration,
}

struct Transfer {
    id: u64,
    to: Recipient,
    since: Time,
    size: u64,
    left: u64,
    /// The rate that its receiver can take, if that was found to be less than the link offers.
    limit: Option<f64>,
    is_running: bool,
    is_probe: bool,
    /// When it last started or resumed, and when it was last heard of while running.
    resumed: Time,
    active: Time,
    window_bytes: u64,
}

impl Transfer {
    fn yields_to(&self, ahead: &Transfer) -> bool {
        match self.to.is_neighbour == ahead.to.is_neighbour {
            true => ahead.left / MUCH_LARGER < self.size,
            false => ahead.since < self.since + HEAD_START,
        }
    }
}

/// The large transfers of one master.
#[derive(Default)]
pub(super) struct Admission {
    /// Own workers come first, and then the oldest.
    transfers: Vec<Transfer>,
    /// The keys of the last transfers that have ended, with their places in the queue.
    ended: VecDeque<(String, Time)>,
    next_id: u64,
    capacity: f64,
    /// How many transfers without a known limit it takes to fill the link.
    width: usize,
    window_start: Time,
    window_bytes: u64,
    windows_to_probe: u32,
}

impl Admission {
    /// Queues a transfer of `size` bytes, and returns its id.
    pub(super) fn add(&mut self, to: Recipient, size: u64, now: Time) -> u64 {
        if self.transfers.is_empty() {
            self.width = 1;
            self.window_start = now;
            self.window_bytes = 0;
            self.windows_to_probe = 0;
        }
        self.next_id += 1;
        self.transfers.push(Transfer {
            id: self.next_id,
            since: self.ended.iter().find(|(key, _)| *key == to.key).map_or(now, |(_, since)| *since),
            to,
            size,
            left: size,
            limit: None,
            is_running: false,
            is_probe: false,
            resumed: Time::ZERO,
            active: Time::ZERO,
            window_bytes: 0,
        });
        self.transfers.order_by_key(|it| (it.to.is_neighbour, it.since, it.id));
        self.tick(now);
        self.next_id
    }

    /// Removes a transfer that has ended or failed.
    pub(super) fn remove(&mut self, id: u64, now: Time) {
        let running = self.running().count();
        for transfer in self.transfers.extract_if(.., |it| it.id == id) {
            self.ended.push_front((transfer.to.key, transfer.since));
        }
        self.ended.truncate(MAX_REMEMBERED);
        self.tick(now);
        // Short transfers end within a window, which would then say nothing about running more of them.
        if self.windows_to_probe == WINDOWS_PER_PROBE {
            self.probe_up_to(running);
            self.tick(now);
        }
    }

    pub(super) fn load(&self) -> Load {
        match self.transfers.iter().any(|it| !it.is_running && !it.to.is_neighbour) {
            true => Load::Full,
            false if self.transfers.is_empty() => Load::Idle,
            false => Load::Sending,
        }
    }

    pub(super) fn is_running(&self, id: u64) -> bool {
        self.transfers.iter().any(|it| it.id == id && it.is_running)
    }

    /// Counts bytes that the socket of a transfer has taken.
    pub(super) fn sent(&mut self, id: u64, bytes: u64, now: Time) {
        let Some(transfer) = self.transfers.iter_mut().find(|it| it.id == id) else { return };
        transfer.left = transfer.left.saturating_sub(bytes);
        transfer.window_bytes += bytes;
        self.window_bytes += bytes;
        if transfer.is_running {
            transfer.active = now;
        }
    }

    /// Decides anew which transfers run. Call it several times a second.
    pub(super) fn tick(&mut self, now: Time) {
        if now.since(self.window_start) >= if self.window_bytes < WINDOW_BYTES { MAX_WINDOW } else { MIN_WINDOW } {
            self.end_window(now);
        }
        // Each has the part of the link that it is expected to use.
        let mut admitted: Vec<(&Transfer, f64)> = Vec::new();
        for transfer in &mut self.transfers {
            let used: f64 = admitted.iter().filter(|(it, _)| transfer.yields_to(it)).map(|(_, part)| part).sum();
            let runs = used < 0.95 || transfer.is_probe || now.since(transfer.since) >= transfer.to.max_wait;
            if runs && !transfer.is_running {
                transfer.resumed = now;
                transfer.active = now;
            }
            transfer.is_running = runs;
            if runs && now.since(transfer.active) < SILENT_AFTER {
                let part = transfer.limit.map_or(1.0 / self.width as f64, |rate| rate / self.capacity.max(1.0));
                admitted.push((transfer, part));
            }
        }
    }

    fn end_window(&mut self, now: Time) {
        let start = std::mem::replace(&mut self.window_start, now);
        let rate_of = |bytes: &mut u64| std::mem::take(bytes) as f64 / now.since(start).as_secs_f64();
        let total = rate_of(&mut self.window_bytes);
        let has_grown = total > 1.3 * self.capacity;
        let has_room = total < 0.7 * self.capacity;
        self.capacity = total.max(0.99 * self.capacity);
        for transfer in &mut self.transfers {
            let rate = rate_of(&mut transfer.window_bytes);
            // On a full link, a low rate says nothing about the receiver.
            let is_measured = has_room && transfer.is_running && transfer.resumed <= start;
            transfer.limit = if is_measured { Some(rate) } else { transfer.limit.map(|limit| limit.max(rate)) };
            transfer.is_probe = false;
        }
        let running = self.running().count();
        let is_wanted = running < self.transfers.len();
        if !has_room && running >= MANY && total < 0.95 * self.capacity {
            self.width = self.transfers.len().min(self.width + 2);
        } else if !has_room {
            self.width = if has_grown { running } else { self.width - 1 }.max(1);
        } else if is_wanted {
            self.width = self.transfers.len().min(2 * self.width);
        }
        self.windows_to_probe = self.windows_to_probe.saturating_sub(1);
        if is_wanted && !has_room && (has_grown || self.windows_to_probe == 0) {
            self.windows_to_probe = WINDOWS_PER_PROBE;
            self.probe_up_to(2 * running);
        }
    }

    fn running(&self) -> impl Iterator<Item = &Transfer> {
        self.transfers.iter().filter(|it| it.is_running)
    }

    /// Chooses probes until `count` transfers would run. It prefers other receivers than those that are being served.
    fn probe_up_to(&mut self, count: usize) {
        let mut served = Vec::from_iter(self.running().map(|it| it.to.worker.clone()));
        while served.len() < count {
            let waiting = self.transfers.iter_mut().filter(|it| !it.is_running && !it.is_probe);
            let Some(probe) = waiting.min_by_key(|it| (served.contains(&it.to.worker), it.active)) else { break };
            probe.is_probe = true;
            served.push(probe.to.worker.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a link of 100 MB/s for 60 s. A transfer has a receiver, that one's MB/s, and a size in MB. Returns when
    /// each has ended, in seconds.
    fn ends(transfers: &[(&str, u64, u64)]) -> Vec<f64> {
        let mut admission = Admission::default();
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
            running.order_by_key(|it| it.0);
            let mut free = 1_000_000;
            for (nth, (rate, id, left)) in running.iter().enumerate() {
                let bytes = (rate * 10_000).min(free / (running.len() - nth) as u64);
                free -= bytes;
                if bytes > 0 {
                    admission.sent(*id, bytes, now);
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
    fn the_first_workers_start_early_and_own_ones_before_neighbours() {
        let ends = ends(&[[("neighbour", 100, 400); 6], [("own", 100, 400); 6]].concat());
        assert!(ends[6] < 5.0 && ends[11] < ends[0] && ends[5] < 48.5, "{ends:?}");
    }

    #[test]
    fn nobody_waits_long_for_slow_stalled_or_huge_transfers() {
        for ahead in [("slow", 1, 400), ("stalled", 0, 400), ("huge", 100, 40_000)] {
            let ends = ends(&[&[ahead; 6][..], &[("quick", 100, 200)]].concat());
            assert!(ends[6] < 6.0, "{ahead:?}: {ends:?}");
        }
        assert!(ends(&[("first", 100, 700), ("second", 100, 700), ("hurried", 100, 100)])[2] < 4.0);
    }

    #[test]
    fn a_link_that_is_faster_than_the_receivers_stays_full() {
        for (count, size) in [(20, 100), (500, 4)] {
            let ends = ends(&vec![("own", 10, size); count]);
            // The link needs 20 s. The last few receivers cannot fill it.
            assert!(ends.iter().filter(|end| **end > 22.5).count() <= count / 10, "{ends:?}");
        }
    }
}
