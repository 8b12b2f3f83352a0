//! Reports a node's events and state to its observers: the `Watcher` that the node was started with, another thread of
//! this process, the event hook, and the course's supervisor.
//!
//! A *live* watcher displays the current state, so it also gets the registry after each change.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_core::{CoreView, WorkerAdjustment};
use mutirao_transfer::CacheMeter;
use mutirao_wire::doctor::CacheSizes;
use mutirao_wire::time::Time;
use mutirao_wire::{Event, EventKind, MasterReport};

use super::in_process::InProcessSender;
use super::reactor::Reactor;
use super::scheduler::LoopScheduler;
use super::timers::TimerOwner;
use crate::host::sampler::Sampler;
use crate::limits::{EXPLAIN_WAIT_AFTER, FIRST_REGISTRY_DELAY, LIVE_REGISTRY_INTERVAL, LIVE_REGISTRY_UPDATES};
use crate::supervisor::SupervisorReporter;
use crate::{ReportOptions, Settings, Watcher};

pub(super) struct Observers {
    /// Events to show to the watcher at the end of this loop iteration, each with the log lines that followed it.
    events: Vec<(Event, Vec<(log::Level, String)>)>,
    pub(super) in_process: InProcessSender,
    /// The ids of the nodes that have said goodbye since the event hook last looked. `None` without a hook.
    pub(super) departures: Option<Vec<String>>,
    /// The free bytes on this node's disk, if it is nearly full.
    low_disk: Option<u64>,
    pub(super) caches: Option<CacheSizes>,
    reporter: Option<SupervisorReporter>,
    /// Samples the machine's load. Like the registry updates, it slows down on an idle node in a large cluster.
    sampler: Sampler,
    interval: Duration,
    /// When to show the registry to the watcher next.
    registry_at: Time,
    /// How many more periodic registry updates to skip, unless an event occurs.
    registry_skips: usize,
    /// How many extra registry updates remain after the latest change, for a watcher that displays live state.
    /// `live_at` is when the next one is due.
    live_left: u8,
    live_at: Time,
    /// When a peer that was last shown as LEFT becomes TIMEOUT, which is a change without an event.
    left_until: Time,
}

impl Observers {
    /// Starts the sampler and reporter threads. `state` is the directory whose disk is monitored.
    pub(super) fn start(
        settings: &mut Settings,
        reporting: ReportOptions,
        state: Option<PathBuf>,
        caches: CacheMeter,
        scheduler: &mut LoopScheduler,
    ) -> io::Result<Observers> {
        let sampler = Sampler::start(scheduler.mailbox.clone(), state, caches)?;
        let supervisor = settings.supervisor.take();
        let reporter =
            supervisor.map(|it| SupervisorReporter::start(it, reporting, scheduler.mailbox.clone())).transpose()?;
        let interval = settings.config.interval;
        let registry_at = scheduler.now + interval.min(FIRST_REGISTRY_DELAY);
        scheduler.timers.arm(registry_at, TimerOwner::Registry);
        Ok(Observers {
            events: Vec::new(),
            in_process: InProcessSender::default(),
            departures: None,
            low_disk: None,
            caches: None,
            reporter,
            sampler,
            interval,
            registry_at,
            registry_skips: 0,
            live_left: LIVE_REGISTRY_UPDATES,
            live_at: scheduler.now + LIVE_REGISTRY_INTERVAL,
            left_until: Time::FAR,
        })
    }

    pub(super) fn event(&mut self, event: Event) {
        if let (Some(departures), EventKind::WorkerLeft | EventKind::PeerLeft) = (&mut self.departures, event.kind) {
            departures.extend(event.server_id.as_ref().map(ToString::to_string));
        }
        self.events.push((event, Vec::new()));
    }

    /// Logs a line from the core. If events are pending, the line is queued behind them to preserve the order.
    pub(super) fn log(&mut self, level: log::Level, text: String) {
        match self.events.last_mut() {
            Some((_, lines)) => lines.push((level, text)),
            None => log::log!(target: crate::LOG, level, "{text}"),
        }
    }

    pub(super) fn report(&self, report: Box<MasterReport>, node: CoreView<'_>) {
        if let Some(reporter) = &self.reporter {
            reporter.offer(report, node.report_names());
        }
    }

