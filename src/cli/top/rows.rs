//! Turns the cluster state into rows of text. All information is in the words, and colours only reinforce it.
//!
//! An *HTTP target* is the path and query of a request whose answer explains a row.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_dashboard::{
    ABSENT, ClusterState, GpuOverview, JobsOverview, LOST, MasterOverview, OperatorAlert, THROUGHPUT_STEP,
    WorkerOverview,
};
use mutirao_os::PROGRAM;
use mutirao_wire::LoadField;
use mutirao_wire::text::counted;
use mutirao_wire::time::age_text;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ratatui::style::Color;

use crate::cli::node_args::DEFAULT_NODE;
use crate::cli::output::table::UNREPORTED;

/// Each pane's title, which heads its name column, and the headers of its other columns.
pub(super) const TITLES: [(&str, &str); PANES] = [
    ("ATTENTION", ""),
    ("FARMS", "WORKERS  RUN   WAIT OLDEST CAP/REL STATE"),
    ("QUEUE", " FAILED  RUN   WAIT SERVICE"),
    ("WORK", " FAILED  RUN   WAIT STATE"),
    ("EVENTS", "UTC      NEWEST FIRST"),
];

pub(super) const PANES: usize = 5;

/// The indexes of the panes in [`TITLES`].
pub(super) const ATTENTION: usize = 0;
pub(super) const FARMS: usize = 1;
pub(super) const WORK: usize = 3;
pub(super) const EVENTS: usize = 4;

#[derive(Clone, Default)]
pub(super) struct PaneRow {
    /// The keys of the row's master and of the row itself. They keep the selection on the row across updates.
    pub(super) key: (String, String),
    /// The name column. Empty if the text takes the whole line.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) colour: Color,
    /// The explanation shown when the user opens the row, if `why` is empty.
    pub(super) detail: String,
    /// The URLs (path and query) from which the row's explanation is fetched.
    pub(super) why: Vec<String>,
}

/// The cluster state and display settings from which rows are built.
#[derive(Default)]
pub(super) struct RowSource {
    pub(super) state: ClusterState,
    /// The address of the node that provides the state.
    pub(super) address: String,
    /// Whether routine events are listed too.
    pub(super) routine: bool,
    /// Whether the node that sent the state has stopped answering.
    pub(super) lost: bool,
    /// A substring to filter names by. Empty for no filter.
    pub(super) filter: String,
    /// The masters whose worker lists the user has expanded or collapsed, contrary to the default.
    pub(super) toggled: BTreeSet<String>,
}

impl RowSource {
    /// Builds the rows of each pane. `open` says whether each master's workers are listed by default, and
    /// `show_remedies` whether the suggested fix for each problem gets its own row.
    pub(super) fn rows(&self, open: bool, show_remedies: bool) -> [Vec<PaneRow>; PANES] {
        let mut farms = Vec::new();
        let mut queue = Vec::new();
        let mut masters: Vec<_> = self.state.masters.iter().collect();
        let mut workers: Vec<_> = self.state.workers.iter().collect();
        masters.sort_by_cached_key(|(_, master)| natural_sort_key(&master.name));
        workers.sort_by_cached_key(|(_, worker)| natural_sort_key(&worker.name));
        for (key, master) in masters {
            let matches_filter = |name: &str| self.matches_filter(name) || self.matches_filter(&master.name);
            let own: Vec<_> = workers.iter().filter(|(_, it)| it.home == *key && matches_filter(&it.name)).collect();
            if self.matches_filter(&master.name) || !own.is_empty() {
                farms.push(self.master(key, master));
            }
            if open != self.toggled.contains(key) || !self.filter.is_empty() {
                for (key, worker) in own {
                    farms.push(self.worker(key, worker));
                    farms.extend(worker.gpus.iter().map(|(unit, gpu)| self.gpu(key, worker, *unit, gpu)));
                }
            }
            for (service, JobsOverview { waiting, running, failed }) in
                master.services.iter().filter(|(name, _)| matches_filter(name))
            {
                let list = |status| self.target(key, &format!("/jobs?status={status}&service"), service);
                queue.push(PaneRow {
                    key: (key.clone(), service.clone()),
                    name: master.name.clone(),
                    text: format!("{failed:>7} {running:>4} {waiting:>6} {service}{}", self.staleness(master)),
                    colour: if *failed > 0 { Color::Yellow } else { Color::Reset },
                    why: ["QUEUED", "DELAYED", "NOK", "BURIED"].into_iter().filter_map(list).collect(),
                    ..PaneRow::default()
                });
            }
        }
        [self.attention(show_remedies), farms, queue, self.work(), self.events()]
    }

