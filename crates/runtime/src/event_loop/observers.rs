//! Those who follow what the node does: the program's watcher, another thread of this process, and the supervisor.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_wire::time::Time;
use mutirao_wire::{Event, EventKind, MasterReport};

use super::inside::InsideSender;
use super::scheduler::Scheduler;
use super::timers::TimerOwner;
use crate::host::sampler::Sampler;
use crate::limits::{FIRST_REGISTRY, HELP_WITHIN, LIVE_REGISTRIES, LIVE_REGISTRY_PAUSE};
use crate::supervisor::Reporter;
use crate::{Reporting, Settings, Watcher};

pub(super) struct Observers {
    /// Events for the watcher at the end of the turn, each with the log lines that have followed it.
    events: Vec<(Event, Vec<(log::Level, String)>)>,
    pub(super) inside: InsideSender,
    reporter: Option<Reporter>,
    /// Measures the load. It slows down together with the registry.
    sampler: Sampler,
    interval: Duration,
    /// When to show the registry to the watcher next.
    registry_at: Time,
    /// Intervals in which the registry is not shown if nothing happens.
    registry_skips: usize,
    /// How often a live watcher will still get the registry out of turn, and when next.
    live_left: u8,
    live_at: Time,
}

impl Observers {
    /// Starts the threads that measure and report. `state`: the directory whose disk is watched.
    pub(super) fn start(
        settings: &mut Settings,
        reporting: Reporting,
        state: Option<PathBuf>,
        scheduler: &mut Scheduler,
    ) -> io::Result<Observers> {
        let sampler = Sampler::start(scheduler.post.clone(), state)?;
        let supervisor = settings.supervisor.take();
        let reporter = supervisor.map(|it| Reporter::start(it, reporting, scheduler.post.clone())).transpose()?;
        let interval = settings.config.interval;
        let registry_at = scheduler.now + interval.min(FIRST_REGISTRY);
        scheduler.timers.arm(registry_at, TimerOwner::Registry);
        Ok(Observers {
            events: Vec::new(),
            inside: InsideSender::default(),
            reporter,
            sampler,
            interval,
            registry_at,
            registry_skips: 0,
            live_left: LIVE_REGISTRIES,
            live_at: scheduler.now + LIVE_REGISTRY_PAUSE,
        })
    }

    pub(super) fn event(&mut self, event: Event) {
        self.inside.event(&event);
        self.events.push((event, Vec::new()));
    }

    /// Logs a line of the core, but not before the events that precede it.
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

    /// Shows the events of this turn to the watcher.
    pub(super) fn show_events(&mut self, watcher: &mut dyn Watcher, node: CoreView<'_>) {
        if node.uses_agreement() {
            watcher.agreement_is_used();
        }
        for (event, lines) in self.events.drain(..) {
            if watcher.is_live() && event.kind != EventKind::JobEnded {
                watcher.named_event(&event, node.entry_of(&event));
            } else {
                watcher.event(&event);
            }
            for (level, text) in lines {
                log::log!(target: crate::LOG, level, "{text}");
            }
            self.registry_skips = 0;
            if event.kind.is_change() {
                self.live_left = LIVE_REGISTRIES;
            }
        }
    }

    /// Shows a live watcher the registry without waiting for the interval, if something has changed.
    pub(super) fn show_changes(&mut self, watcher: &mut dyn Watcher, node: CoreView<'_>, scheduler: &mut Scheduler) {
        if self.live_left == 0 || !watcher.is_live() {
            return;
        }
        if self.live_at <= scheduler.now {
            self.live_left -= 1;
            self.live_at = scheduler.now + LIVE_REGISTRY_PAUSE;
            self.show_registry(watcher, node, scheduler.now);
        }
        scheduler.timers.arm(self.live_at, TimerOwner::Registry);
    }

    /// Begins the next interval if it is due. Returns whether to show the registry now.
    pub(super) fn advance(&mut self, node: CoreView<'_>, scheduler: &mut Scheduler) -> bool {
        if scheduler.now < self.registry_at {
            return false;
        }
        // After a suspension, skip the missed ones.
        self.registry_at = (self.registry_at + self.interval).max(scheduler.now + Duration::from_micros(1));
        let may_skip = is_idle_in_large_cluster(node);
        self.sampler.set_slow(may_skip);
        // In a large cluster, probes wake the loop often enough.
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
            watcher.no_help(node.why_nothing_is_borrowed(HELP_WITHIN, now));
        }
        let nodes = node.registry(now);
        if nodes.is_empty() {
            watcher.doubles(node.doubles());
        }
        watcher.registry(node.identity(), &node.load(), node.group_standing(), &nodes);
        // So an idle node shows as many rows a second in a large cluster as in a small one.
        self.registry_skips =
            if is_idle_in_large_cluster(node) { nodes.len() / mutirao_state_machine::FEW_MASTERS } else { 0 };
    }
}

fn is_idle_in_large_cluster(node: CoreView<'_>) -> bool {
    let own = node.load().load;
    node.is_in_large_cluster() && own.pending + own.running == 0
}
