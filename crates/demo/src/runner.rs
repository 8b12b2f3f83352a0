//! Runs a cluster: starts the nodes, submits jobs, kills nodes as planned, collects the logs, and ends all nodes.
//!
//! ```text
//!   start ── masters connected, workers registered ──> submit jobs ── all jobs ended, workers back ──> summary, end
//!      └ fails after 60 s                                └ also ends on --for, Ctrl-C, or death of the first master
//! ```
//!
//! The tour submits the jobs in two rounds. The first is `LOCAL`, and measures the time without help.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crossbeam_channel::{Receiver, Sender, select, unbounded};
use mutirao_cli_support::exit;
use mutirao_sorted::SortedMap;
use mutirao_wire::WorkerState;
use mutirao_wire::sentences::shown::without_counts;

use crate::child::{Child, how};
use crate::jobs::{self, Tally};
use crate::merge::{LogLine, Merge, WINDOW};
use crate::phases::{Phase, PhaseTracker};
use crate::plan::{NodeIndex, Plan, Rule};
use crate::polling::{self, Counts, MasterState};

/// Time limit until all masters see each other and all workers have registered with their own master.
const READY: Duration = Duration::from_secs(60);

/// Time limit for nodes to end after they are told to.
pub(super) const END: Duration = Duration::from_secs(3);

/// If the first master dies, the cluster continues for this long to show the reaction of the other nodes.
const AFTER_FIRST_MASTER: Duration = Duration::from_secs(10);

/// Time limit for workers of a dead master to find another one, and for the last log lines to arrive, after everything
/// else is done.
const ORPHANS: Duration = Duration::from_secs(5);

/// Interval for printing changed job counts while no worker moves.
const COUNTS_EVERY: Duration = Duration::from_secs(1);

/// How long all workers are at home before the next wave of jobs.
const BETWEEN_WAVES: Duration = Duration::from_secs(7);

/// Pause between two checks of the clock.
const TURN: Duration = Duration::from_millis(20);

/// Attempts to start with other ports if one is taken.
const TRIES: u32 = 5;

/// A message from one of the threads.
pub(super) enum Note {
    /// A log line of a node.
    Log { who: NodeIndex, line: String },
    /// A node has ended. All its log lines have been sent.
    Ended { who: NodeIndex },
    /// State of a master; `None` if it does not answer.
    MasterState { who: NodeIndex, look: Option<MasterState> },
    /// Number of accepted jobs, or why the jobs could not be submitted.
    Submitted(Result<u32, String>),
}

/// An item of the output.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item {
    /// The nodes are being started, with their state in `dir`.
    Begins { dir: PathBuf },
    /// All masters see each other, and all workers have registered with their own master.
    Ready,
    /// The first master is about to get jobs that only its own workers may run.
    LocalJobsCome,
    /// The first master is about to get the jobs.
    JobsCome,
    /// A log line of a node, with ids replaced by names.
    Log { who: NodeIndex, level: String, text: String },
    /// Current counts of a master.
    Counts { who: NodeIndex, counts: Counts },
    /// An answer of the first master to LOANS that shows a new number of borrowed workers.
    Borrows(String),
    /// First sign of a phase: the event and the node that reported it.
    Phase { phase: Phase, who: NodeIndex, text: String },
    /// An action on the cluster, or a problem.
    Said(String),
    /// The cluster is about to end.
    Ends(Box<Summary>),
}

/// Result of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Summary {
    /// Whether everything succeeded.
    pub(super) fine: bool,
    /// Number of accepted jobs.
    pub(super) accepted: u32,
    /// Results of the jobs; `None` if their master does not answer.
    pub(super) tally: Option<Tally>,
    /// Number of successful jobs that were done by workers of other masters.
    pub(super) by_others: u64,
    /// Time from submitting the jobs until all had ended, or until the end of the run.
    pub(super) took: Duration,
    /// Measured time of the same jobs without help.
    pub(super) alone: Option<Duration>,
    /// Time from submitting the jobs to the first sign of each phase.
    pub(super) phases: Vec<(Phase, Duration)>,
    /// Time from saturation to the first job that a worker of another master finished.
    pub(super) help_after: Option<Duration>,
    /// Running workers that are not at their own master.
    pub(super) away: Vec<String>,
    /// Number of running nodes.
    pub(super) living: usize,
    /// Problems, one sentence each.
    pub(super) troubles: Vec<String>,
}

