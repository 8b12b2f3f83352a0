//! Tests the lock state machine (a *candidate* for the lease): alone with scripted answers, and as several candidates
//! with watchdogs against a model of the ledger and a lossy network.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, Lease, LeaseAction};
use proptest::prelude::*;

use super::limits::{StopDeadlines, default_grace};
use super::requests::CandidateRequest;
use super::schedule::TickSchedule;
use super::state_machine::LockCandidate;
use super::{
    CandidateAnswer, CandidateConfig, CandidateInput, CandidateOutput, ClockPair, CommandEnd, MissedRunPolicy,
    ProcessExit,
};

const TTL: Duration = Duration::from_secs(10);

fn at(ms: u64) -> ClockPair {
    ClockPair { at: Time::from_micros(ms * 1000), unix: Duration::from_secs(1_000_000) + Duration::from_millis(ms) }
}

fn config(holder: &str, every: Option<u64>) -> CandidateConfig {
    CandidateConfig {
        name: "job".to_owned(),
        ttl: TTL,
        grace: default_grace(TTL),
        holder: holder.to_owned(),
        timetable: every.map(|every| (TickSchedule::Every(every), MissedRunPolicy::Run)),
        wait: None,
    }
}

/// A candidate with one node, and a record of its actions.
struct CandidateBench {
    candidate: LockCandidate,
    requests: Vec<CandidateRequest>,
    others: Vec<CandidateOutput>,
}

impl CandidateBench {
    fn new(every: Option<u64>, nodes: &[&str]) -> CandidateBench {
        CandidateBench::of(config("me", every), nodes)
    }

    /// A candidate with a time limit.
    fn limited(ms: u64, nodes: &[&str]) -> CandidateBench {
        CandidateBench::of(CandidateConfig { wait: Some(Duration::from_millis(ms)), ..config("me", None) }, nodes)
    }

    fn of(plan: CandidateConfig, nodes: &[&str]) -> CandidateBench {
        let nodes = nodes.iter().map(|node| node.parse().unwrap()).collect();
        let candidate = LockCandidate::new(plan, nodes, at(0));
        let mut bench = CandidateBench { candidate, requests: Vec::new(), others: Vec::new() };
        bench.feed(CandidateInput::Wake, 0);
        bench
    }

    fn feed(&mut self, input: CandidateInput, ms: u64) {
        self.candidate.handle(input, at(ms));
        while let Some(output) = self.candidate.poll_output() {
            match output {
                CandidateOutput::Ask(request) => self.requests.push(request),
                other => self.others.push(other),
            }
        }
    }

    /// Lease requests since the last call, with their numbers.
    fn take_requests(&mut self) -> Vec<(u64, LeaseAction)> {
        let requests = std::mem::take(&mut self.requests).into_iter();
        requests
            .filter_map(|question| match question.body {
                Body::Lease(request) => Some((question.id, request.action)),
                _ => None,
            })
            .collect()
    }

    fn take_one_request(&mut self) -> (u64, LeaseAction) {
        let mut asked = self.take_requests();
        assert_eq!(asked.len(), 1, "{asked:?}");
        asked.remove(0)
    }

    fn answer(&mut self, request_id: u64, answer: CandidateAnswer, ms: u64) {
        self.feed(CandidateInput::Answered { request_id, answer }, ms);
    }

    fn others(&mut self) -> Vec<CandidateOutput> {
        std::mem::take(&mut self.others).into_iter().filter(|it| !matches!(it, CandidateOutput::Print(_))).collect()
    }

    fn messages(&self) -> Vec<&str> {
        self.others
            .iter()
            .filter_map(|it| if let CandidateOutput::Print(text) = it { Some(text.as_str()) } else { None })
            .collect()
    }

    /// A candidate that has held the lease since time 0, with fence 7, and runs the command.
    fn running() -> CandidateBench {
        let mut bench = CandidateBench::new(None, &["a:1"]);
        let (ask, _) = bench.take_one_request();
        bench.answer(ask, lease("me-0", 7, 0), 1);
        assert!(matches!(bench.others()[..], [CandidateOutput::Start { run: 1, fence: 7, tick: None, .. }]));
        bench
    }

    fn deadline(&self, ms: u64) -> u64 {
        self.candidate.deadline(at(ms)).map_or(u64::MAX, |at| at.as_micros().div_ceil(1000))
    }
}

