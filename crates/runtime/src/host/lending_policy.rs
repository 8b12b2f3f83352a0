//! The policy under which the owner lends this machine, and the thread that applies it to a worker.
//!
//! A *pause* is the owner's request to suspend lending, which the worker acknowledges by writing a file. The *verdict*
//! is the reason, if any, why the machine may not be lent now.
//!
//! Once a second the thread checks for a pause, reads the time of day and the load, and measures the guests. It wakes
//! the event loop only if the verdict or the number of free cores has changed, if guests are running, or if a pause is
//! awaiting acknowledgement.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_core::{Input, LendingBlock};
use mutirao_os::wall_clock;
use mutirao_service::Report;
use mutirao_store::pause::{PauseAck, PauseDir, PauseRequest};
use mutirao_wire::guests::usage_report;

use super::activity::{ExternalLoadMeter, is_on_battery, resource_usage};
use super::throttle::{GuestThrottle, SandboxedGuests};
use crate::event_loop::mailbox::MailboxSender;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Other programs are busy if they use more cores than this in two consecutive samples.
const BUSY_CORES: f32 = 0.5;

/// After this many samples in which other programs are not busy, the machine is idle again.
const IDLE_AFTER_SAMPLES: u32 = 10;

/// The battery is checked once in this many samples. Systems other than Linux need to start a program for it.
const BATTERY_CHECK_SAMPLES: u64 = if cfg!(target_os = "linux") { 3 } else { 60 };

/// Measuring guests takes at most 1/`COST_DIVISOR` of the time. A large amount of memory is slow to measure.
const COST_DIVISOR: u32 = 100;

/// The conditions under which a worker may be lent.
#[derive(Clone, Debug)]
pub struct LendingPolicy {
    /// The start and end of the daily lending window, in minutes since midnight. It may span midnight. `None` means all
    /// day.
    pub hours: Option<(u16, u16)>,
    /// Reads the local time, in minutes since midnight.
    pub minute_of_day: fn() -> u16,
    /// Whether guests start only while other programs are idle and the machine is not on battery.
    pub only_idle: bool,
    /// The users whose desktop this is. The policy then applies to the jobs of all other users.
    pub owners: Option<Vec<String>>,
    /// The directory in which the owner requests a pause. `None` if this user has no state directory.
    pub pauses: Option<PauseDir>,
}

/// A handle for the thread that applies the policy. The thread ends when this is dropped.
pub(crate) struct PolicyEnforcer {
    _alive: Sender<()>,
    has_guests: Arc<AtomicBool>,
}

impl PolicyEnforcer {
    /// Starts measuring guests, until none is left.
    pub(crate) fn monitor_guests(&self) {
        self.has_guests.store(true, Ordering::Relaxed);
    }
}

/// The last observed state of the machine.
#[derive(Default)]
struct HostSample {
    pause: Option<PauseRequest>,
    samples: u64,
    is_on_battery: bool,
    was_loaded: bool,
    /// For how many more samples the machine counts as busy. `None` before the first measurement.
    busy_samples_left: Option<u32>,
}

impl HostSample {
    fn record_load(&mut self, cores: f32) {
        let is_loaded = cores > BUSY_CORES;
        let was_loaded = std::mem::replace(&mut self.was_loaded, is_loaded);
        self.busy_samples_left = match self.busy_samples_left {
            _ if is_loaded && was_loaded => Some(IDLE_AFTER_SAMPLES),
            None if is_loaded => None,
            samples => Some(samples.unwrap_or(0).saturating_sub(1)),
        };
    }
}

impl LendingPolicy {
    /// Why the machine may not be lent now, if there is a reason. `unix` is in seconds since 1970.
    fn evaluate(&self, host: &HostSample, unix: u64, minute: impl Fn() -> u16) -> Option<LendingBlock> {
        if let Some(pause) = host.pause.as_ref().filter(|pause| pause.until.is_none_or(|until| unix < until)) {
            return Some(LendingBlock { reason: pause.reason.clone(), evicts: true });
        }
        let is_outside = |&(from, to): &(u16, u16)| (from.min(to)..from.max(to)).contains(&minute()) == (to < from);
        if let Some((from, to)) = self.hours.filter(is_outside) {
            let [from, to] = [from, to].map(|minute| format!("{:02}:{:02}", minute / 60, minute % 60));
            return Some(LendingBlock { reason: format!("the owner lends only from {from} to {to}"), evicts: true });
        }
        let reason = match host.busy_samples_left {
            _ if !self.only_idle => return None,
            _ if host.is_on_battery => "the machine is on battery",
            None => "the load of the machine is not known yet",
            Some(0) => return None,
            Some(_) => "other programs are busy on the machine",
        };
        Some(LendingBlock { reason: reason.to_owned(), evicts: false })
    }

    fn sample(&self, host: &mut HostSample, others: &mut ExternalLoadMeter) -> Option<LendingBlock> {
        // If the pause file cannot be read, keep the pause state that was last read.
        if let Some(Ok(pause)) = self.pauses.as_ref().map(PauseDir::read) {
            host.pause = pause;
        }
        if self.only_idle {
            others.used_cores().into_iter().for_each(|cores| host.record_load(cores));
            if host.samples.is_multiple_of(BATTERY_CHECK_SAMPLES) {
                host.is_on_battery = is_on_battery();
            }
        }
        host.samples += 1;
        self.evaluate(host, wall_clock().as_secs(), self.minute_of_day)
    }