/// Prints what happens in a cluster.
pub(super) trait Presenter {
    /// Prints an item. `at`: time since the start. An error ends the cluster.
    fn show(&mut self, plan: &Plan, at: Duration, item: &Item) -> io::Result<()>;
}

/// Why a cluster could not run.
enum Trouble {
    /// A port is taken.
    PortTaken(String),
    /// Another reason, as one sentence.
    Failed(String),
}

/// Runs a cluster until its end. The exit code is 0 if everything succeeded. A message in `signals` ends it early.
pub(super) fn run(mut plan: Plan, show: &mut dyn Presenter, signals: &Receiver<()>) -> u8 {
    // Stored jobs of an earlier cluster would be mixed with the new ones.
    let is_used = |dir: &&Path| fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
    if let Some(dir) = plan.keep_dir.as_deref().filter(is_used).map(Path::display) {
        return exit::error(exit::USAGE, format!("{dir}: the directory is not empty; expected a new or empty one"));
    }
    for tries in 1.. {
        let outcome = plan.choose_ports().map_err(Trouble::Failed).and_then(|()| {
            let dir = Directory::new(plan.keep_dir.as_deref()).map_err(Trouble::Failed)?;
            Runner::new(&plan, dir.path.clone(), &mut *show).play(signals)
        });
        return match outcome {
            Ok(true) => exit::OK,
            Ok(false) => exit::FAILURE,
            Err(Trouble::PortTaken(_)) if plan.may_choose_again() && tries < TRIES => continue,
            Err(Trouble::PortTaken(what)) => exit::error(exit::PORT_TAKEN, what),
            Err(Trouble::Failed(what)) => exit::error(exit::FAILURE, what),
        };
    }
    exit::FAILURE
}

/// Directory for the state and the logs. A temporary one is deleted on drop.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    kept: bool,
}

impl Directory {
    /// Creates `keep`, or else a temporary directory. The error is a sentence.
    pub(super) fn new(keep: Option<&Path>) -> Result<Directory, String> {
        let (path, made) = match keep {
            Some(path) => (path.to_owned(), fs::create_dir_all(path)),
            None => {
                let word = uuid::Uuid::new_v4().simple().to_string();
                let name = format!("mutirao-cluster-{}-{}", std::process::id(), &word[..8]);
                let path = std::env::temp_dir().join(name);
                let made = create_own(&path);
                (path, made)
            }
        };
        made.and_then(|()| path.canonicalize())
            .map(|path| Directory { path, kept: keep.is_some() })
            .map_err(|error| format!("{}: {error}", path.display()))
    }
}

/// Creates a directory that only this user can access.
fn create_own(path: &Path) -> io::Result<()> {
    #[cfg_attr(not(unix), allow(unused_mut))]
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)
}

impl Drop for Directory {
    fn drop(&mut self) {
        if !self.kept {
            // If this fails, the system removes the rest with its other temporary files.
            let _: io::Result<()> = fs::remove_dir_all(&self.path);
        }
    }
}

/// Milliseconds since 1970, like the timestamps in the logs.
fn clock() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

