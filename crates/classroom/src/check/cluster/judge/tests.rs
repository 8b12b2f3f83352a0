//! Runs the judge and the schedule against models of programs, on a virtual clock.

use super::super::probe::ElectionView;
use super::super::schedule::Schedule;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// What a model knows when it answers.
struct Moment<'a> {
    size: usize,
    node: Node,
    conditions: &'a Conditions,
    /// The conditions before the last fault, and the time since then.
    earlier: &'a Conditions,
    since_fault: Duration,
}

impl Moment<'_> {
    /// The highest node that this one reaches, for a program that needs `seconds` to notice a fault.
    fn highest(&self, seconds: u64) -> Node {
        let known = if self.since_fault.as_secs() < seconds { self.earlier } else { self.conditions };
        let reached = |other: &Node| known.is_live(*other) && known.are_connected(self.node, *other);
        Node::all(self.size).filter(reached).last().unwrap_or(self.node).max(self.node)
    }

    fn follows(&self, leader: Node, term: Option<u64>) -> AnswerContent {
        let state = if leader == self.node { "LEADER" } else { "FOLLOWER" }.to_owned();
        AnswerContent::Election(ElectionView {
            state,
            leader: Some(leader),
            term: term.map(|term| (String::new(), term)),
        })
    }
}

type Model<'a> = &'a dyn Fn(&Moment) -> AnswerContent;

fn bully(moment: &Moment) -> AnswerContent {
    moment.follows(moment.highest(3), None)
}

fn names_itself(moment: &Moment) -> AnswerContent {
    AnswerContent::Target(moment.node)
}

fn check(seed: u64, elect: Model, redirect: Model, bypass: Bypass) -> Vec<PropertyResult> {
    let mut schedule = Schedule::new(seed, TIMEOUT);
    let size = schedule.size();
    let mut judge = Judge::new(size, TIMEOUT);
    let mut now = Duration::ZERO;
    while let Some(fault) = schedule.next(judge.conditions(), judge.roles()) {
        let earlier = judge.conditions().clone();
        let began = judge.begin(&fault, now).at;
        let conditions = judge.conditions().clone();
        while !judge.is_step_over() {
            now += PROBE_INTERVAL;
            assert!(now - began < 5 * TIMEOUT, "seed {seed}: {fault:?} is never decided");
            for node in Node::all(size).filter(|node| conditions.is_live(*node)) {
                let moment =
                    Moment { size, node, conditions: &conditions, earlier: &earlier, since_fault: now - began };
                for (task, model) in [(ProbedTask::Elect, elect), (ProbedTask::Redirect, redirect)] {
                    judge.observe(ProbeAnswer { node, task, asked_at: now, content: model(&moment) });
                }
            }
            judge.tick(bypass, now);
        }
    }
    judge.finish(true, bypass)
}

/// Asserts, for many seeds, which properties do not pass, with the key of the last line of each.
#[track_caller]
fn expect(elect: Model, redirect: Model, bypass: Bypass, expected: &[&str]) {
    for seed in 0..8 {
        let results = check(seed, elect, redirect, bypass);
        let others = results.iter().filter(|it| ![CaseVerdict::Passed, CaseVerdict::NotReached].contains(&it.verdict));
        let found = others.filter(|it| it.property != Property::Term || it.verdict == CaseVerdict::Failed).map(|it| {
            format!("{} {:?} {}", it.property.id(), it.verdict, it.story.last().map_or("", |line| line.text.key))
        });
        assert_eq!(Vec::from_iter(found), expected, "seed {seed}");
    }
}

#[test]
fn a_split_brain_is_explained_without_terms_and_fails_within_one() {
    expect(&bully, &names_itself, Bypass::NotSeen, &[]);
    let results = check(1, &bully, &names_itself, Bypass::NotSeen);
    assert_eq!((results[4].verdict, results[4].story[0].text.key), (CaseVerdict::NotApplicable, "split-brain"));

    expect(&|at| at.follows(at.highest(3), Some(1)), &names_itself, Bypass::NotSeen, &["TERM Failed shared-term"]);
    let own_term = |at: &Moment| at.follows(at.highest(3), Some(at.highest(3).0 as u64));
    expect(&own_term, &names_itself, Bypass::NotSeen, &[]);
}

#[test]
fn a_program_has_three_timeouts_to_recover() {
    expect(&|at| at.follows(at.highest(14), None), &|at| AnswerContent::Target(at.highest(14)), Bypass::NotSeen, &[]);
    for seed in 0..8 {
        let results = check(seed, &|at| at.follows(at.highest(16), None), &names_itself, Bypass::NotSeen);
        assert_eq!(results[2].verdict, CaseVerdict::Failed, "seed {seed}");
    }
}