fn lease(holder: &str, fence: u64, tick: u64) -> CandidateAnswer {
    CandidateAnswer::Lease(Lease { name: "job".to_owned(), holder: Some(holder.to_owned()), fence, ttl: TTL, tick })
}

fn refused(code: ErrorCode) -> CandidateAnswer {
    CandidateAnswer::Refused(code, "why".to_owned())
}

fn no_answer() -> CandidateAnswer {
    CandidateAnswer::Failed("nobody listens".to_owned())
}

#[test]
fn a_limited_wait_ends_with_the_answer_of_the_master_or_shortly_after_the_limit() {
    for is_answered in [true, false] {
        let mut bench = CandidateBench::limited(5000, &["a:1"]);
        for (now, expected) in [(5, 4000), (4005, 995)] {
            let (ask, _) = bench.take_one_request();
            bench.answer(ask, refused(ErrorCode::Held), now);
            let Body::Lease(request) = &bench.requests.last().unwrap().body else { panic!("it does not ask") };
            assert!(matches!(request.action, LeaseAction::Acquire { wait, .. } if wait.as_millis() == expected));
        }
        let (ask, _) = bench.take_one_request();
        assert_eq!((bench.others(), bench.deadline(4005)), (vec![], 5100));
        if is_answered {
            bench.answer(ask, refused(ErrorCode::Held), 5000)
        } else {
            bench.feed(CandidateInput::Wake, 5100)
        }
        assert_eq!((bench.others(), bench.take_requests()), (vec![CandidateOutput::Exit(75)], vec![]));
    }
}

#[test]
fn one_try_gets_past_a_silent_master_and_silence_is_a_failure() {
    let mut bench = CandidateBench::limited(0, &["a:1", "b:2"]);
    bench.take_one_request();
    bench.feed(CandidateInput::Wake, 500);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 510);
    bench.feed(CandidateInput::Wake, 3000);
    assert!(matches!(bench.others()[..], [CandidateOutput::Start { .. }]), "the limit does not concern the command");
    let mut bench = CandidateBench::limited(0, &["a:1"]);
    bench.feed(CandidateInput::Wake, 2000);
    assert_eq!(bench.others(), [CandidateOutput::Exit(1)]);
}

#[test]
fn timing_out_after_a_lost_lease_is_a_failure() {
    let mut bench = CandidateBench::limited(0, &["a:1"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 1);
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Stopped }, 3000);
    let (ask, _) = bench.take_requests().pop().unwrap();
    bench.answer(ask, refused(ErrorCode::Held), 3001);
    assert!(matches!(bench.others()[..], [CandidateOutput::Start { .. }, CandidateOutput::Exit(1)]));
}

#[test]
fn a_failed_start_is_fatal_unless_the_lease_ran_out_first() {
    for (now, acquires_again) in [(100, false), (6500, true)] {
        let mut bench = CandidateBench::running();
        bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::NotStarted("refused".to_owned()) }, now);
        let asked = bench.take_requests();
        let acquires = asked.iter().any(|(_, action)| matches!(action, LeaseAction::Acquire { .. }));
        assert_eq!(acquires, acquires_again, "{asked:?}");
    }
}

#[test]
fn a_waiting_candidate_names_the_holder_once_and_waits_at_the_node() {
    let mut bench = CandidateBench::new(None, &["a:1"]);
    let (ask, action) = bench.take_one_request();
    assert_eq!(action, LeaseAction::Acquire { holder: "me-0".to_owned(), ttl: TTL, wait: Duration::ZERO });
    bench.answer(ask, refused(ErrorCode::Held), 5);
    for round in 0..3 {
        let (ask, action) = bench.take_one_request();
        assert!(matches!(action, LeaseAction::Acquire { ref holder, wait, .. } if holder == "me-0" && !wait.is_zero()));
        bench.answer(ask, refused(ErrorCode::Held), 4000 * (round + 1));
    }
    assert_eq!(bench.messages(), ["waiting: why"]);
    // If a node refuses at once instead of waiting for the lease, it is asked again only after a pause.
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, refused(ErrorCode::Held), 12_001);
    assert_eq!(bench.take_requests(), []);
    assert!(bench.deadline(12_001) >= 12_400);
    bench.feed(CandidateInput::Signal { signal: 2, delivered: false }, 12_002);
    assert_eq!(bench.others(), [CandidateOutput::Exit(130)]);
}