struct Runner<'a> {
    plan: &'a Plan,
    dir: PathBuf,
    shows: &'a mut dyn Presenter,
    tell: Sender<Note>,
    notes: Receiver<Note>,
    children: SortedMap<NodeIndex, Child>,
    looks: SortedMap<NodeIndex, MasterState>,
    /// Counts of each master that were printed last, and when.
    told: SortedMap<NodeIndex, (Counts, Instant)>,
    /// Names of the nodes by id.
    names: SortedMap<String, String>,
    story: PhaseTracker,
    merge: Merge<Item>,
    /// Timestamp of the last log line of each node, for lines without one.
    stamps: SortedMap<NodeIndex, u64>,
    began: u64,
    /// When the last round of jobs was submitted, on both clocks.
    came: Option<(Instant, u64)>,
    /// How many jobs have ended according to the log of the first master, and the timestamp of the last one.
    logged_ends: (u32, u64),
    /// Measured time of the round without help.
    alone: Option<Duration>,
    /// The master that got the last wave, and when the cluster was last busy.
    wave: (NodeIndex, Instant),
    kills: VecDeque<(Duration, NodeIndex)>,
    accepted: Option<u32>,
    /// When all jobs had ended.
    all_ended: Option<Instant>,
    /// Since when everything is done, except that workers of dead masters may still search for another one.
    settled: Option<Instant>,
    /// When the first master died, which has the jobs.
    first_master_died: Option<Instant>,
    troubles: Vec<String>,
    /// Whether standard output is closed.
    closed: bool,
}