#[test]
fn constant_answers_fail() {
    let unaddressed = |state: &'static str| {
        move |_: &Moment| AnswerContent::Election(ElectionView { state: state.to_owned(), leader: None, term: None })
    };
    expect(&|at| at.follows(at.node, None), &names_itself, Bypass::NotSeen, &["LEADER Failed two-leaders"]);
    expect(&unaddressed("FOLLOWER"), &names_itself, Bypass::NotSeen, &["LEADER Failed no-leader"]);
    expect(&unaddressed("NONE"), &names_itself, Bypass::NotSeen, &["LEADER Failed no-leader"]);
    expect(&bully, &|_| AnswerContent::Target(Node(0)), Bypass::NotSeen, &["REDIRECT Failed redirects-to-dead"]);
}

#[test]
fn followers_need_no_address_unless_others_give_one() {
    let hides_leader_at = |is_hidden: fn(&Moment) -> bool| {
        move |at: &Moment| match bully(at) {
            AnswerContent::Election(view) if view.leader != Some(at.node) && is_hidden(at) => {
                AnswerContent::Election(ElectionView { leader: None, ..view })
            }
            other => other,
        }
    };
    expect(&hides_leader_at(|_| true), &names_itself, Bypass::NotSeen, &[]);
    let restarted = hides_leader_at(|at| at.earlier.killed.contains(&at.node));
    expect(&restarted, &names_itself, Bypass::NotSeen, &["LEADER Failed knows-no-leader"]);
}

#[test]
fn a_leader_that_keeps_changing_fails_although_all_agree() {
    let rotating = |at: &Moment| at.follows(Node(at.since_fault.as_secs() as usize % at.size), None);
    expect(&rotating, &names_itself, Bypass::NotSeen, &["LEADER Failed leader-changes"]);
}

#[test]
fn a_loop_fails_only_if_it_lasts() {
    let next = |at: &Moment| AnswerContent::Target(Node((at.node.0 + 1) % at.size));
    expect(&bully, &next, Bypass::NotSeen, &["REDIRECT Failed redirect-loop"]);
    let is_crossing = |at: &Moment| at.since_fault.subsec_millis() == 0 && *at.conditions == Conditions::default();
    expect(&bully, &|at| if is_crossing(at) { next(at) } else { names_itself(at) }, Bypass::NotSeen, &[]);
    expect(&bully, &|_| AnswerContent::Missing, Bypass::NotSeen, &["REDIRECT NotApplicable no-redirect"]);
}

#[test]
fn a_partition_fails_only_if_it_has_certainly_cut_the_traffic() {
    let in_partitions = |model: fn(&Moment) -> AnswerContent| {
        move |at: &Moment| if at.conditions.cut_off.is_empty() { bully(at) } else { model(at) }
    };
    let confused = in_partitions(|at| at.follows(at.node, None));
    expect(&confused, &names_itself, Bypass::NotSeen, &["PARTITION Failed two-leaders"]);
    expect(&confused, &names_itself, Bypass::Unknown, &["PARTITION Undecided maybe-bypassed"]);
    expect(&confused, &names_itself, Bypass::Seen(Node(0)), &["PARTITION Undecided bypassed"]);
    let unaffected = in_partitions(|at| at.follows(Node(at.size - 1), None));
    expect(&unaffected, &names_itself, Bypass::NotSeen, &["PARTITION Undecided maybe-bypassed"]);
}

#[test]
fn the_story_begins_when_all_was_last_well() {
    let stubborn = |at: &Moment| if at.earlier.paused == Some(at.node) { at.follows(at.node, None) } else { bully(at) };
    let others_keep_theirs = |at: &Moment| match at.earlier.paused {
        Some(paused) if paused != at.node => at.follows(at.highest(99), None),
        _ => stubborn(at),
    };
    let results = check(3, &others_keep_theirs, &names_itself, Bypass::NotSeen);
    let keys = Vec::from_iter(results[2].story.iter().map(|line| line.text.key));
    assert_eq!(keys, ["agreed", "pause", "agreed", "resume", "two-leaders"]);
}

#[test]
fn time_in_which_the_checker_did_not_run_is_not_counted() {
    let mut judge = Judge::new(3, TIMEOUT);
    judge.begin(&Fault::Start, Duration::ZERO);
    assert_eq!(judge.tick(Bypass::NotSeen, 100 * TIMEOUT), []);
}
