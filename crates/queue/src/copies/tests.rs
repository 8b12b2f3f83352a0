//! Tests of jobs with newer options beside masters of version 0.1. The simulator tests the rest.

use mutirao_state_machine::{Effect, Output};
use mutirao_wire::{Body, CopyAnswer, JobOptions, Json, MAX_JOB_TIME, Message, ServiceName, Submit, encode, literal};

use super::*;
use crate::queue::{self, Submitted};

/// Submits a job of a year beside these masters, each an id and whether it is newer. Returns the masters that have been
/// sent its description, and the refusal if there is one.
fn submit_beside(masters: &[(&str, bool)]) -> (Vec<String>, Option<String>) {
    let config = Config::default();
    let now = Time::ZERO;
    let own = ServerId::new("own").unwrap();
    let mut queue = Queue::new(config.queue.clone(), &own, 1);
    let mut copies = Copies::new(own, &config, &mut queue, now);
    let address = Address::of(config.bind);
    copies.set_masters(
        address.clone(),
        masters.iter().map(|(id, _)| (ServerId::new(*id).unwrap(), address.clone())).collect(),
    );
    let job =
        Submit { timeout: Some(MAX_JOB_TIME), ..Submit::new(ServiceName::run(), ServiceName::run(), Json::null()) };
    let options = literal!(JobOptions { copies: Some(2), ..JobOptions::default() });
    let Ok(Submitted::New(number)) = queue.submit_with(job, Some(&options), now) else { panic!("expected a new job") };
    let mut asked = Vec::new();
    let mut refusal = None;
    for _ in 0..10 {
        while let Some(effect) = queue.poll_effect() {
            match effect {
                Effect::Output(Output::Write { ticket, .. }) => queue.written(ticket, now),
                Effect::Notice(queue::Notice::Refused { error, .. }) => refusal = Some(error.detail),
                _ => {}
            }
        }
        copies.step(&mut queue, now);
        while let Some(effect) = copies.poll_effect() {
            let Effect::Notice(Notice::Ask { request, .. }) = effect else { continue };
            let master = request.to.clone();
            let takes_newer = masters.contains(&(master.as_str(), true));
            let mut line = Vec::new();
            encode(&Message::plain(Body::Copy(request)), &mut line);
            let line = String::from_utf8(line).unwrap();
            assert!(!line.contains("\"SPEC\":"), "an older master would store this: {line}");
            let has_spec = line.contains("\"SPEC_2\":");
            if has_spec {
                asked.push(master.as_str().to_owned());
            }
            let answer = literal!(CopyAnswer {
                knows_revisions: true,
                master: master.clone(),
                session: 1,
                missing: has_spec && !takes_newer,
                indirect: Vec::new(),
                wanted: Vec::new(),
                takes_newer,
                refused: None,
            });
            copies.answered(&master, Some(Body::CopyAnswer(Box::new(answer))), &mut queue, now);
        }
        copies.check_invariants();
        queue.check_invariants();
    }
    assert_eq!(queue.has(number) && queue.is_accepted(number), refusal.is_none());
    (asked, refusal)
}

#[test]
fn a_job_with_a_newer_option_is_copied_to_a_newer_master() {
    assert_eq!(submit_beside(&[("old", false), ("new", true)]), (vec!["old".to_owned(), "new".to_owned()], None));
}

#[test]
fn a_job_with_a_newer_option_is_refused_if_only_older_masters_could_store_its_copy() {
    let (asked, refusal) = submit_beside(&[("a", false), ("b", false)]);
    assert_eq!(asked, ["a", "b"]);
    assert!(refusal.unwrap().contains("the other masters have an older version"));
}