    /// Starts the policy thread for the worker `name`. The first verdict is queued before the event loop starts.
    pub(crate) fn enforce(self, name: &str, mailbox: &MailboxSender) -> io::Result<PolicyEnforcer> {
        let mut host = HostSample::default();
        let mut others = ExternalLoadMeter::default();
        let mut verdict = self.sample(&mut host, &mut others);
        mailbox.notify_core(Input::Owners(self.owners.clone()));
        mailbox.notify_core(Input::RestrictLending(verdict.clone()));
        let (alive, ended) = bounded::<()>(0);
        let has_guests = Arc::new(AtomicBool::new(false));
        let enforcer = PolicyEnforcer { _alive: alive, has_guests: Arc::clone(&has_guests) };
        let name = name.to_owned();
        let mut guests = GuestMonitor {
            mailbox: mailbox.clone(),
            are_present: has_guests,
            due: mutirao_os::now(),
            throttle: GuestThrottle::default(),
        };
        let mut answered: Option<PauseAck> = None;
        thread::Builder::new().name("terms".into()).stack_size(256 * 1024).spawn(move || {
            while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let before = std::mem::replace(&mut verdict, self.sample(&mut host, &mut others));
                if before != verdict {
                    guests.mailbox.notify_core(Input::RestrictLending(verdict.clone()));
                }
                let Some(has_guests) = guests.measure(before != verdict) else { return };
                let Some((dir, pause)) = self.pauses.as_ref().zip(host.pause.as_ref()) else { continue };
                let not_lent = verdict.as_ref().map(|it| it.reason.clone());
                let answer = PauseAck {
                    id: pause.id,
                    process: std::process::id(),
                    name: name.clone(),
                    has_guests,
                    not_lent,
                    is_desktop: self.owners.is_some(),
                };
                // If the worker's acknowledgement file cannot be written, the next iteration retries. Meanwhile the
                // owner is told that this worker does not respond.
                if answered.as_ref() != Some(&answer) && dir.answer(&answer).is_ok() {
                    answered = Some(answer);
                }
            }
        })?;
        Ok(enforcer)
    }
}

/// Measures and throttles the worker's guests, on the policy thread.
struct GuestMonitor {
    mailbox: MailboxSender,
    /// Whether the worker has guests. Only the event loop changes this.
    are_present: Arc<AtomicBool>,
    /// When the guests may be measured again.
    due: mutirao_wire::time::Time,
    throttle: GuestThrottle,
}

impl GuestMonitor {
    /// Reports the guests' usage to the master when due. Returns whether there are guests, or `None` if the event loop
    /// has stopped. With `force_query`, queries the loop even if there were no guests.
    fn measure(&mut self, force_query: bool) -> Option<bool> {
        if !force_query && !self.are_present.load(Ordering::Relaxed) {
            self.throttle.update(&SandboxedGuests::new(), &self.mailbox);
            return Some(false);
        }
        let are_present = Arc::clone(&self.are_present);
        let trees = self.mailbox.query(move |reactor| {
            let node = reactor.core.view();
            are_present.store(node.has_guests(), Ordering::Relaxed);
            let services = reactor.work.services.as_ref();
            let trees = node.measured_guests().filter_map(|(run, attempt, is_sandboxed)| {
                Some((run, (attempt.clone(), services?.tree(run)?), is_sandboxed))
            });
            Vec::from_iter(trees)
        });
        let trees = trees.ok()?;
        let sandboxed = trees.iter().filter(|(.., is_sandboxed)| *is_sandboxed);
        self.throttle.update(&sandboxed.map(|(run, guest, _)| (*run, guest.clone())).collect(), &self.mailbox);
        let started = mutirao_os::now();
        if self.due <= started {
            for (_, (attempt, tree), _) in trees {
                if let Some(usage) = tree.upgrade().and_then(|tree| resource_usage(&tree.members())) {
                    self.mailbox.progress(usage_report(attempt, usage));
                }
            }
            self.due = started + (mutirao_os::now().since(started) * COST_DIVISOR).min(10 * SAMPLE_INTERVAL);
        }
        Some(self.are_present.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALWAYS: LendingPolicy =
        LendingPolicy { hours: None, minute_of_day: || 0, only_idle: false, owners: None, pauses: None };

    #[test]
    fn hours_include_their_start_and_may_cross_midnight() {
        let evicts = |hours| {
            let terms = LendingPolicy { hours: Some(hours), ..ALWAYS };
            [0, 419, 420, 1139, 1140]
                .map(|now| terms.evaluate(&HostSample::default(), 0, || now).is_some_and(|it| it.evicts))
        };
        assert_eq!(evicts((1140, 420)), [false, false, true, true, false]);
        assert_eq!(evicts((420, 1140)), [true, true, false, false, true]);
        assert_eq!(evicts((0, 1440)), [false; 5]);
    }

    #[test]
    fn a_pause_ends_at_its_time() {
        let host = HostSample {
            pause: Some(PauseRequest { until: Some(100), ..PauseRequest::default() }),
            ..HostSample::default()
        };
        assert_eq!([99, 100].map(|unix| ALWAYS.evaluate(&host, unix, || 0).is_some()), [true, false]);
    }

    #[test]
    fn sustained_load_blocks_new_guests_for_a_while_and_evicts_none() {
        let mut host = HostSample::default();
        let mut after = |cores| {
            host.record_load(cores);
            LendingPolicy { only_idle: true, ..ALWAYS }.evaluate(&host, 0, || 0).map(|it| it.evicts)
        };
        assert_eq!([1.0, 0.1, 1.0, 0.1, 1.0, 1.0].map(&mut after), [Some(false), None, None, None, None, Some(false)]);
        assert_eq!((1..99).find(|_| after(0.1).is_none()), Some(IDLE_AFTER_SAMPLES));
    }
}