#[test]
fn a_late_grant_is_renewed_before_the_command_starts() {
    let mut bench = CandidateBench::new(None, &["a:1"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 9000);
    let (ask, action) = bench.take_one_request();
    assert_eq!((action, bench.others()), (LeaseAction::Renew { holder: "me-0".to_owned(), fence: 7 }, vec![]));
    bench.answer(ask, lease("me-0", 7, 0), 9100);
    let [CandidateOutput::Start { limits, .. }] = bench.others()[..] else { panic!("it is not started") };
    assert_eq!(limits.kill_at, at(9000 + 7500).at, "from when the renewal was sent");
}

#[test]
fn renewals_go_to_one_node_after_another_under_the_same_holder_and_fence() {
    let mut bench = CandidateBench::new(None, &["a:1", "b:2"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 1);
    bench.others();
    bench.feed(CandidateInput::Wake, 3334);
    let (first, _) = bench.take_one_request();
    bench.answer(first, no_answer(), 3340);
    let (second, action) = bench.take_one_request();
    assert_eq!(action, LeaseAction::Renew { holder: "me-0".to_owned(), fence: 7 });
    bench.answer(second, refused(ErrorCode::NoLeader), 3350);
    assert_eq!(bench.take_requests(), [], "a pause after a round");
    bench.feed(CandidateInput::Wake, bench.deadline(3350));
    let (third, _) = bench.take_one_request();
    bench.answer(third, lease("me-0", 7, 0), 4500);
    let [CandidateOutput::Extend(limits)] = bench.others()[..] else { panic!("it is not extended") };
    assert!(limits.kill_at > at(3350 + 7500).at && limits.kill_at <= at(4500 + 7500).at);
    assert!(bench.messages().is_empty(), "{:?}", bench.messages());
}

#[test]
fn an_outage_kills_the_command_and_the_lease_is_requested_under_a_new_name() {
    let mut bench = CandidateBench::running();
    let mut now = 1;
    let stopped = loop {
        now = bench.deadline(now).max(now);
        bench.feed(CandidateInput::Wake, now);
        for (ask, _) in bench.take_requests() {
            bench.answer(ask, refused(ErrorCode::NoQuorum), now);
        }
        if let [CandidateOutput::Stop { kill_at }] = bench.others()[..] {
            break kill_at;
        }
    };
    assert_eq!((now, stopped), (6500, at(7500).at));
    assert_eq!(bench.deadline(now), 7750);
    bench.feed(CandidateInput::Wake, 7750);
    assert_eq!(bench.others(), [CandidateOutput::Kill]);
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Stopped }, 7760);
    let asked: Vec<LeaseAction> = bench.take_requests().into_iter().map(|(_, action)| action).collect();
    assert_eq!(asked[0], LeaseAction::Release { holder: "me-0".to_owned(), fence: 7 });
    assert!(matches!(&asked[1], LeaseAction::Acquire { holder, .. } if holder == "me-1"), "{asked:?}");
}

#[test]
fn an_unstoppable_command_is_not_reported_as_stopped_and_blocks_new_runs() {
    let mut bench = CandidateBench::running();
    let unstoppable = || CandidateInput::Unstoppable { run: 1, processes: "4711 sudo".to_owned() };
    bench.feed(unstoppable(), 100);
    assert!(
        bench.messages()[0].contains("process 4711 sudo of the command runs as another user"),
        "{:?}",
        bench.messages()
    );
    bench.feed(CandidateInput::Wake, 3334);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, refused(ErrorCode::Over), 3400);
    let messages = bench.messages().concat();
    assert!(messages.contains("KEEPS RUNNING") && !messages.contains("stopping the command"), "{messages}");
    bench.others();
    bench.feed(unstoppable(), 3500);
    bench.feed(CandidateInput::Wake, 3_600_000);
    assert_eq!((bench.others(), bench.take_requests().len()), (vec![], 0), "neither killed again nor asked for anew");
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Stopped }, 3_600_001);
    assert!(matches!(&bench.take_requests()[..], [(_, LeaseAction::Acquire { holder, .. })] if holder == "me-1"));
}