    fn attention(&self, show_remedies: bool) -> Vec<PaneRow> {
        let mut rows = Vec::new();
        for (key, OperatorAlert { urgent, text, remedy, command, to, .. }) in &self.state.attention {
            let to = if to.is_empty() { &self.address } else { to };
            let needs_address = to != DEFAULT_NODE && !command.ends_with("--help");
            let to = if needs_address { format!(" --to {to}") } else { String::new() };
            let remedy = format!("{remedy}: {PROGRAM} {command}{to}");
            let row = PaneRow {
                key: (key.clone(), String::new()),
                text: format!("{} {text}.", if *urgent { "!!" } else { " !" }),
                colour: if *urgent { Color::Red } else { Color::Yellow },
                detail: remedy.clone(),
                ..PaneRow::default()
            };
            rows.push(row);
            if show_remedies {
                rows.push(PaneRow {
                    key: (key.clone(), "remedy".into()),
                    text: format!("   {remedy}"),
                    ..PaneRow::default()
                });
            }
        }
        rows
    }

    /// A row for each app, schedule, batch and queue.
    fn work(&self) -> Vec<PaneRow> {
        let ClusterState { apps, schedules, batches, queues, now, .. } = &self.state;
        let mut rows = Vec::new();
        let mut add = |kind: &str, name: &String, jobs: Option<&JobsOverview>, state: String, is_bad: bool| {
            let figures = jobs.map(|it| format!("{:>7} {:>4} {:>6}", it.failed, it.running, it.waiting));
            rows.push(PaneRow {
                key: (kind.to_owned(), name.clone()),
                name: name.clone(),
                text: format!("{:19} {kind}{state}", figures.unwrap_or_default()),
                colour: if is_bad { Color::Yellow } else { Color::Reset },
                ..PaneRow::default()
            });
        };
        let clause = |text: &str| if text.is_empty() { String::new() } else { format!(", {text}") };
        for (name, app) in apps {
            let state = format!(", {} of {} ready{}", app.ready, app.wanted, clause(&app.problem));
            add("app", name, None, state, !app.problem.is_empty());
        }
        for (name, schedule) in schedules {
            let next = schedule.next.map_or("stopped".into(), |at| format!("next in {}", age(at.saturating_sub(*now))));
            let state = format!("{}, {next}{}", clause(&schedule.result), clause(&schedule.when));
            add("schedule", name, None, state, schedule.is_failing());
        }
        for (name, batch) in batches {
            add("batch", name, Some(&batch.jobs), format!(", {} succeeded", batch.done), batch.jobs.failed > 0);
        }
        for (name, queue) in queues {
            let state = match queue.limit {
                Some(0) => ", paused".to_owned(),
                Some(limit) => format!(", limit {limit}"),
                None => String::new(),
            };
            add("queue", name, Some(&queue.jobs), state, queue.limit == Some(0));
        }
        rows.retain(|row| self.matches_filter(&row.name));
        rows
    }

