//! Workers that do not exist yet, but that a login node would start. The master counts the waiting jobs that they could
//! run, and tells the owners of these jobs what they wait for. Nothing is stored, because login nodes keep asking.

use std::time::Duration;

use mutirao_queue::queue::{Pair, Queue};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::room::Room;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{MAX_STOCKED, Stock};
use mutirao_wire::time::Time;
use mutirao_wire::time_left::TimeLeft;
use mutirao_wire::{MAX_JOB_TIME, MAX_SLOTS, Needs, ServerId, WorkerState, quote, software};
use serde::{Deserialize, Serialize};

use super::dispatch::demand_of;
use super::own::Own;
use super::subjects::Waits;
use super::view::CoreView;

/// A login node may be silent for a minute while it waits for Slurm.
const VALID_FOR: Duration = Duration::from_secs(75);

/// The limit for [`Prospect::predecessors`].
const MAX_PREDECESSORS: usize = 32;

/// What a future worker offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prospect {
    pub slots: u32,
    /// In bytes.
    pub memory: u64,
    /// Each as `NAME` or `NAME=COUNT`.
    pub named: Vec<String>,
    /// `None` if it may have any.
    pub services: Option<Vec<String>>,
    /// How long it runs jobs. `None` if that is not known.
    pub seconds: Option<u64>,
    /// Whether a worker has shown this. Until then, it may have any software.
    pub is_known: bool,
    /// The ids of the latest workers of this kind. Work that has failed on them gets no further one.
    pub predecessors: Vec<String>,
}

/// What a login node tells a master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// Its name in the lab.
    pub member: String,
    /// One for each kind of allocation. A job counts for the first that fits it.
    pub prospects: Vec<Prospect>,
    /// The rest of a sentence that begins with its name.
    pub news: String,
}

/// What a master answers.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// For the first prospect. Release 0.4.0 knows only that one.
    #[serde(flatten)]
    pub first: Share,
    pub further: Vec<Share>,
    /// Those of the named workers that are connected.
    pub workers: SortedMap<String, Arrived>,
}

/// The part of the waiting jobs that counts for one prospect.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Share {
    /// The jobs that would start on such workers, and how many workers they would fill.
    pub jobs: u64,
    pub wanted: usize,
    /// Why some jobs that seem to fit are not counted.
    pub failing: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Arrived {
    pub id: String,
    pub is_idle: bool,
    pub has_worked: bool,
    pub offers: Prospect,
}

impl Prospect {
    /// The value of `named` for a stock.
    pub fn names_in(stock: &Stock) -> Vec<String> {
        let all = stock.named.all().iter();
        all.map(|(name, count)| count.map_or_else(|| name.to_string(), |count| format!("{name}={count}"))).collect()
    }

    /// Replaces guesses by what a worker has shown. If nodes differ, the largest counts.
    pub fn learn(&mut self, Arrived { id, offers: shown, .. }: &Arrived) {
        if !self.predecessors.contains(id) {
            self.predecessors.insert(0, id.clone());
            self.predecessors.truncate(MAX_PREDECESSORS);
        }
        let is_smaller = self.is_known && (shown.slots, shown.memory) < (self.slots, self.memory);
        if shown.is_known && !is_smaller {
            let seconds = if self.is_known { self.seconds.max(shown.seconds) } else { shown.seconds.or(self.seconds) };
            *self = Prospect { seconds, predecessors: std::mem::take(&mut self.predecessors), ..shown.clone() };
        }
    }

    /// How many jobs of a lane such a worker would run at a time, up to `most`.
    fn capacity(&self, queue: &Queue, pair: Pair, most: u64) -> u64 {
        let demand = demand_of(queue, pair);
        let has_service =
            self.services.as_ref().is_none_or(|all| all.iter().any(|name| name == demand.service.as_str()));
        let is_kept_away =
            demand.filter.zip(ServerId::new("future")).is_some_and(|(filter, id)| !filter.admits(&id, false));
        let whole = self.seconds.map_or(MAX_JOB_TIME, Duration::from_secs);
        if !has_service || is_kept_away || !demand.time.fits(Some(TimeLeft { left: whole, whole })) {
            return 0;
        }
        let stock = self.stock_for(demand.needs);
        let mut room = Room::new(self.slots.min(MAX_SLOTS), Some(&stock));
        let mut jobs = 0;
        while jobs < most && room.fits(demand.needs) {
            room.take(demand.needs);
            jobs += 1;
        }
        jobs
    }