#[test]
fn the_command_of_an_expired_grant_is_killed_at_once() {
    let mut bench = CandidateBench::running();
    bench.feed(CandidateInput::Wake, 3334);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, refused(ErrorCode::Over), 3400);
    assert_eq!(bench.others(), [CandidateOutput::Stop { kill_at: at(3400).at }]);
    // A late answer to an earlier renewal changes nothing.
    bench.answer(ask, lease("me-0", 7, 0), 3401);
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Stopped }, 3410);
    assert!(matches!(&bench.take_requests()[..], [(_, LeaseAction::Acquire { holder, .. })] if holder == "me-1"));
}

#[test]
fn the_lease_is_released_on_exit_and_the_exit_code_is_propagated() {
    for (end, code) in [(ProcessExit::Code(3), 3), (ProcessExit::Signal(9), 137)] {
        let mut bench = CandidateBench::running();
        bench.feed(CandidateInput::Signal { signal: 10, delivered: false }, 10);
        bench.feed(CandidateInput::Signal { signal: 15, delivered: true }, 11);
        assert_eq!(bench.others(), [CandidateOutput::Forward(10)], "what the terminal has delivered is not passed on");
        bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Exited(end) }, 20);
        let (ask, action) = bench.take_one_request();
        assert_eq!(action, LeaseAction::Release { holder: "me-0".to_owned(), fence: 7 });
        assert_eq!(bench.others(), []);
        bench.answer(ask, refused(ErrorCode::Over), 30);
        assert_eq!(bench.others(), [CandidateOutput::Exit(code)]);
    }
    // The process also ends if the lease cannot be released.
    let mut bench = CandidateBench::running();
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Exited(ProcessExit::Code(0)) }, 20);
    let mut now = 20;
    while bench.others.is_empty() {
        for (ask, _) in bench.take_requests() {
            bench.answer(ask, no_answer(), now);
        }
        now = bench.deadline(now).max(now);
        bench.feed(CandidateInput::Wake, now);
    }
    assert!((3000..3100).contains(&now), "{now}");
    assert_eq!(bench.others(), [CandidateOutput::Exit(0)]);
}

#[test]
fn a_candidate_that_was_asked_to_exit_does_not_wait_again() {
    let mut bench = CandidateBench::running();
    bench.feed(CandidateInput::Signal { signal: 15, delivered: false }, 10);
    assert_eq!(bench.others(), [CandidateOutput::Forward(15)]);
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::WatchdogLost }, 20);
    let (ask, action) = bench.take_one_request();
    assert!(matches!(action, LeaseAction::Release { .. }));
    bench.answer(ask, lease("me-0", 7, 0), 30);
    assert_eq!(bench.others(), [CandidateOutput::Exit(143)]);
}

#[test]
fn a_tick_is_claimed_before_it_is_run_and_a_claim_whose_answer_was_lost_is_ours() {
    let mut bench = CandidateBench::new(Some(5), &["a:1"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 1);
    bench.feed(CandidateInput::Wake, 4999);
    assert!(matches!(bench.take_one_request().1, LeaseAction::Renew { .. }), "no tick yet");
    bench.feed(CandidateInput::Wake, 5000);
    let tick = 1_000_005;
    let claims = |bench: &mut CandidateBench| -> Vec<u64> {
        let asked = bench.take_requests();
        asked.iter().filter(|(_, it)| matches!(it, LeaseAction::Tick { tick: 1_000_005, .. })).map(|it| it.0).collect()
    };
    let [first] = claims(&mut bench)[..] else { panic!("it is not claimed") };
    assert_eq!(bench.others(), [], "not before it is claimed");
    bench.answer(first, no_answer(), 5010);
    bench.feed(CandidateInput::Wake, bench.deadline(5010));
    let second = std::iter::from_fn(|| {
        let found = claims(&mut bench).first().copied();
        bench.feed(CandidateInput::Wake, bench.deadline(5510));
        Some(found)
    });
    let second = second.take(20).flatten().next().expect("it is asked again");
    bench.answer(second, refused(ErrorCode::Claimed), 5600);
    assert!(matches!(bench.others()[..], [CandidateOutput::Start { tick: Some(it), .. }] if it == tick));
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Exited(ProcessExit::Code(1)) }, 5700);
    assert!(bench.messages().iter().any(|text| text.contains("exit code 1")), "{:?}", bench.messages());
    bench.feed(CandidateInput::Wake, 6000);
    assert!(bench.others().is_empty() && claims(&mut bench).is_empty(), "it is not run again");
}

