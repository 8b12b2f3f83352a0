use std::time::Duration;

use mutirao_wire::cause::Cause;
use mutirao_wire::{Json, RequestId, ServiceName};

use super::*;

type CallEffect = mutirao_state_machine::Effect<CallNotice>;

fn at(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

fn id(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

fn request() -> Call {
    let service = ServiceName::new("s").unwrap();
    let method = ServiceName::run();
    Call { service, method, params: Json::null(), timeout: Duration::from_secs(1), hops: 0, ignored: None }
}

fn reply(link: u64) -> Reply {
    Reply { link: LinkId(link), id: RequestId::new("a"), seq: None }
}

fn peers(names: &[&str], idempotent: bool) -> Vec<CallCandidate> {
    let link = |nth: usize| CallRoute::Peer(LinkId(nth as u64 * 4 + 1));
    let one = |(nth, name): (usize, &&str)| CallCandidate { server_id: id(name), route: link(nth), idempotent };
    names.iter().enumerate().map(one).collect()
}

fn begin(calls: &mut CallRouter, candidates: Vec<CallCandidate>, ms: u64) {
    calls.begin(reply(2), request(), candidates, "nobody".to_owned(), at(ms));
    calls.check_invariants();
}

impl CallRouter {
    fn take_effects(&mut self) -> Vec<CallEffect> {
        std::iter::from_fn(|| self.poll_effect()).collect()
    }
}

fn tried(effects: &[CallEffect]) -> Vec<&CallRoute> {
    fn route(effect: &CallEffect) -> Option<&CallRoute> {
        match effect {
            CallEffect::Notice(CallNotice::Dispatch { route: at, .. }) => Some(at),
            _ => None,
        }
    }
    effects.iter().filter_map(route).collect()
}

fn code(effects: &[CallEffect]) -> (ErrorCode, bool) {
    match effects.last().unwrap() {
        CallEffect::Answer { body: Body::Error(error), .. } => (error.code.clone(), error.retry),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_failure_that_arrives_at_the_deadline_before_the_tick_is_a_timeout() {
    let stopped = || Outcome::Failed {
        detail: "no result within 1 s; stopped".into(),
        result: None,
        retry: true,
        cause: Cause::Other,
    };
    for (ms, failed, lost) in
        [(900, ErrorCode::Failed, ErrorCode::Lost), (1000, ErrorCode::TimedOut, ErrorCode::TimedOut)]
    {
        let mut calls = CallRouter::default();
        (0..2).for_each(|_| begin(&mut calls, peers(&["a"], false), 0));
        calls.on_result(CallKey(0), None, stopped(), at(ms));
        assert_eq!(code(&calls.take_effects()).0, failed);
        calls.on_lost(CallKey(1), "no answer", at(ms));
        assert_eq!((code(&calls.take_effects()).0, calls.deadline()), (lost, None));
    }
}

#[test]
fn the_first_candidate_serves_the_call_and_the_client_gets_the_result() {
    let mut calls = CallRouter::default();
    begin(&mut calls, peers(&["a", "b"], false), 0);
    assert_eq!(tried(&calls.take_effects()), [&CallRoute::Peer(LinkId(1))]);
    calls.on_result(CallKey(0), None, Outcome::Ok(Json::string("x")), at(5));
    let answer = CallAnswer { result: Json::string("x"), served_by: id("a"), reason: None };
    let done = CallEffect::Answer { reply: reply(2), body: Body::CallAnswer(Box::new(answer)) };
    assert_eq!((calls.take_effects(), calls.deadline()), (vec![done], None));
    calls.on_result(CallKey(0), None, Outcome::Ok(Json::null()), at(6));
    assert_eq!(calls.take_effects(), [], "a second answer is ignored");
}

#[test]
fn only_idempotent_calls_are_retried_on_another_instance() {
    for idempotent in [true, false] {
        let mut calls = CallRouter::default();
        begin(&mut calls, peers(&["a", "b"], idempotent), 0);
        calls.take_effects();
        calls.on_link_closed(LinkId(1), "cut", at(400));
        let effects = calls.take_effects();
        if !idempotent {
            assert_eq!(code(&effects), (ErrorCode::Lost, false));
            continue;
        }
        let CallEffect::Notice(CallNotice::Dispatch { route, request, .. }) = &effects[0] else {
            panic!("{effects:?}")
        };
        assert_eq!((route, request.timeout), (&CallRoute::Peer(LinkId(5)), Duration::from_millis(600)));
        let broken = Outcome::Failed { detail: "crash".to_owned(), result: None, retry: true, cause: Cause::Other };
        calls.on_result(CallKey(0), None, broken, at(500));
        assert_eq!(code(&calls.take_effects()), (ErrorCode::Failed, true), "nobody is left");
    }
}

#[test]
fn a_refused_call_goes_to_the_next_instance_even_if_not_idempotent() {
    let mut calls = CallRouter::default();
    begin(&mut calls, peers(&["a", "b"], false), 0);
    calls.take_effects();
    calls.on_refusal(CallKey(0), ErrorAnswer::new("CALL", ErrorCode::Busy, "full"), at(1));
    assert_eq!(tried(&calls.take_effects()), [&CallRoute::Peer(LinkId(5))]);
    calls.on_refusal(CallKey(0), ErrorAnswer::new("CALL", ErrorCode::Busy, "full"), at(1));
    assert_eq!(code(&calls.take_effects()), (ErrorCode::Busy, true));
}

#[test]
fn an_error_of_the_service_is_final_unless_it_says_otherwise() {
    let mut calls = CallRouter::default();
    begin(&mut calls, peers(&["a", "b"], true), 0);
    calls.take_effects();
    let failed = Outcome::Failed { detail: "no such file".to_owned(), result: None, retry: false, cause: Cause::Other };
    calls.on_result(CallKey(0), None, failed, at(1));
    assert_eq!(code(&calls.take_effects()), (ErrorCode::Failed, false));
}

#[test]
fn a_call_times_out_exactly_at_its_deadline_and_is_stopped() {
    let mut calls = CallRouter::default();
    begin(&mut calls, peers(&["a"], false), 0);
    calls.take_effects();
    assert_eq!(calls.deadline(), Some(at(1000)));
    calls.tick(Time::from_micros(999_999));
    assert_eq!(calls.take_effects(), []);
    calls.tick(at(1000));
    let effects = calls.take_effects();
    assert_eq!(
        effects[0],
        CallEffect::Notice(CallNotice::Stop { call: CallKey(0), route: CallRoute::Peer(LinkId(1)) })
    );
    assert_eq!(code(&effects), (ErrorCode::TimedOut, false));
}

#[test]
fn a_call_is_stopped_when_its_client_disconnects() {
    let mut calls = CallRouter::default();
    begin(&mut calls, peers(&["a"], false), 0);
    calls.take_effects();
    calls.on_link_closed(LinkId(2), "closed", at(1));
    assert_eq!(
        calls.take_effects(),
        [CallEffect::Notice(CallNotice::Stop { call: CallKey(0), route: CallRoute::Peer(LinkId(1)) })]
    );
    calls.check_invariants();
}

#[test]
fn an_instance_that_failed_three_times_is_tried_last() {
    let mut calls = CallRouter::default();
    for _ in 0..3 {
        begin(&mut calls, peers(&["a"], false), 0);
        let key = CallKey(calls.next - 1);
        calls.on_lost(key, "gone", at(0));
    }
    calls.take_effects();
    begin(&mut calls, peers(&["a", "b"], false), 1);
    assert_eq!(tried(&calls.take_effects()), [&CallRoute::Peer(LinkId(5))]);
    begin(&mut calls, peers(&["a"], false), 1);
    assert_eq!(tried(&calls.take_effects()), [&CallRoute::Peer(LinkId(1))], "better than nobody");
}

#[test]
fn a_call_without_candidates_reports_what_is_missing() {
    let mut calls = CallRouter::default();
    begin(&mut calls, Vec::new(), 0);
    assert_eq!(code(&calls.take_effects()), (ErrorCode::NoService, true));
}

#[test]
fn call_ids_round_trip() {
    let call = CallKey(42);
    assert_eq!(CallKey::from_run_id(call.run_id()), Some(call));
    assert_eq!(CallKey::from_run_id(RunId(4)), None);
    assert_eq!(CallKey::from_job_id(&call.job_id()), Some(call));
    assert_eq!(CallKey::from_request_id(&call.request_id()), Some(call));
    assert_eq!(CallKey::from_request_id("42"), None, "that is a heartbeat");
}

#[test]
fn closing_a_link_removes_all_state_of_its_calls() {
    let mut calls = CallRouter::default();
    for link in 0..MAX_CALLS as u64 {
        calls.begin(reply(2 * link), request(), peers(&["a"], false), String::new(), at(0));
    }
    assert_eq!(calls.take_effects().len(), MAX_CALLS);
    for link in 0..MAX_CALLS as u64 {
        calls.on_link_closed(LinkId(2 * link), "gone", at(1));
    }
    assert_eq!(calls.take_effects().len(), MAX_CALLS, "each is stopped");
    calls.check_invariants();
    assert_eq!((calls.pending.len(), calls.by_link.len()), (0, 0));
}