    fn stock_for(&self, needs: &Needs) -> Stock {
        let mut stock = Stock { memory: self.memory, checkpoints: true, ..Stock::default() };
        let is_software = |name: &str| Needs::default().with_name(name).is_some_and(|one| software::is_needed(&one));
        let hoped =
            needs.named().iter().map(|(name, _)| name.as_str()).filter(|name| !self.is_known && is_software(name));
        for text in self.named.iter().take(MAX_STOCKED).map(String::as_str).chain(hoped) {
            // Adding a name twice fails, which keeps the first amount.
            let _: Result<(), String> = stock.named.add(text);
        }
        stock
    }
}

impl Own {
    pub(super) fn hear(&mut self, announcement: Announcement, now: Time) {
        self.announcements.retain(|(other, at)| other.member != announcement.member && now.since(*at) < VALID_FOR);
        if announcement.prospects.iter().any(|prospect| prospect.slots > 0) {
            self.announcements.push((announcement, now));
        }
    }
}

impl CoreView<'_> {
    /// What waits for such workers, and which of those with these `names` are here.
    pub fn backlog(self, prospects: &[Prospect], names: &[String], now: Time) -> Backlog {
        let queue = &self.node().queue;
        let mut room_in_queues = SortedMap::new();
        // Workers are counted in millionths, because the jobs of several lanes share one.
        let mut shares = vec![(Share::default(), 0u64); prospects.len()];
        for (pair, count, _) in queue.startable() {
            let Some(kind) = prospects.iter().position(|it| it.capacity(queue, pair, 1) > 0) else { continue };
            let (share, workers) = &mut shares[kind];
            let predecessors =
                prospects[kind].predecessors.iter().take(MAX_PREDECESSORS).cloned().filter_map(ServerId::new);
            let has_worker = || self.node().farm.could_take(None, &demand_of(queue, pair));
            if let Some(why) = queue.why_futile(pair, &Vec::from_iter(predecessors), has_worker) {
                share.failing = Some(why);
                continue;
            }
            let (name, _) = queue.group_of(pair);
            let room = room_in_queues.entry(name).or_insert(queue.room_in(name));
            let jobs = count.min(*room);
            *room -= jobs;
            share.jobs += jobs;
            *workers += jobs * 1_000_000 / prospects[kind].capacity(queue, pair, u64::MAX);
            share.wanted = workers.div_ceil(1_000_000) as usize;
        }
        let mut shares = shares.into_iter().map(|(share, _)| share);
        let first = shares.next().unwrap_or_default();
        Backlog { first, further: shares.collect(), workers: self.arrived(names, now) }
    }

    fn arrived(self, names: &[String], now: Time) -> SortedMap<String, Arrived> {
        let mut arrived = SortedMap::new();
        let mut after = None;
        let mut has_more = !names.is_empty();
        while has_more {
            let (page, more) = self.workers_after(after.as_ref(), now);
            after = page.last().map(|view| view.worker.clone());
            has_more = more;
            for view in page.into_iter().filter(|view| view.status != WorkerState::Away && names.contains(&view.name)) {
                let stock = self.node().farm.stock_of(&view.worker).cloned().unwrap_or_default();
                let offers = Prospect {
                    slots: view.slots,
                    memory: stock.memory,
                    named: Prospect::names_in(&stock),
                    services: Some(view.services.iter().map(ToString::to_string).collect()),
                    seconds: stock.time.map(|time| time.whole.as_secs()),
                    // A worker that ends has no slots, and a new one tells its names only after its first message.
                    is_known: view.slots > 0 && !stock.named.all().is_empty(),
                    predecessors: Vec::new(),
                };
                let has_worked = view.running > 0 || view.done > 0;
                let is_idle = view.running == 0 && offers.is_known;
                arrived.insert(view.name, Arrived { id: view.worker.as_str().to_owned(), is_idle, has_worked, offers });
            }
        }
        arrived
    }
}

impl Waits<'_> {
    fn announcements(&self) -> impl Iterator<Item = &Announcement> {
        let valid = self.own.announcements.iter().filter(|(_, at)| self.own.now.since(*at) < VALID_FOR);
        valid.map(|(announcement, _)| announcement)
    }

    /// Corrects why a job waits, if no present worker can run it and the lab has a login node.
    pub(super) fn with_prospects(&self, pair: Pair, (cause, reason): (Cause, String)) -> (Cause, String) {
        if self.announcements().next().is_none() || self.farm.could_take(None, &demand_of(self.queue, pair)) {
            return (cause, reason);
        }
        let fits = |prospect: &Prospect| prospect.capacity(self.queue, pair, 1) > 0;
        let fitting = self.announcements().filter(|login| login.prospects.iter().any(fits));
        match fitting.min_by_key(|login| &login.member) {
            Some(Announcement { member, news, .. }) => {
                (Cause::AwaitsAllocation, format!("waits: the login node {member} {}", quote(news, 600)))
            }
            None => (
                cause,
                format!(
                    "{reason}; Slurm is not asked, because its allocations lack what the job needs, or are too short"
                ),
            ),
        }
    }
}