#[test]
fn a_holder_whose_clock_is_set_back_says_once_why_it_waits_and_resumes_after_a_reset() {
    let mut bench = CandidateBench::new(Some(2), &["a:1"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 1_000_000), 1);
    assert!(bench.messages().is_empty());
    let mut feed = |input: CandidateInput, ms: u64| {
        bench.candidate.handle(input, ClockPair { unix: at(ms).unix - Duration::from_secs(3600), ..at(ms) });
        std::iter::from_fn(|| bench.candidate.poll_output()).collect::<Vec<_>>()
    };
    let [CandidateOutput::Print(why)] = &feed(CandidateInput::Wake, 1000)[..] else {
        panic!("it does not say why it waits")
    };
    assert!(why.contains("3599 s ahead") && why.contains("`mutirao schedule reset job`"), "{why}");
    let [CandidateOutput::Ask(renewal)] = &feed(CandidateInput::Wake, 4000)[..] else { panic!("it only renews") };
    feed(CandidateInput::Answered { request_id: renewal.id, answer: lease("me-0", 7, 996_404) }, 4010);
    let [CandidateOutput::Print(news), CandidateOutput::Ask(claim)] = &feed(CandidateInput::Wake, 6000)[..] else {
        panic!("it does not go on")
    };
    assert!(news.contains("has resumed"), "{news}");
    assert!(matches!(&claim.body, Body::Lease(it) if matches!(it.action, LeaseAction::Tick { tick: 996_406, .. })));
}

