//! A model check of the worker, which explores every interleaving of messages, disconnects, run completions and
//! deadlines.
//!
//! The model has a worker with two slots, a native master with two jobs, and another master with one job.
//!
//! - Links behave like TCP: messages stay in order. A disconnect loses the last messages in each direction, and each
//!   end detects it after reading the rest.
//! - Masters resend jobs that the worker does not list, queue the jobs of a lost worker again, and may stop a job.
//! - Time is abstract: any pending deadline may pass at any moment, so no result depends on durations.
//! - After each step, times, failure counters and link ids are set to fixed values. This keeps the number of states
//!   finite.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{LinkId, Outcome, Output, RunId, StateMachine, WorkerConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, JobId, JobOrder, JobStop, Json, ServerId, ServiceName, StatusAck, Watch, WorkerAlive,
    WorkerStatus, WorkerWelcome,
};
use stateright::{Checker, Model, Property};

use super::master_session::SessionLinkState;
use super::masters::MasterList;
use super::phases::{AttachState, MasterSource};
use super::session::SessionStage;
use super::{WorkerEffect, WorkerMachine, WorkerNotice};

/// The model's clock is fixed at this time.
const NOW: Time = Time::from_micros(1_000_000_000_000);
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(6);
/// An arbitrary time after `NOW`.
const LATER: Time = Time::from_micros(2_000_000_000_000);
const SLOTS: usize = 2;
/// Maximum number of attempts per job.
const ATTEMPTS: u32 = 2;

/// The model's parameters: how many times each kind of fault may occur.
struct WorkerModel {
    disconnects: u8,
    /// How many times the worker may give up on its master.
    failovers: u8,
    /// How many jobs the masters may stop.
    stops: u8,
    /// How many times the worker may resend ALIVE.
    refreshes: u8,
    /// How many times the worker's link may time out while a response is in flight.
    link_timeouts: u8,
}

