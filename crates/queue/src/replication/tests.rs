//! Tests replication of jobs with newer options to masters of version 0.1. The simulator tests the rest of replication.

use mutirao_state_machine::{Effect, Output};
use mutirao_wire::{Body, CopyAnswer, JobOptions, Json, MAX_JOB_TIME, Message, ServiceName, Submit, encode, literal};

use super::*;
use crate::queue::{self, SubmitResult};

/// Submits a job with a one-year timeout (a newer option). `masters` lists each other master's id and whether it
/// supports newer options. Returns the masters that received the job's spec, and the refusal, if any.
fn submit_with_masters(masters: &[(&str, bool)]) -> (Vec<String>, Option<String>) {
    let config = Config::default();
    let now = Time::ZERO;
    let own = ServerId::new("own").unwrap();
    let mut queue = Queue::new(config.queue.clone(), &own, 1);
    let mut replicator = Replicator::new(own, &config, &mut queue, now);
    let address = Address::of(config.bind);
    replicator.set_masters(
        address.clone(),
        masters.iter().map(|(id, _)| (ServerId::new(*id).unwrap(), address.clone())).collect(),
    );
    let job =
        Submit { timeout: Some(MAX_JOB_TIME), ..Submit::new(ServiceName::run(), ServiceName::run(), Json::null()) };
    let options = literal!(JobOptions { copies: Some(2), ..JobOptions::default() });
    let Ok(SubmitResult::New(number)) = queue.submit_with(job, Some(&options), now) else {
        panic!("expected a new job")
    };
    let mut recipients = Vec::new();
    let mut refusal = None;
    for _ in 0..10 {
        while let Some(effect) = queue.poll_effect() {
            match effect {
                Effect::Output(Output::Write { ticket, .. }) => queue.on_written(ticket, now),
                Effect::Notice(queue::QueueNotice::Refused { error, .. }) => refusal = Some(error.detail),
                _ => {}
            }
        }
        replicator.step(&mut queue, now);
        while let Some(effect) = replicator.poll_effect() {
            let Effect::Notice(ReplicationNotice::SendRequest { request, .. }) = effect else { continue };
            let master = request.to.clone();
            let takes_newer = masters.contains(&(master.as_str(), true));
            let mut line = Vec::new();
            encode(&Message::plain(Body::Copy(request)), &mut line);
            let line = String::from_utf8(line).unwrap();
            assert!(!line.contains("\"SPEC\":"), "an older master would store this: {line}");
            let has_spec = line.contains("\"SPEC_2\":");
            if has_spec {
                recipients.push(master.as_str().to_owned());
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
            replicator.on_answer(&master, Some(Body::CopyAnswer(Box::new(answer))), &mut queue, now);
        }
        replicator.check_invariants();
        queue.check_invariants();
    }
    assert_eq!(queue.contains(number) && queue.jobs().is_accepted(number), refusal.is_none());
    (recipients, refusal)
}

#[test]
fn a_job_with_a_newer_option_is_replicated_to_a_newer_master() {
    assert_eq!(submit_with_masters(&[("old", false), ("new", true)]), (vec!["old".to_owned(), "new".to_owned()], None));
}

#[test]
fn a_job_with_a_newer_option_is_refused_if_all_other_masters_are_older() {
    let (recipients, refusal) = submit_with_masters(&[("a", false), ("b", false)]);
    assert_eq!(recipients, ["a", "b"]);
    assert!(refusal.unwrap().contains("the other masters have an older version"));
}