#[test]
fn a_second_answer_about_a_tick_is_ignored() {
    let mut bench = CandidateBench::new(Some(5), &["a:1", "b:2"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 1);
    for now in [5000, 5667] {
        bench.feed(CandidateInput::Wake, now);
    }
    let asked = bench.take_requests();
    let claims: Vec<u64> =
        asked.iter().filter(|(_, it)| matches!(it, LeaseAction::Tick { .. })).map(|(ask, _)| *ask).collect();
    let [first, second] = claims[..] else { panic!("both nodes are asked: {asked:?}") };
    bench.answer(first, lease("me-0", 7, 1_000_005), 5700);
    assert!(matches!(bench.others()[..], [CandidateOutput::Start { run: 1, .. }]));
    bench.answer(second, refused(ErrorCode::Claimed), 5710);
    bench.feed(CandidateInput::Wake, 6000);
    assert!(bench.others().is_empty() && bench.messages().is_empty());
    bench.feed(CandidateInput::Ended { run: 1, end: CommandEnd::Exited(ProcessExit::Code(4)) }, 6100);
    assert_eq!(bench.messages(), ["tick 1000005: exit code 4"], "and the timetable goes on");
}

#[test]
fn a_tick_that_another_holder_has_claimed_is_skipped() {
    let mut bench = CandidateBench::new(Some(5), &["a:1"]);
    let (ask, _) = bench.take_one_request();
    bench.answer(ask, lease("me-0", 7, 0), 1);
    bench.feed(CandidateInput::Wake, 5000);
    let (ask, _) = bench.take_requests().into_iter().find(|(_, it)| matches!(it, LeaseAction::Tick { .. })).unwrap();
    bench.answer(ask, refused(ErrorCode::Claimed), 5010);
    assert_eq!(bench.others(), []);
    bench.feed(CandidateInput::Signal { signal: 15, delivered: false }, 5020);
    let (ask, action) = bench.take_requests().pop().unwrap();
    assert!(matches!(action, LeaseAction::Release { .. }));
    bench.answer(ask, lease("me-0", 7, 1_000_005), 5030);
    assert_eq!(bench.others(), [CandidateOutput::Exit(143)]);
}

/// One step of the model: a candidate's network is cut or restored, its command exits, its watchdog dies, its machine
/// is suspended for a while, or time passes.
#[derive(Clone, Copy, Debug)]
enum ModelFault {
    Cut(usize, bool),
    Ends(usize),
    WatchdogDies(usize),
    Pause(usize, u64),
    Time(u64),
}

fn any_fault() -> impl Strategy<Value = ModelFault> {
    prop_oneof![
        2 => (0..3usize, any::<bool>()).prop_map(|(who, cut)| ModelFault::Cut(who, cut)),
        1 => (0..3usize).prop_map(ModelFault::Ends),
        1 => (0..3usize).prop_map(ModelFault::WatchdogDies),
        1 => (0..3usize, 0..30_000u64).prop_map(|(who, pause)| ModelFault::Pause(who, pause)),
        5 => (0..8_000u64).prop_map(ModelFault::Time),
    ]
}

/// A candidate of the model with its watchdog.
struct ModelCandidate {
    candidate: LockCandidate,
    /// The current run's number and fencing token, and the deadlines at which the watchdog stops it.
    runs: Option<(u64, u64, StopDeadlines)>,
    cut: bool,
    /// The candidate is suspended until this time.
    paused: u64,
    has_exited: bool,
}

/// A model of three candidates and a ledger. The ledger measures each lease from when it answers the request.
struct LockModel {
    now: u64,
    actors: Vec<ModelCandidate>,
    lease: Option<(String, u64, u64)>,
    fences: u64,
    /// Messages on their way: time of arrival, recipient, content.
    in_transit: BTreeMap<(u64, u64), (usize, CandidateInput)>,
    sequence: u64,
    delay: u64,
    starts: Vec<u64>,
}

impl LockModel {
    fn new(delay: u64) -> LockModel {
        let nodes: Vec<Address> = vec!["a:1".parse().unwrap(), "b:2".parse().unwrap()];
        let actor = |nth: usize| ModelCandidate {
            candidate: LockCandidate::new(config(&format!("c{nth}"), None), nodes.clone(), at(0)),
            runs: None,
            cut: false,
            paused: 0,
            has_exited: false,
        };
        let actors = (0..3).map(actor).collect();
        let in_transit = BTreeMap::new();
        LockModel { now: 0, actors, lease: None, fences: 0, in_transit, sequence: 0, delay, starts: Vec::new() }
    }

    fn post(&mut self, who: usize, input: CandidateInput, delay: u64) {
        self.sequence += 1;
        self.in_transit.insert((self.now + delay, self.sequence), (who, input));
    }

    fn feed(&mut self, who: usize, input: CandidateInput) {
        if self.actors[who].has_exited {
            return;
        }
        self.actors[who].candidate.handle(input, at(self.now));
        while let Some(output) = self.actors[who].candidate.poll_output() {
            match output {
                CandidateOutput::Ask(request) => self.on_request(who, &request),
                CandidateOutput::Start { run, fence, limits, .. } => {
                    let running = self.actors.iter().filter(|actor| actor.runs.is_some()).count();
                    assert_eq!(running, 0, "two run at {}", self.now);
                    assert!(self.starts.last().is_none_or(|last| *last < fence), "fences do not grow");
                    self.starts.push(fence);
                    self.actors[who].runs = Some((run, fence, limits));
                }
                CandidateOutput::Extend(limits) => {
                    if let Some(runs) = &mut self.actors[who].runs {
                        runs.2 = limits;
                    }
                }
                CandidateOutput::Stop { kill_at } => {
                    if let Some(runs) = &mut self.actors[who].runs {
                        runs.2.kill_at = runs.2.kill_at.min(kill_at);
                    }
                }
                CandidateOutput::Kill => self.end(who, CommandEnd::Stopped),
                CandidateOutput::Exit(_) => self.actors[who].has_exited = true,
                CandidateOutput::Forward(_) | CandidateOutput::Print(_) => {}
            }
        }
    }

    fn end(&mut self, who: usize, end: CommandEnd) {
        if let Some((run, ..)) = self.actors[who].runs.take() {
            self.post(who, CandidateInput::Ended { run, end }, 0);
        }
    }

    fn on_request(&mut self, who: usize, question: &CandidateRequest) {
        let request_id = question.id;
        let Body::Lease(request) = &question.body else {
            return self.post(
                who,
                CandidateInput::Answered { request_id, answer: CandidateAnswer::Members(Vec::new()) },
                self.delay,
            );
        };
        // Half of the delay is on the way to the ledger. A cut network loses messages in both directions.
        let answer = if self.actors[who].cut { no_answer() } else { self.ledger(&request.action) };
        self.post(who, CandidateInput::Answered { request_id, answer }, self.delay);
    }

    fn ledger(&mut self, action: &LeaseAction) -> CandidateAnswer {
        let ends = self.now + TTL.as_millis() as u64;
        self.lease.take_if(|(_, _, ends)| *ends <= self.now);
        let held = |holder: &String, fence: u64, lease: &Option<(String, u64, u64)>| {
            lease.as_ref().is_some_and(|it| it.0 == *holder && it.1 == fence)
        };
        match action {
            LeaseAction::Acquire { holder, .. } => match &mut self.lease {
                Some(it) if it.0 != *holder => return refused(ErrorCode::Held),
                Some(it) => it.2 = ends,
                None => {
                    self.fences += 1;
                    self.lease = Some((holder.clone(), self.fences, ends));
                }
            },
            LeaseAction::Renew { holder, fence } if held(holder, *fence, &self.lease) => {
                if let Some(it) = &mut self.lease {
                    it.2 = ends;
                }
            }
            LeaseAction::Release { holder, fence } if held(holder, *fence, &self.lease) => {
                self.lease = None;
                return lease(holder, *fence, 0);
            }
            _ => return refused(ErrorCode::Over),
        }
        self.lease.as_ref().map_or_else(no_answer, |it| lease(&it.0, it.1, 0))
    }

    /// Processes all events until then, in order. Watchdogs follow the clock independently of their candidates.
    fn run_until(&mut self, until: u64) {
        loop {
            let mail = self.in_transit.keys().next().map(|(due, _)| *due);
            let watchdogs = self.actors.iter().filter_map(|it| it.runs.map(|runs| runs.2.kill_at.as_micros() / 1000));
            let candidates = self.actors.iter().filter(|it| !it.has_exited).filter_map(|it| {
                Some((it.candidate.deadline(at(self.now))?.as_micros().div_ceil(1000)).max(it.paused))
            });
            let next = watchdogs.chain(candidates).chain(mail).min().unwrap_or(u64::MAX).max(self.now);
            if next > until {
                self.now = until;
                return;
            }
            self.now = next;
            for who in 0..self.actors.len() {
                if self.actors[who].runs.is_some_and(|runs| runs.2.kill_at <= at(self.now).at) {
                    self.end(who, CommandEnd::Stopped);
                }
            }
            let due: Vec<(u64, u64)> = self.in_transit.range(..=(self.now, u64::MAX)).map(|(key, _)| *key).collect();
            for key in due {
                let Some((who, input)) = self.in_transit.remove(&key) else { continue };
                let paused = self.actors[who].paused;
                if paused > self.now {
                    self.sequence += 1;
                    self.in_transit.insert((paused, self.sequence), (who, input));
                } else {
                    self.feed(who, input);
                }
            }
            for who in 0..self.actors.len() {
                let actor = &self.actors[who];
                if actor.paused <= self.now
                    && actor.candidate.deadline(at(self.now)).is_some_and(|due| due <= at(self.now).at)
                {
                    self.feed(who, CandidateInput::Wake);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    /// Under any faults, two commands never run at the same time, and fencing tokens increase. Once the faults stop, a
    /// command runs again.
    #[test]
    fn one_command_at_a_time(delay in prop_oneof![0..400u64, 0..9_000u64], faults in proptest::collection::vec(any_fault(), 0..30)) {
        let mut model = LockModel::new(delay);
        for fault in faults {
            match fault {
                ModelFault::Cut(who, cut) => model.actors[who].cut = cut,
                ModelFault::Ends(who) if model.actors.iter().filter(|it| !it.has_exited).count() > 1 => {
                    model.end(who, CommandEnd::Exited(ProcessExit::Code(0)));
                }
                ModelFault::Ends(_) => {}
                ModelFault::WatchdogDies(who) => model.end(who, CommandEnd::WatchdogLost),
                ModelFault::Pause(who, pause) => model.actors[who].paused = model.now + pause,
                ModelFault::Time(ms) => model.run_until(model.now + ms),
            }
        }
        for actor in &mut model.actors { actor.cut = false; }
        model.delay = model.delay.min(400);
        model.run_until(model.now + 90_000);
        let alive = model.actors.iter().filter(|it| !it.has_exited).count();
        prop_assert!(alive == 0 || model.actors.iter().any(|it| it.runs.is_some()), "nobody runs");
    }
}