/// The state of a job at its master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ModelJobState {
    /// The job is waiting to run as this attempt.
    Queued(u32),
    /// The worker has this attempt.
    Sent(u32),
    /// The job's result was recorded.
    Done,
    /// The job was stopped, or has no attempts left.
    GivenUp,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelSessionLink {
    master: usize,
    /// The worker's end is open, or being opened.
    worker_end: bool,
    master_end: bool,
    /// Whether the link is broken, so that only messages already in flight still arrive.
    is_broken: bool,
    /// Whether the master treats this link as the worker's session.
    session: bool,
    up: VecDeque<Body>,
    down: VecDeque<Body>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WorkerModelState {
    worker: WorkerMachine,
    masters: Vec<Vec<ModelJobState>>,
    links: Vec<ModelSessionLink>,
    /// The running jobs, each with its master. A stopped one ends at once.
    runs: BTreeMap<RunId, usize>,
    started: BTreeSet<Attempt>,
    started_twice: bool,
    /// The master whose welcome the worker has read last.
    welcomed_by: Option<usize>,
    /// Whether a job of another master was still running after a welcome.
    served_two_masters: bool,
    budget: (u8, u8, u8, u8, u8),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum WorkerModelAction {
    Accept(usize),
    ReadUp(usize),
    ReadDown(usize),
    Disconnect {
        link: usize,
        up: usize,
        down: usize,
    },
    WorkerDetectsDisconnect(usize),
    MasterDetectsDisconnect(usize),
    Finish(RunId),
    /// The worker reconnects after losing its link, or after trying all masters.
    Reconnect,
    Refresh,
    /// The worker gives up on its master, because the first ALIVE was not answered or the master timed out.
    GiveUp,
    /// The worker closes its link, because a later ALIVE was not answered.
    LinkTimeout,
    /// The master considers the worker lost.
    Lose(usize),
    Stop {
        master: usize,
        job: usize,
    },
}

fn address(master: usize) -> Address {
    format!("10.0.0.{}:9101", master + 1).parse().unwrap()
}

fn attempt(master: usize, job: usize, attempt: u32) -> Attempt {
    Attempt { job_id: JobId::new(format!("m{master}-1-{job}")).unwrap(), attempt }
}

/// Parses the master index and the job index from an attempt's job id.
fn parts(attempt: &Attempt) -> (usize, usize) {
    let mut digits = attempt.job_id.as_str().chars().filter_map(|c| c.to_digit(10)).map(|digit| digit as usize);
    let master = digits.next().unwrap();
    let _ = digits.next();
    let job = digits.next().unwrap();
    (master, job)
}

impl WorkerModelState {
    fn new(model: &WorkerModel) -> WorkerModelState {
        let config = WorkerConfig { masters: vec![address(0), address(1)], slots: SLOTS as u32, grace: TIMEOUT };
        let me = ServerId::new("W").unwrap();
        let mut world = WorkerModelState {
            worker: WorkerMachine::new(config, me, "w".to_owned(), INTERVAL, TIMEOUT, 0, NOW),
            masters: vec![vec![ModelJobState::Queued(1); 2], vec![ModelJobState::Queued(1)]],
            links: Vec::new(),
            runs: BTreeMap::new(),
            started: BTreeSet::new(),
            started_twice: false,
            welcomed_by: None,
            served_two_masters: false,
            budget: (model.disconnects, model.failovers, model.stops, model.refreshes, model.link_timeouts),
        };
        world.worker.tick(NOW);
        world.settle();
        world
    }

    fn worker_link(&self) -> LinkId {
        LinkOwner::Worker.link(0)
    }

    fn session_of(&mut self, master: usize) -> Option<&mut ModelSessionLink> {
        self.links.iter_mut().find(|link| link.master == master && link.session)
    }

    /// Applies the worker's effects, and normalises the state that does not affect behaviour.
    fn settle(&mut self) {
        self.worker.check_invariants();
        while let Some(effect) = self.worker.poll_effect() {
            match effect {
                WorkerEffect::Output(Output::Open { address: called, .. }) => {
                    let master = (0..self.masters.len()).find(|master| address(*master) == called).unwrap();
                    assert!(self.links.iter().all(|link| !link.worker_end), "one session link at a time");
                    let up = VecDeque::new();
                    let down = VecDeque::new();
                    let ends = (true, false);
                    let link = ModelSessionLink {
                        master,
                        worker_end: ends.0,
                        master_end: ends.1,
                        is_broken: false,
                        session: false,
                        up,
                        down,
                    };
                    self.links.push(link);
                }
                WorkerEffect::Close { .. } => {
                    let link = self.links.iter_mut().find(|link| link.worker_end).unwrap();
                    link.worker_end = false;
                    link.is_broken = true;
                    link.down.clear();
                }
                WorkerEffect::Output(Output::Send { message, .. }) => {
                    let link = self.links.iter_mut().find(|link| link.worker_end).unwrap();
                    if !link.is_broken {
                        link.up.push_back(message.body);
                    }
                }
                WorkerEffect::Notice(WorkerNotice::Start(run)) => {
                    let attempt = run.attempt.expect("only jobs are ordered here");
                    let (master, _) = parts(&attempt);
                    self.started_twice |= !self.started.insert(attempt);
                    self.runs.insert(run.run, master);
                }
                WorkerEffect::Output(Output::StopRun { run }) => {
                    self.runs.remove(&run).expect("only what runs is stopped, and once");
                    let outcome =
                        Outcome::Failed { detail: String::new(), result: None, retry: true, cause: Cause::Other };
                    self.worker.finished(run, outcome, NOW);
                }
                WorkerEffect::Notice(
                    WorkerNotice::Watch(_)
                    | WorkerNotice::Unwatch(_)
                    | WorkerNotice::AcceptedBy(_)
                    | WorkerNotice::MasterPushes(_),
                )
                | WorkerEffect::Event { .. } => {}
                WorkerEffect::Decision { .. } | WorkerEffect::Output(Output::Log { .. }) => {}
                _ => panic!("{effect:?}"),
            }
        }
        self.links.retain(|link| link.worker_end || link.master_end);
        self.normalise_times();
    }

    fn normalise_times(&mut self) {
        let worker = &mut self.worker;
        worker.rng = Rng::new(0);
        worker.next_link = 0;
        worker.reason = String::new();
        if let MasterSource::List(MasterList { failed_rounds, .. }) = &mut worker.source {
            *failed_rounds = 0;
        }
        let session = match &mut worker.attachment {
            AttachState::Detached { due } => {
                *due = LATER;
                return;
            }
            AttachState::Attached(session) => session,
            place => panic!("{place:?}"),
        };
        session.last_received = NOW;
        session.drops = 0;
        session.unanswered = 0;
        session.alive_sent_at = None;
        session.rtt = None;
        session.disconnected_since = session.disconnected_since.map(|_| NOW);
        match &mut session.connection {
            SessionLinkState::Down { due } => *due = LATER,
            SessionLinkState::Connecting { link, since } => (*link, *since) = (LinkOwner::Worker.link(0), NOW),
            SessionLinkState::Up { link, since, stage } => {
                *link = LinkOwner::Worker.link(0);
                *since = NOW;
                match stage {
                    SessionStage::AliveSent { until } => *until = LATER,
                    SessionStage::Native { refresh, answer_due } => {
                        (*refresh, *answer_due) = (LATER, answer_due.map(|_| LATER))
                    }
                    stage => panic!("{stage:?}"),
                }
            }
        }
        if session.link().is_some() {
            worker.next_link = 1;
        }
    }

    /// Expires the deadline at which the worker gives up on its master. Returns false if there is none.
    fn force_give_up(&mut self) -> bool {
        let AttachState::Attached(session) = &mut self.worker.attachment else { return false };
        match &mut session.connection {
            SessionLinkState::Up { stage: SessionStage::AliveSent { until }, .. } if !session.joined => *until = NOW,
            _ if session.joined && session.disconnected_since.is_some() => {
                session.disconnected_since = Some(NOW - lost_after(TIMEOUT))
            }
            _ => return false,
        }
        true
    }

    fn may_give_up(&self) -> bool {
        let AttachState::Attached(session) = &self.worker.attachment else { return false };
        match &session.connection {
            SessionLinkState::Up { stage: SessionStage::AliveSent { .. }, .. } if !session.joined => true,
            _ => session.joined && session.disconnected_since.is_some() || self.may_time_out(),
        }
    }

    /// Expires the deadline at which the worker's link times out. Returns false if there is none.
    fn force_link_timeout(&mut self) -> bool {
        let AttachState::Attached(session) = &mut self.worker.attachment else { return false };
        match &mut session.connection {
            SessionLinkState::Up { stage: SessionStage::AliveSent { until }, .. } if session.joined => *until = NOW,
            SessionLinkState::Up { stage: SessionStage::Native { answer_due: Some(late), .. }, .. } => *late = NOW,
            _ => return false,
        }
        true
    }

    fn may_time_out(&self) -> bool {
        self.clone().force_link_timeout()
    }

    fn may_reconnect(&self) -> bool {
        match &self.worker.attachment {
            AttachState::Detached { .. } => true,
            AttachState::Attached(session) => matches!(session.connection, SessionLinkState::Down { .. }),
            _ => false,
        }
    }

    fn may_refresh(&self) -> bool {
        let AttachState::Attached(session) = &self.worker.attachment else { return false };
        matches!(session.connection, SessionLinkState::Up { stage: SessionStage::Native { answer_due: None, .. }, .. })
    }

    fn force_reconnect(&mut self) -> bool {
        match &mut self.worker.attachment {
            AttachState::Detached { due } => *due = NOW,
            AttachState::Attached(session) => match &mut session.connection {
                SessionLinkState::Down { due } => *due = NOW,
                _ => return false,
            },
            _ => return false,
        }
        true
    }

    fn force_refresh(&mut self) -> bool {
        if let AttachState::Attached(session) = &mut self.worker.attachment
            && let SessionLinkState::Up { stage: SessionStage::Native { refresh, answer_due: None }, .. } =
                &mut session.connection
        {
            *refresh = NOW;
            return true;
        }
        false
    }

    /// Makes a master handle the next message from the worker.
    fn master_reads(&mut self, at: usize) {
        let master = self.links[at].master;
        match self.links[at].up.pop_front().unwrap() {
            Body::WorkerAlive(alive) => {
                for (other, link) in self.links.iter_mut().enumerate() {
                    if link.master == master {
                        link.session = other == at;
                    }
                }
                self.welcome(at, &alive);
            }
            Body::WorkerStatus(status) => {
                let WorkerStatus { attempt: Some(named), ok, .. } = *status else { panic!("{status:?}") };
                let (owner, job) = parts(&named);
                assert_eq!(owner, master, "results go to the master that gave the job");
                let state = &mut self.masters[master][job];
                if *state == ModelJobState::Sent(named.attempt) {
                    *state = if ok { ModelJobState::Done } else { ModelJobState::next(named.attempt) };
                }
                let ack = StatusAck { worker: None, attempt: Some(named) };
                self.send(at, Body::StatusAck(Box::new(ack)));
                self.push_jobs(master);
            }
            body => panic!("{body:?}"),
        }
    }

    fn welcome(&mut self, at: usize, alive: &WorkerAlive) {
        let master = self.links[at].master;
        let named = &alive.native.as_ref().expect("a native worker says what it holds").jobs;
        let wanted = |one: &Attempt| {
            let (owner, job) = parts(one);
            owner == master && self.masters[master][job] == ModelJobState::Sent(one.attempt)
        };
        let drop = named.iter().filter(|one| !wanted(one)).cloned().collect();
        let server_id = ServerId::new(format!("M{master}")).unwrap();
        let name = format!("m{master}");
        let failover = Vec::new();
        let open = None;
        let terms = None;
        let welcome = WorkerWelcome {
            protocol: mutirao_wire::Protocol::OWN,
            server_id,
            name,
            timeout: TIMEOUT,
            failover,
            drop,
            open,
            terms,
        };
        let sent = self.masters[master].iter().enumerate().filter_map(|(job, state)| match state {
            ModelJobState::Sent(number) => Some(attempt(master, job, *number)),
            _ => None,
        });
        let missing: Vec<Attempt> = sent.filter(|one| !named.contains(one)).collect();
        self.send(at, Body::WorkerWelcome(Box::new(welcome)));
        for one in missing {
            self.send(at, order(one));
        }
        self.push_jobs(master);
    }

    fn push_jobs(&mut self, master: usize) {
        if self.session_of(master).is_none() {
            return;
        }
        for job in 0..self.masters[master].len() {
            let busy = self.masters[master].iter().filter(|state| matches!(state, ModelJobState::Sent(_))).count();
            if let (ModelJobState::Queued(number), true) = (self.masters[master][job], busy < SLOTS) {
                self.masters[master][job] = ModelJobState::Sent(number);
                let at = self.links.iter().position(|link| link.master == master && link.session).unwrap();
                self.send(at, order(attempt(master, job, number)));
            }
        }
    }

    fn send(&mut self, at: usize, body: Body) {
        if !self.links[at].is_broken {
            self.links[at].down.push_back(body);
        }
    }

    fn worker_reads(&mut self, at: usize) {
        let body = self.links[at].down.pop_front().unwrap();
        let welcome = matches!(body, Body::WorkerWelcome(_));
        let master = self.links[at].master;
        assert!(self.worker.on_message(self.worker_link(), None, body, NOW));
        self.settle();
        if welcome {
            self.welcomed_by = Some(master);
        }
        self.served_two_masters |= self.runs.values().any(|master| Some(*master) != self.welcomed_by);
    }

    fn actions(&self) -> Vec<WorkerModelAction> {
        let mut actions = Vec::new();
        for (at, link) in self.links.iter().enumerate() {
            if link.worker_end && !link.master_end && !link.is_broken {
                actions.push(WorkerModelAction::Accept(at));
            }
            if link.master_end && !link.up.is_empty() {
                actions.push(WorkerModelAction::ReadUp(at));
            }
            if link.worker_end && !link.down.is_empty() {
                actions.push(WorkerModelAction::ReadDown(at));
            }
            if link.worker_end && link.master_end && !link.is_broken && self.budget.0 > 0 {
                for up in 0..=link.up.len() {
                    actions.extend((0..=link.down.len()).map(|down| WorkerModelAction::Disconnect {
                        link: at,
                        up,
                        down,
                    }));
                }
            }
            if link.is_broken && link.worker_end && link.down.is_empty() {
                actions.push(WorkerModelAction::WorkerDetectsDisconnect(at));
            }
            if link.is_broken && link.master_end && link.up.is_empty() {
                actions.push(WorkerModelAction::MasterDetectsDisconnect(at));
            }
        }
        actions.extend(self.runs.keys().map(|run| WorkerModelAction::Finish(*run)));
        if self.may_reconnect() {
            actions.push(WorkerModelAction::Reconnect);
        }
        if self.budget.3 > 0 && self.may_refresh() {
            actions.push(WorkerModelAction::Refresh);
        }
        if self.budget.1 > 0 && self.may_give_up() {
            actions.push(WorkerModelAction::GiveUp);
        }
        if self.budget.4 > 0 && self.may_time_out() {
            actions.push(WorkerModelAction::LinkTimeout);
        }
        for (master, jobs) in self.masters.iter().enumerate() {
            let away = !self.links.iter().any(|link| link.master == master && link.session);
            for (job, state) in jobs.iter().enumerate() {
                if matches!(state, ModelJobState::Sent(_)) {
                    if away && !actions.contains(&WorkerModelAction::Lose(master)) {
                        actions.push(WorkerModelAction::Lose(master));
                    }
                    if !away && self.budget.2 > 0 {
                        actions.push(WorkerModelAction::Stop { master, job });
                    }
                }
            }
        }
        actions
    }

    fn act(&mut self, action: WorkerModelAction) {
        match action {
            WorkerModelAction::Accept(at) => {
                self.links[at].master_end = true;
                self.worker.on_opened(self.worker_link(), NOW);
            }
            WorkerModelAction::ReadUp(at) => self.master_reads(at),
            WorkerModelAction::ReadDown(at) => self.worker_reads(at),
            WorkerModelAction::Disconnect { link, up, down } => {
                self.budget.0 -= 1;
                let link = &mut self.links[link];
                link.is_broken = true;
                link.up.truncate(up);
                link.down.truncate(down);
            }
            WorkerModelAction::WorkerDetectsDisconnect(at) => {
                self.links[at].worker_end = false;
                self.worker.on_closed(self.worker_link(), "cut", NOW);
            }
            WorkerModelAction::MasterDetectsDisconnect(at) => {
                self.links[at].master_end = false;
                self.links[at].session = false;
                self.links[at].down.clear();
                if self.links[at].worker_end {
                    // The worker has not detected the disconnect yet.
                    self.links[at].is_broken = true;
                }
            }
            WorkerModelAction::Finish(run) => {
                self.runs.remove(&run);
                self.worker.finished(run, Outcome::Ok(Json::null()), NOW);
            }
            WorkerModelAction::Reconnect => {
                self.force_reconnect();
                self.worker.tick(NOW);
            }
            WorkerModelAction::Refresh => {
                self.budget.3 -= 1;
                self.force_refresh();
                self.worker.tick(NOW);
            }
            WorkerModelAction::GiveUp => {
                self.budget.1 -= 1;
                // A reconnect would get no answer either, so let the link time out and then give up on the master.
                if self.force_link_timeout() {
                    self.worker.tick(NOW);
                }
                self.force_give_up();
                self.worker.tick(NOW);
            }
            WorkerModelAction::LinkTimeout => {
                self.budget.4 -= 1;
                self.force_link_timeout();
                self.worker.tick(NOW);
            }
            WorkerModelAction::Lose(master) => {
                for state in &mut self.masters[master] {
                    if let ModelJobState::Sent(number) = *state {
                        *state = ModelJobState::next(number);
                    }
                }
            }
            WorkerModelAction::Stop { master, job } => {
                self.budget.2 -= 1;
                let ModelJobState::Sent(number) = self.masters[master][job] else { unreachable!() };
                self.masters[master][job] = ModelJobState::GivenUp;
                let at = self.links.iter().position(|link| link.master == master && link.session).unwrap();
                let stop = JobStop { attempt: attempt(master, job, number), reason: "cancelled".to_owned() };
                self.send(at, Body::JobStop(Box::new(stop)));
            }
        }
        self.settle();
    }

    /// Lets everything settle without further faults: all messages arrive, links open, and runs end. Returns whether
    /// every result is acknowledged, nothing is running, and the worker's master has no unfinished jobs.
    fn recovers(&self) -> bool {
        let mut world = self.clone();
        world.budget = (0, 0, 0, 1, 0);
        for _ in 0..200 {
            let actions = world.actions();
            let useful = |action: &&WorkerModelAction| {
                !matches!(action, WorkerModelAction::Refresh | WorkerModelAction::Lose(_))
            };
            // If the master's latest ALIVE came from an old link, it ignores the new link until the next ALIVE.
            let Some(action) =
                actions.iter().find(useful).or(actions.iter().find(|one| **one == WorkerModelAction::Refresh))
            else {
                break;
            };
            world.act(action.clone());
        }
        let AttachState::Attached(session) = &world.worker.attachment else { return false };
        let master = (0..world.masters.len()).find(|master| address(*master) == session.address).unwrap();
        let ended = |state: &ModelJobState| matches!(state, ModelJobState::Done | ModelJobState::GivenUp);
        session.joined
            && world.runs.is_empty()
            && world.worker.jobs.is_idle()
            && world.masters[master].iter().all(ended)
            && world.links.len() == 1
    }
}

impl ModelJobState {
    /// The state after a failed attempt.
    fn next(attempt: u32) -> ModelJobState {
        if attempt < ATTEMPTS { ModelJobState::Queued(attempt + 1) } else { ModelJobState::GivenUp }
    }
}

fn order(attempt: Attempt) -> Body {
    let service = ServiceName::new("sleep").unwrap();
    let method = ServiceName::run();
    let params = Json::null();
    let timeout = TIMEOUT;
    Body::Job(
        JobOrder { attempt, call: false, service, method, params, timeout, output: Watch::No, files: None }.into(),
    )
}

impl Model for WorkerModel {
    type State = WorkerModelState;
    type Action = WorkerModelAction;

    fn init_states(&self) -> Vec<WorkerModelState> {
        vec![WorkerModelState::new(self)]
    }

    fn actions(&self, world: &WorkerModelState, actions: &mut Vec<WorkerModelAction>) {
        actions.extend(world.actions());
    }

    fn next_state(&self, world: &WorkerModelState, action: WorkerModelAction) -> Option<WorkerModelState> {
        let mut next = world.clone();
        next.act(action);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<WorkerModel>> {
        vec![
            Property::always("no attempt is started twice", |_, world: &WorkerModelState| !world.started_twice),
            Property::always("never more than the slots run", |_, world: &WorkerModelState| world.runs.len() <= SLOTS),
            Property::always("never the work of two masters", |_, world: &WorkerModelState| !world.served_two_masters),
            Property::always(
                "every result is acknowledged, or its attempt was given up",
                |_, world: &WorkerModelState| world.recovers(),
            ),
            Property::sometimes("all jobs of one master are done", |_, world: &WorkerModelState| {
                world.masters.iter().any(|jobs| jobs.iter().all(|state| *state == ModelJobState::Done))
            }),
            Property::sometimes(
                "a job runs while its link is gone",
                |model: &WorkerModel, world: &WorkerModelState| {
                    model.disconnects == 0
                        || (!world.runs.is_empty()
                            && !world.links.iter().any(|link| link.worker_end && link.master_end))
                },
            ),
            Property::sometimes("a second attempt is begun", |model: &WorkerModel, world: &WorkerModelState| {
                model.disconnects == 0 || world.started.iter().any(|attempt| attempt.attempt == 2)
            }),
            Property::sometimes(
                "another master takes the worker after it began a job",
                |model: &WorkerModel, world: &WorkerModelState| {
                    model.failovers == 0 || (world.welcomed_by == Some(1) && !world.started.is_empty())
                },
            ),
        ]
    }
}

/// Checks all states, and prints how many there are.
fn check(model: WorkerModel) {
    let checker = model.checker().spawn_bfs().join();
    println!(
        "{} states, {} with repetitions, depth {}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_two_disconnects() {
    check(WorkerModel { disconnects: 2, failovers: 0, stops: 0, refreshes: 0, link_timeouts: 0 });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_disconnect_and_a_failover() {
    check(WorkerModel { disconnects: 1, failovers: 1, stops: 0, refreshes: 0, link_timeouts: 0 });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_the_first_master_takes_the_worker_back() {
    check(WorkerModel { disconnects: 0, failovers: 2, stops: 0, refreshes: 2, link_timeouts: 0 });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_disconnect_a_failover_a_refresh_and_a_stop() {
    check(WorkerModel { disconnects: 1, failovers: 1, stops: 1, refreshes: 1, link_timeouts: 0 });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_the_worker_abandons_working_links() {
    check(WorkerModel { disconnects: 1, failovers: 0, stops: 0, refreshes: 1, link_timeouts: 2 });
}