    fn master(&self, key: &str, master: &MasterOverview) -> PaneRow {
        let present = || self.state.workers.values().filter(|worker| worker.is_present());
        let count = |own, here| present().filter(|it| (it.home == key, it.at == key) == (own, here)).count();
        let signed = |sign, count| if count > 0 { format!("{sign}{count}") } else { String::new() };
        let own = master.unlisted.saturating_add((count(true, true) + count(true, false)) as u64);
        let workers = format!("{own}{}{}", signed('-', count(true, false)), signed('+', count(false, true)));
        let running = master.running.map(|own| own.saturating_add(master.guests()));
        let is_unreported = |field: LoadField| master.unreported.iter().any(|name| name == field.as_str());
        let figure = |number: Option<u64>, field| match number {
            None if is_unreported(field) => UNREPORTED.to_owned(),
            _ => number.map_or("-".to_owned(), |number| number.to_string()),
        };
        let running = figure(running, LoadField::Running);
        let waiting = figure(master.waiting, LoadField::Pending);
        let workers =
            if own == 0 && is_unreported(LoadField::Workers) { workers.replacen('0', UNREPORTED, 1) } else { workers };
        let [capacity, release] =
            [master.capacity, master.release].map(|number| number.map_or("-".to_owned(), |number| number.to_string()));
        let oldest = master.oldest.map_or("-".to_owned(), |since| age(self.state.now.saturating_sub(since)));
        let limits = if master.lends_slots { "-".to_owned() } else { format!("{capacity}/{release}") };
        let was = if self.lost { "was " } else { "" };
        let mut text = format!("{workers:>7} {running:>4} {waiting:>6} {oldest:>6} {limits:>7} {was}{}", master.status);
        text += &self.staleness(master);
        let flags = [(master.leader, " leader"), (master.saturated, " saturated")];
        text.extend(flags.into_iter().filter_map(|(is, word)| is.then_some(word)));
        text.extend(master.lent_slots.map(|count| format!(", lends {}", counted(count, "slot"))));
        text.extend(master.borrowed_slots.map(|count| format!(", borrows {}", counted(count, "slot"))));
        text.extend(master.cpu.map(|cpu| format!(", CPU {cpu}%")));
        text.extend(is_unreported(LoadField::Cpu).then(|| format!(", CPU {UNREPORTED}")));
        text.extend((!master.reason.is_empty()).then(|| format!(": {}", master.reason)));
        let colour = match self.is_current(master) {
            true if master.saturated => Color::Yellow,
            true => Color::Green,
            false => Color::Red,
        };
        let why = self.target(key, "/tasks/why?peer", &master.id).into_iter().collect();
        PaneRow {
            key: (key.to_owned(), String::new()),
            name: master.name.clone(),
            text,
            colour,
            why,
            ..PaneRow::default()
        }
    }

    fn worker(&self, key: &str, worker: &WorkerOverview) -> PaneRow {
        let WorkerOverview {
            id,
            name,
            home,
            at,
            status,
            running,
            instances,
            slots,
            borrowers,
            neighbours,
            not_lent,
            host,
            seen: _,
            tag: _,
            gpus: _,
        } = worker;
        let is_lent = worker.is_lent();
        let was = if self.state.masters.get(at).is_some_and(|master| self.is_current(master)) { "" } else { "was " };
        let is_busy = *running > 0 || *instances > 0;
        let (status, colour) = match status.as_str() {
            "" => (if is_busy { "busy" } else { "idle" }, if is_lent { Color::Cyan } else { Color::Reset }),
            gone @ (LOST | ABSENT) => (gone, Color::Red),
            other => (other, Color::Yellow),
        };
        let load = if matches!(status, LOST | ABSENT) { "-".to_owned() } else { format!("{running}/{slots}") };
        let mut text = format!("{load:>12} {:21} {was}{status}", "");
        text.extend((*instances > 0).then(|| format!(", {}", counted(u64::from(*instances), "instance"))));
        text.extend((at != home).then(|| format!(", lent to {}", self.name(at))));
        let borrowers: Vec<&str> =
            borrowers.keys().map(|key| self.name(key)).chain(neighbours.keys().map(String::as_str)).collect();
        text.extend((!borrowers.is_empty()).then(|| format!(", slots lent to {}", borrowers.join(", "))));
        text.extend(host.as_ref().map(|host| format!(", at {host}")));
        text.extend(not_lent.as_ref().map(|why| format!(", not lent: {why}")));
        let why = self.target(at, "/tasks/why?worker_uuid", id).into_iter().collect();
        PaneRow {
            key: (home.clone(), key.to_owned()),
            name: format!("  {name}"),
            text,
            colour,
            why,
            ..PaneRow::default()
        }
    }

    /// The row of a card, below that of its worker with the key `key`.
    fn gpu(&self, key: &str, worker: &WorkerOverview, unit: u32, gpu: &GpuOverview) -> PaneRow {
        let is_current = self.state.masters.get(&worker.at).is_some_and(|master| self.is_current(master));
        let load = gpu.load.map(|percent| format!("{percent}%")).unwrap_or_default();
        let was = if is_current { "" } else { "was " };
        let memory = gpu.memory_text();
        let used = if memory.is_empty() { "" } else { "used;" };
        let mut text = format!("{load:>12} {memory:>21} {used:5} {was}{}", gpu.status_text());
        text.extend((!gpu.users.is_empty()).then(|| format!(" by {}", gpu.users.join(", "))));
        text.extend((!gpu.jobs.is_empty()).then(|| format!(", runs {}", gpu.jobs.join(" "))));
        text.extend((!gpu.model.is_empty()).then(|| format!(", {}", gpu.model)));
        PaneRow {
            key: (worker.home.clone(), format!("{key} {unit}")),
            name: format!("    GPU {}", gpu.index),
            colour: if gpu.fault.is_empty() { Color::Reset } else { Color::Red },
            detail: text.trim().to_owned(),
            text,
            ..PaneRow::default()
        }
    }