    /// Delivers this loop iteration's events to the watcher.
    pub(super) fn show_events(&mut self, watcher: &mut dyn Watcher, node: CoreView<'_>) {
        if node.uses_consensus() {
            watcher.agreement_is_used();
        }
        if node.shows_leader() {
            watcher.leader_is_of_interest();
        }
        for (event, lines) in self.events.drain(..) {
            // `named_event` adds the names of nodes. Watchers that display live state get it for most events. All
            // watchers get it for a lost quorum, so that they can list the missing voters.
            if event.kind == EventKind::QuorumLost || (watcher.is_live() && event.kind != EventKind::JobEnded) {
                watcher.named_event(&event, node.event_entry(&event));
            } else {
                watcher.event(&event);
            }
            for (level, text) in lines {
                log::log!(target: crate::LOG, level, "{text}");
            }
            self.registry_skips = 0;
            if event.kind.is_change() {
                self.live_left = LIVE_REGISTRY_UPDATES;
            }
        }
    }

    /// Shows a live watcher the registry without waiting for the interval, if something has changed.
    pub(super) fn show_changes(
        &mut self,
        watcher: &mut dyn Watcher,
        node: CoreView<'_>,
        scheduler: &mut LoopScheduler,
    ) {
        if !watcher.is_live() {
            return;
        }
        if self.left_until <= scheduler.now {
            self.show_registry(watcher, node, scheduler.now);
        }
        scheduler.timers.arm(self.left_until, TimerOwner::Registry);
        if self.live_left == 0 {
            return;
        }
        if self.live_at <= scheduler.now {
            self.live_left -= 1;
            self.live_at = scheduler.now + LIVE_REGISTRY_INTERVAL;
            self.show_registry(watcher, node, scheduler.now);
        }
        scheduler.timers.arm(self.live_at, TimerOwner::Registry);
    }

    /// Begins the next interval if it is due. Returns whether to show the registry now.
    pub(super) fn advance(&mut self, node: CoreView<'_>, scheduler: &mut LoopScheduler) -> bool {
        if scheduler.now < self.registry_at {
            return false;
        }
        // After a suspend, skip the missed intervals.
        self.registry_at = (self.registry_at + self.interval).max(scheduler.now + Duration::from_micros(1));
        let may_skip = is_idle_in_large_cluster(node);
        self.sampler.set_slow(may_skip);
        // An idle node in a large cluster needs no timer for the next registry update, because probes wake its loop
        // often enough.
        if !may_skip {
            scheduler.timers.arm(self.registry_at, TimerOwner::Registry);
        }
        let skips = may_skip && self.registry_skips > 0;
        self.registry_skips -= usize::from(skips);
        !skips
    }

    pub(super) fn show_registry(&mut self, watcher: &mut dyn Watcher, node: CoreView<'_>, now: Time) {
        if let Some(farm) = node.farm_view(now) {
            watcher.farm(farm);
            watcher.unassisted_reason(node.why_nothing_is_borrowed(EXPLAIN_WAIT_AFTER, now));
        }
        let nodes = node.registry_rows(now);
        self.left_until = node.next_shown_timeout(now).unwrap_or(Time::FAR);
        if nodes.is_empty() {
            watcher.duplicate_ids(node.duplicate_id_peers());
        }
        watcher.registry(node.identity(), &node.load(), node.group_standing(), &nodes);
        // Skip enough intervals that an idle node shows as many rows per second in a large cluster as in a small one.
        self.registry_skips =
            if is_idle_in_large_cluster(node) { nodes.len() / mutirao_state_machine::FULL_MESH_LIMIT } else { 0 };
    }
}

impl Reactor {
    pub(crate) fn take_departures(&mut self) -> Vec<String> {
        self.observers.departures.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn low_disk(&self) -> Option<u64> {
        self.observers.low_disk
    }

    /// Records that this node's disk has become nearly full, or has recovered. A worker tells its master.
    pub(crate) fn set_low_disk(&mut self, free: Option<u64>) {
        self.observers.low_disk = free;
        self.adjust(WorkerAdjustment::LowDisk(free));
    }

    /// Records what this node's caches hold. A worker tells its master.
    pub(crate) fn set_caches(&mut self, sizes: Option<CacheSizes>) {
        self.observers.caches = sizes;
        self.adjust(WorkerAdjustment::Caches(sizes));
    }
}

fn is_idle_in_large_cluster(node: CoreView<'_>) -> bool {
    let own = node.load().load;
    node.is_in_large_cluster() && own.pending + own.running == 0
}
