//! Tests of the attempts that TIMELINE lists.

use mutirao_wire::timeline::{AttemptState, TimelineAnswer, TimelineQuery};
use mutirao_wire::{Body, MAX_LINE_BYTES, Message};

use super::*;
use crate::history::History;

/// A timeline entry: job id, attempt number, worker, state, age and duration (both in milliseconds).
type ListedAttempt = (String, u64, String, AttemptState, u64, u64);

fn with_history() -> QueueHarness {
    let mut harness = QueueHarness::memory();
    harness.queue.flush_completions(&mut History::default(), harness.now);
    harness
}

fn listed(answer: &TimelineAnswer) -> Vec<ListedAttempt> {
    let attempts = answer.attempts.chunks(6).map(|row| {
        let kind = &answer.kinds[row[1] as usize];
        let worker = answer.workers[row[0] as usize].clone();
        (format!("{}{}", kind.stem, row[2]), row[3], worker, kind.state, row[4], row[5])
    });
    attempts.collect()
}

/// Fetches all pages, and advances the query's cursor past them.
fn fetch(harness: &QueueHarness, query: &mut TimelineQuery) -> Vec<ListedAttempt> {
    let mut attempts = Vec::new();
    loop {
        let answer = harness.queue.report().timeline(query, &|_| Some("\"ç\" name"), harness.now);
        attempts.extend(listed(&answer));
        query.after = Some(answer.next);
        let more = answer.more;
        let message = Message::plain(Body::TimelineAnswer(Box::new(answer)));
        let mut line = Vec::new();
        mutirao_wire::encode(&message, &mut line);
        assert!(line.len() <= MAX_LINE_BYTES, "{}", line.len());
        assert_eq!(mutirao_wire::decode(line.trim_ascii_end()).unwrap(), message);
        if !more {
            return attempts;
        }
    }
}

#[test]
fn each_attempt_of_a_job_is_listed_with_its_worker_and_its_times() {
    let mut harness = with_history();
    let number = harness.submit(job("query"));
    let id = harness.queue.id(number).to_string();
    let first = harness.start(number, "W1");
    harness.advance(SECOND);
    let running = fetch(&harness, &mut TimelineQuery { running: true, ..TimelineQuery::default() });
    assert_eq!(running, [(id.clone(), 1, "W1".into(), AttemptState::Running, 0, 1000)]);

    harness.queue.on_attempt_lost(&first.attempt, AttemptLoss::Preempted, "its slot is needed", harness.now);
    let second = harness.start(number, "W2");
    harness.advance(SECOND * 2);
    harness.finish(&second.attempt, "W2", done());
    harness.advance(SECOND);
    let mut query = TimelineQuery::default();
    let recalled = (id.clone(), 1, "W1".into(), AttemptState::Recalled, 3000, 1000);
    assert_eq!(fetch(&harness, &mut query), [recalled, (id, 2, "W2".into(), AttemptState::Done, 1000, 2000)]);
    assert_eq!(fetch(&harness, &mut query), []);
}

#[test]
fn attempts_stay_listed_when_their_jobs_are_cancelled_or_retried() {
    let mut harness = with_history();
    let [cancelled, retried] = [(); 2].map(|()| harness.submit(job("query")));
    harness.start(cancelled, "W1");
    harness.queue.cancel(cancelled, harness.now).unwrap();
    let assignment = harness.start(retried, "W1");
    harness.finish(&assignment.attempt, "W1", failed_permanently("no"));
    harness.queue.kick(retried, harness.now).unwrap();
    harness.advance(SECOND);
    let states: Vec<_> = fetch(&harness, &mut TimelineQuery::default()).iter().map(|attempt| attempt.3).collect();
    assert_eq!(states, [AttemptState::Cancelled, AttemptState::Failed]);
}

#[test]
fn a_job_that_ends_in_the_moment_of_an_answer_is_in_the_next_one() {
    let mut harness = with_history();
    let numbers = [(); 2].map(|()| harness.submit(job("query")));
    let assignments = numbers.map(|number| harness.start(number, "W1"));
    let mut query = TimelineQuery::default();
    harness.finish(&assignments[1].attempt, "W1", done());
    let mut attempts = fetch(&harness, &mut query);
    harness.finish(&assignments[0].attempt, "W1", done());
    harness.advance(SECOND);
    attempts.extend(fetch(&harness, &mut query));
    assert_eq!(attempts.len(), 2);
}

#[test]
fn pages_fit_in_one_message_and_list_each_job_of_a_batch_once() {
    let mut harness = with_history();
    let batch = Some(name("b"));
    let in_batch = JobOptions { batch: batch.clone(), ..JobOptions::default() };
    let mut assignments = Vec::new();
    for nth in 0..3000 {
        let options = (nth % 3 > 0).then_some(&in_batch);
        let submitted = harness.queue.submit_with(job("query"), options, harness.now);
        let Ok(SubmitResult::New(number)) = submitted else { panic!("the job is refused") };
        let by = format!("wörker \"{}\"", nth % 1000);
        assignments.push((harness.queue.start(number, &worker(&by), harness.now).unwrap(), by));
    }
    let distinct = |attempts: Vec<ListedAttempt>| {
        let jobs: std::collections::BTreeSet<_> = attempts.iter().map(|attempt| &attempt.0).collect();
        assert_eq!(jobs.len(), attempts.len(), "a job is listed twice");
        jobs.len()
    };
    assert_eq!(distinct(fetch(&harness, &mut TimelineQuery { running: true, ..TimelineQuery::default() })), 3000);

    // Finishing in reverse makes most insertions into the retention index out of order.
    for (assignment, by) in assignments.iter().rev() {
        harness.queue.deliver(&assignment.attempt, &worker(by), done(), harness.now);
    }
    harness.advance(SECOND);
    assert_eq!(distinct(fetch(&harness, &mut TimelineQuery::default())), 3000);
    assert_eq!(distinct(fetch(&harness, &mut TimelineQuery { batch, ..TimelineQuery::default() })), 2000);
}