    fn events(&self) -> Vec<PaneRow> {
        let mut events: Vec<_> = self.state.events.iter().collect();
        events.retain(|(_, event)| !event.echo && (self.routine || !event.routine));
        events.retain(|(_, it)| {
            [self.name(&it.master), self.name(&it.about), &it.text].iter().any(|it| self.matches_filter(it))
        });
        events.sort_by_key(|(_, event)| event.time);
        let rows = events.into_iter().rev().map(|(key, event)| {
            let hour = event.time / 3600 % 24;
            let minute = event.time / 60 % 60;
            let second = event.time % 60;
            let sentence = if event.sentence.is_empty() { &event.text } else { &event.sentence };
            let text = format!("{hour:02}:{minute:02}:{second:02} {sentence}");
            let detail = format!("{} {}", event.kind, event.text);
            let name = if event.master.is_empty() { "-" } else { self.name(&event.master) }.to_owned();
            PaneRow { key: (event.master.clone(), key.to_string()), name, text, detail, ..PaneRow::default() }
        });
        rows.collect()
    }

    /// Formats a throughput sparkline for the last four minutes, with the rate in the last complete interval.
    pub(super) fn throughput(&self, unicode: bool) -> String {
        let ClusterState { now, throughput, .. } = &self.state;
        let ended = |back| throughput.get(&((now / THROUGHPUT_STEP).saturating_sub(back) * THROUGHPUT_STEP));
        let rate = |back| ended(back).map_or(0.0, |jobs| *jobs as f64 / THROUGHPUT_STEP as f64);
        let peak = (1..=48).map(rate).fold(0.0, f64::max);
        let levels = if unicode { "▁▂▃▄▅▆▇█" } else { "_.:-=+*#" };
        let bar = |back| levels.chars().nth((rate(back) / peak.max(0.1) * 7.0).ceil() as usize);
        format!("{} {:.1} jobs/s, peak {peak:.1}", (1..=48).rev().filter_map(bar).collect::<String>(), rate(1))
    }

    fn is_current(&self, master: &MasterOverview) -> bool {
        !self.lost && master.is_alive()
    }

    fn staleness(&self, master: &MasterOverview) -> String {
        master
            .stale
            .map(|since| format!(" (data {} old)", age(self.state.now.saturating_sub(since))))
            .unwrap_or_default()
    }

    fn matches_filter(&self, text: &str) -> bool {
        self.filter.is_empty() || text.to_lowercase().contains(&self.filter.to_lowercase())
    }

    fn name(&self, key: &str) -> &str {
        let worker = || self.state.workers.get(key).map(|worker| &worker.name);
        self.state.masters.get(key).map(|master| &master.name).or_else(worker).map_or("", String::as_str)
    }

    /// Builds a URL (path and query) that puts a query to the master with this key. `start` is the URL up to the name
    /// of the parameter that takes `value`. `None` if that master cannot be queried.
    fn target(&self, key: &str, start: &str, value: &str) -> Option<String> {
        let master = self.state.masters.get(key).filter(|master| master.native && !self.state.viewer.is_empty())?;
        let [value, at] = [value, &master.id].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
        Some(format!("{start}={value}&at={at}"))
    }
}

/// A natural sort key that matches the web dashboard: case-insensitive, with numbers compared by value, so that w2
/// sorts before w10.
fn natural_sort_key(name: &str) -> Vec<u8> {
    let name = name.to_lowercase();
    let parts = name.as_bytes().chunk_by(|left, right| left.is_ascii_digit() == right.is_ascii_digit());
    let padding = |part: &[u8]| if part[0].is_ascii_digit() { 20usize.saturating_sub(part.len()) } else { 0 };
    parts.flat_map(|part| std::iter::repeat_n(b'0', padding(part)).chain(part.iter().copied())).collect()
}

pub(super) fn age(seconds: u64) -> String {
    age_text(Duration::from_secs(seconds)).replace(".0", "")
}