impl<'a> Runner<'a> {
    fn new(plan: &'a Plan, dir: PathBuf, shows: &'a mut dyn Presenter) -> Runner<'a> {
        let (tell, notes) = unbounded();
        Runner {
            plan,
            dir,
            shows,
            tell,
            notes,
            children: SortedMap::new(),
            looks: SortedMap::new(),
            told: SortedMap::new(),
            names: SortedMap::new(),
            story: PhaseTracker::new(plan.rule),
            merge: Merge::default(),
            stamps: SortedMap::new(),
            began: clock(),
            came: None,
            logged_ends: (0, 0),
            alone: None,
            wave: (NodeIndex(0), Instant::now()),
            kills: plan.kills.iter().copied().collect(),
            accepted: None,
            all_ended: None,
            settled: None,
            first_master_died: None,
            troubles: Vec::new(),
            closed: false,
        }
    }

    /// Runs the cluster from start to end. Returns whether everything succeeded.
    fn play(mut self, signals: &Receiver<()>) -> Result<bool, Trouble> {
        self.push(Item::Begins { dir: self.dir.clone() });
        for who in self.plan.all() {
            self.start(who)?;
        }
        let started = Instant::now();
        while !self.is_over() {
            let note = select! {
                recv(self.notes) -> note => note.ok(),
                recv(signals) -> _ => {
                    self.say("interrupted");
                    if !self.plan.waves {
                        self.troubles.push("interrupted before all jobs had ended".to_owned());
                    }
                    break;
                }
                default(TURN) => None,
            };
            // Process all pending messages at once, so that the output is up to date.
            for note in note.into_iter().chain(self.notes.clone().try_iter()) {
                self.handle(note)?;
            }
            if self.came.is_none() {
                let missing = self.missing();
                if missing.is_empty() {
                    self.push(Item::Ready);
                    self.plan.masters().for_each(|master| self.print_counts(master));
                    self.submit_round()?;
                } else if started.elapsed() >= READY {
                    self.flush(true);
                    let missing = missing.join(", ");
                    return Err(Trouble::Failed(format!("not ready within {} s: {missing}", READY.as_secs())));
                }
            }
            self.next_round()?;
            self.next_wave()?;
            self.kill_due_nodes();
            self.check_workers_home();
            self.flush(false);
        }
        let summary = self.summarise();
        self.handle_remaining()?;
        self.flush(true);
        self.end(signals);
        let fine = if self.plan.waves { self.troubles.is_empty() } else { summary.fine };
        self.push(Item::Ends(Box::new(summary)));
        self.flush(true);
        Ok(fine)
    }

    fn start(&mut self, who: NodeIndex) -> Result<(), Trouble> {
        let name = self.plan.name(who);
        let options = self.plan.options(who, &self.dir);
        let log = self.dir.join(format!("{name}.log"));
        let failed = |error: io::Error| Trouble::Failed(format!("cannot start {name}: {error}"));
        let child = Child::start(who, &options, &log, self.tell.clone()).map_err(failed)?;
        self.children.insert(who, child);
        if self.plan.is_master(who) {
            polling::watch(who, self.plan.address(who), self.tell.clone()).map_err(failed)?;
        }
        Ok(())
    }

    fn handle(&mut self, note: Note) -> Result<(), Trouble> {
        match note {
            Note::Log { who, line } => self.handle_log_line(who, &line),
            Note::Ended { who } => return self.handle_end(who),
            Note::MasterState { who, look: Some(look) } => self.update_state(who, look),
            Note::MasterState { who, look: None } => drop(self.looks.remove(&who)),
            Note::Submitted(Ok(accepted)) => self.accepted = Some(self.accepted.unwrap_or(0) + accepted),
            Note::Submitted(Err(why)) => {
                self.accepted = Some(0);
                let what = format!("cannot submit the jobs: {why}");
                self.say(&what);
                self.troubles.push(what);
            }
        }
        Ok(())
    }

    fn handle_log_line(&mut self, who: NodeIndex, line: &str) {
        let LogLine { at, level, text } = LogLine::parse(line);
        // The nodes log at `debug` level only because of the messages about single jobs. Skip all others of that level.
        if level == "DEBUG" && !text.starts_with("JOB_ENDED") && !text.starts_with("attempt ") {
            return;
        }
        if let Some(child) = self.children.get_mut(&who) {
            child.logged(line);
        }
        let at = at.or_else(|| self.stamps.get(&who).copied()).unwrap_or_else(clock);
        self.stamps.insert(who, at);
        if who == NodeIndex(0) && text.starts_with("JOB_ENDED") {
            self.logged_ends = (self.logged_ends.0.saturating_add(1), at);
        }
        let phase = if self.plan.is_master(who) { self.story.line(who, &text, at) } else { None };
        // Remove the counts in this text, since more recent ones are printed separately.
        let text = without_counts(&text).to_owned();
        if let Some(phase) = phase {
            self.merge.push(at, who.0, Item::Phase { phase, who, text: text.clone() });
        }
        self.merge.push(at, who.0, Item::Log { who, level, text });
    }

    /// Handles the end of a node, whether planned or not.
    fn handle_end(&mut self, who: NodeIndex) -> Result<(), Trouble> {
        let Some(child) = self.children.remove(&who) else { return Ok(()) };
        self.looks.remove(&who);
        self.story.ended(who);
        let name = self.plan.name(who);
        let told = child.told;
        let (status, last) = child.bury();
        if who == NodeIndex(0) {
            self.first_master_died = Some(Instant::now());
        }
        if told {
            return Ok(());
        }
        if self.came.is_none() && status.and_then(|status| status.code()) == Some(i32::from(exit::PORT_TAKEN)) {
            return Err(Trouble::PortTaken(format!("{name}: {}", last.last().map_or("port taken", String::as_str))));
        }
        let what = format!("{name} ended unexpectedly: {}", how(status));
        let mut text = format!("{what}; the end of its log:");
        for line in last.iter() {
            text += &format!("\n      {line}");
        }
        self.say(&text);
        self.troubles.push(what);
        Ok(())
    }

    fn update_state(&mut self, who: NodeIndex, look: MasterState) {
        if !self.children.contains_key(&who) {
            return;
        }
        self.names.entry(look.id.to_string()).or_insert_with(|| self.plan.name(who));
        for worker in &look.workers {
            if !self.names.contains_key(worker.worker.as_str())
                && let Some(known) = self.plan.workers().find(|known| self.plan.name(*known) == worker.name)
            {
                self.names.insert(worker.worker.to_string(), worker.name.clone());
                self.story.belongs(worker.worker.as_str(), self.plan.home(known));
            }
        }
        let counts = look.counts;
        let moved = self.told.get(&who).is_none_or(|(before, _)| before.places() != counts.places());
        if who == NodeIndex(0) && moved && counts.borrowed > 0 {
            self.push(Item::Borrows(look.loans.clone()));
        }
        self.looks.insert(who, look);
        let waited = self.told.get(&who).is_some_and(|(_, when)| when.elapsed() >= COUNTS_EVERY);
        if self.came.is_some() && (moved || waited) {
            self.print_counts(who);
        }
        let jobs = self.plan.all_jobs();
        let have_ended = self.accepted == Some(jobs) && counts.done + counts.failed >= jobs.into();
        if who == NodeIndex(0) && self.all_ended.is_none() && have_ended {
            self.all_ended = Some(Instant::now());
            self.plan.masters().for_each(|master| self.print_counts(master));
        }
    }

    /// Prints the counts of a master if they have changed.
    fn print_counts(&mut self, who: NodeIndex) {
        let Some(counts) = self.looks.get(&who).map(|look| look.counts) else { return };
        if self.told.get(&who).is_none_or(|(before, _)| *before != counts) {
            self.told.insert(who, (counts, Instant::now()));
            self.push(Item::Counts { who, counts });
        }
    }

    /// Replaces ids by names in a text.
    fn named(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (id, name) in &self.names {
            if text.contains(id.as_str()) {
                text = text.replace(id.as_str(), name);
            }
            let short = format!("({})", id.get(..8).unwrap_or(id));
            if text.contains(&short) {
                text = text.replace(&short, &format!("({name})"));
            }
        }
        text
    }

    /// What is missing until all masters see each other and all workers are at their own master. Empty when all is
    /// ready.
    fn missing(&self) -> Vec<String> {
        let count = self.plan.masters().count();
        let of_master = |master: NodeIndex| {
            let name = self.plan.name(master);
            let Some(MasterState { members, alive, .. }) = self.looks.get(&master) else {
                return Some(format!("{name} does not answer"));
            };
            let others = count - 1;
            (*members != count || *alive < others)
                .then(|| format!("{name} sees {alive} of {others} other masters, {members} of {count} members"))
        };
        let away = self.plan.workers().filter(|worker| !self.is_home(*worker));
        let away = away.map(|worker| format!("{} has not registered", self.plan.name(worker)));
        self.plan.masters().filter_map(of_master).chain(away).collect()
    }

    /// Whether a worker is registered with its own master only. If that master is dead, any other one counts.
    fn is_home(&self, worker: NodeIndex) -> bool {
        let name = self.plan.name(worker);
        let home = self.plan.home(worker);
        let lives = self.children.contains_key(&home);
        let mut places = 0;
        let mut well = true;
        for (master, look) in &self.looks {
            for present in look.workers.iter().filter(|present| present.name == name) {
                places += 1;
                let is_own = present.owner.is_none();
                well &= present.status != WorkerState::Away && (!lives || (*master == home && is_own));
            }
        }
        places == 1 && well
    }

    /// Running workers that are not at their own master: first those whose master is running, then those whose master
    /// is dead.
    fn away(&self) -> (Vec<String>, Vec<String>) {
        let lives = |worker: &NodeIndex| self.children.contains_key(worker);
        let away = self.plan.workers().filter(lives).filter(|worker| !self.is_home(*worker));
        let (own, orphans): (Vec<NodeIndex>, Vec<NodeIndex>) = away.partition(|worker| lives(&self.plan.home(*worker)));
        let names = |workers: Vec<NodeIndex>| workers.into_iter().map(|worker| self.plan.name(worker)).collect();
        (names(own), names(orphans))
    }

    /// Whether a master still has a lent worker.
    fn is_lending(&self) -> bool {
        self.looks.values().any(|look| look.counts.lent > 0)
    }

    /// Whether the round that measures the time without help has not ended yet.
    fn is_alone(&self) -> bool {
        self.plan.measures_alone && self.alone.is_none()
    }

    fn submit_round(&mut self) -> Result<(), Trouble> {
        self.push(if self.is_alone() { Item::LocalJobsCome } else { Item::JobsCome });
        self.came = Some((Instant::now(), clock()));
        self.submit_to(NodeIndex(0))
    }

    /// Submits the jobs again when the round without help has ended.
    fn next_round(&mut self) -> Result<(), Trouble> {
        if !self.is_alone() {
            return Ok(());
        }
        let Some(alone) = self.logged_time(self.plan.jobs) else { return Ok(()) };
        self.alone = Some(alone);
        self.submit_round()
    }

    /// Reads from the log how long the last round took, which is more exact than polling. `None` until the log shows
    /// that this many jobs have ended.
    fn logged_time(&self, jobs: u32) -> Option<Duration> {
        let (_, came_at) = self.came?;
        let (ended, last_at) = self.logged_ends;
        (ended >= jobs).then(|| Duration::from_millis(last_at.saturating_sub(came_at)))
    }

    /// Gives the jobs to the next master that answers, once the cluster has been calm for a while.
    fn next_wave(&mut self) -> Result<(), Trouble> {
        if !self.plan.waves || self.came.is_none() {
            return Ok(());
        }
        if self.is_lending() || self.looks.values().any(|look| look.counts.pending > self.plan.capacity.into()) {
            self.wave.1 = Instant::now();
        }
        let next = self.looks.keys().copied().min_by_key(|master| *master <= self.wave.0);
        next.filter(|_| self.wave.1.elapsed() >= BETWEEN_WAVES).map_or(Ok(()), |master| self.submit_to(master))
    }

    fn submit_to(&mut self, master: NodeIndex) -> Result<(), Trouble> {
        let address = self.plan.address(master);
        let tell = self.tell.clone();
        let Plan { jobs, job, waves, .. } = *self.plan;
        if waves {
            self.wave = (master, Instant::now());
            self.say(&format!("{} gets {jobs} jobs", self.plan.name(master)));
        }
        let local = self.is_alone();
        // The receiver may be gone.
        let submit = move || drop(tell.send(Note::Submitted(jobs::submit_all(&address, jobs, job, local))));
        let thread = thread::Builder::new().name("submit".to_owned()).spawn(submit);
        thread.map(drop).map_err(|error| Trouble::Failed(format!("cannot start a thread for the jobs: {error}")))
    }

    fn kill_due_nodes(&mut self) {
        let Some((came, _)) = self.came else { return };
        while let Some((after, who)) = self.kills.front().copied().filter(|(after, _)| came.elapsed() >= *after) {
            self.kills.pop_front();
            let name = self.plan.name(who);
            let Some(child) = self.children.get_mut(&who) else { continue };
            child.kill();
            let what = match (self.plan.is_master(who), who == NodeIndex(0)) {
                (true, true) => "its jobs stay on its disk; its workers will find another master",
                (true, false) if self.plan.rule == Rule::Slots => {
                    "jobs on its slots will be queued again; its workers will find another master"
                }
                (true, false) => "its lent workers stay until their lease ends; the others will find another master",
                (false, _) => "the interrupted job will be queued again",
            };
            self.say(&format!("killing {name}, {} after the jobs were submitted: {what}", super::seconds(after)));
        }
    }

    fn check_workers_home(&mut self) {
        if self.came.is_none() || self.story.at(Phase::Redirected).is_none() {
            return;
        }
        let (own, orphans) = self.away();
        // While it moves between masters, a worker is registered nowhere.
        if !own.is_empty() || !orphans.is_empty() || self.is_lending() {
            return self.story.not_home();
        }
        if let Some(phase) = self.story.all_home(clock()) {
            let living = self.plan.workers().filter(|worker| self.children.contains_key(worker)).count();
            let text = format!("all {living} workers are at home");
            let who = self.looks.keys().next().copied().unwrap_or(NodeIndex(0));
            self.push(Item::Phase { phase, who, text });
        }
    }

    fn is_over(&mut self) -> bool {
        let Some((came, _)) = self.came else { return self.closed || !self.troubles.is_empty() };
        if self.plan.waves {
            return self.closed || self.children.is_empty();
        }
        let (own, orphans) = self.away();
        let done = self.all_ended.is_some() && own.is_empty() && !self.is_lending();
        self.settled = if done { self.settled.or_else(|| Some(Instant::now())) } else { None };
        // The last phases come from the log, which may arrive later than the polled state.
        let told = !self.story.awaits_end();
        let all = self.settled.is_some_and(|since| (orphans.is_empty() && told) || since.elapsed() >= ORPHANS);
        let limit = self.plan.limit.is_some_and(|limit| came.elapsed() >= limit);
        let first_master_died = self.first_master_died.is_some_and(|since| since.elapsed() >= AFTER_FIRST_MASTER);
        let refused = self.accepted == Some(0);
        if all {
            self.report_skipped_kills();
        }
        all || limit || first_master_died || refused || self.closed || self.children.is_empty()
    }

    /// Reports nodes that were to be killed later, because everything is done.
    fn report_skipped_kills(&mut self) {
        for (after, who) in std::mem::take(&mut self.kills) {
            let name = self.plan.name(who);
            let after = super::seconds(after);
            self.say(&format!("not killing {name}: everything was done within {after} after the jobs were submitted"));
        }
    }

    fn summarise(&mut self) -> Summary {
        let accepted = self.accepted.unwrap_or_default();
        let has_jobs = self.children.contains_key(&NodeIndex(0)) && self.came.is_some() && !self.plan.waves;
        let master = has_jobs.then(|| self.plan.address(NodeIndex(0)));
        let tally = master.and_then(|master| jobs::settled_tally(&master, self.all_ended.is_some()).ok());
        let (came, came_at) = self.came.unwrap_or_else(|| (Instant::now(), clock()));
        let by_others = tally.iter().flat_map(|tally| &tally.by);
        let by_others =
            by_others.filter(|(worker, _)| self.story.is_of_another(worker, NodeIndex(0))).map(|(_, count)| count);
        let by_others = by_others.sum();
        let after = |at: u64| Duration::from_millis(at.saturating_sub(came_at));
        let phases = Phase::of(self.plan.rule).iter().filter_map(|phase| Some((*phase, after(self.story.at(*phase)?))));
        let phases = phases.collect();
        let (away, orphans) = self.away();
        if !orphans.is_empty() {
            self.troubles.push(format!("{} lost their master and have not found another one", orphans.join(", ")));
        }
        let jobs = self.plan.all_jobs();
        let polled = self.all_ended.map_or_else(|| came.elapsed(), |ended| ended.saturating_duration_since(came));
        let all_ok = tally.as_ref().is_some_and(|tally| tally.ok == u64::from(jobs) && tally.open == 0);
        if self.children.is_empty() {
            self.troubles.push("no node is running any more".to_owned());
        }
        Summary {
            fine: all_ok && away.is_empty() && self.troubles.is_empty() && accepted == jobs,
            accepted,
            tally,
            by_others,
            took: self.logged_time(jobs).unwrap_or(polled),
            alone: self.alone,
            phases,
            help_after: self.story.between(Phase::Saturated, Phase::Working).map(Duration::from_millis),
            away,
            living: self.children.len(),
            troubles: self.troubles.clone(),
        }
    }

    /// Processes log lines that are still on their way.
    fn handle_remaining(&mut self) -> Result<(), Trouble> {
        let until = Instant::now() + Duration::from_millis(WINDOW);
        while let Ok(note) = self.notes.recv_deadline(until) {
            self.handle(note)?;
        }
        Ok(())
    }

    /// Asks every node to end, and kills those that do not.
    fn end(&mut self, signals: &Receiver<()>) {
        self.children.values_mut().for_each(Child::ask_to_end);
        let until = Instant::now() + END;
        while !self.children.is_empty() {
            let left = until.saturating_duration_since(Instant::now());
            select! {
                recv(self.notes) -> note => {
                    if let Ok(Note::Ended { who }) = note {
                        self.children.remove(&who);
                    }
                }
                recv(signals) -> _ => break,
                default(left) => break,
            }
        }
        // Dropping the remaining nodes kills them.
        self.children.clear();
    }

    fn say(&mut self, text: &str) {
        self.push(Item::Said(text.to_owned()));
    }

    fn push(&mut self, item: Item) {
        self.merge.push(clock(), usize::MAX, item);
    }

    /// Prints items whose delay is over, or with `all`, all items.
    fn flush(&mut self, all: bool) {
        let now = clock();
        while let Some((at, mut item)) = if all { self.merge.rest() } else { self.merge.due(now) } {
            let at = Duration::from_millis(at.saturating_sub(self.began));
            if let Item::Log { text, .. } | Item::Phase { text, .. } | Item::Said(text) = &mut item {
                *text = self.named(text);
            }
            if !self.closed && self.shows.show(self.plan, at, &item).is_err() {
                self.closed = true;
            }
        }
    }
}
