//! Tests the rules of slot lending, each with a few masters.

mod cluster;
mod model;

use std::time::Duration;

use cluster::{FakeJobState, SlotTestCluster, TIMEOUT, hello, id, policy, ready_queue};
use mutirao_state_machine::{Outcome, StateMachine};
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{QualifiedMethod, SlotHello};

use super::{LendingRule, NeighbourGrant, ReadyQueueInfo, SlotConfig, SlotLoans, SlotPolicy};
use crate::whole::{Lend, LoanConfig};

const SHORT_WAIT: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

fn ok() -> Outcome {
    Outcome::Ok(Json::trusted("1"))
}

fn sleep() -> ReadyQueueInfo {
    ready_queue("sleep", 0)
}

fn exit(code: u32) -> Outcome {
    let result = Some(Json::trusted(format!(r#"{{"EXIT":{code}}}"#)));
    Outcome::Failed { detail: format!("exit code {code}"), result, retry: false, cause: Cause::Other }
}

/// The number of master `of`'s jobs running on the workers of master `at`.
fn running(cluster: &SlotTestCluster, of: usize, at: usize) -> usize {
    let all = cluster.masters[at].workers.iter().flat_map(|worker| &worker.running);
    all.filter(|attempt| attempt.job_id.as_str().starts_with(&format!("m{of}-"))).count()
}

fn waiting(cluster: &SlotTestCluster, master: usize) -> usize {
    cluster.masters[master].jobs.iter().filter(|job| job.state == FakeJobState::Waiting).count()
}

/// Creates a cluster in which m0 has no worker and runs `jobs` jobs on the only worker of m1.
fn cluster_with_guests(slots: u32, jobs: usize) -> SlotTestCluster {
    let mut cluster = SlotTestCluster::new(&[&[], &[slots]]);
    cluster.submit(0, &sleep(), jobs);
    cluster.run(SHORT_WAIT);
    assert_eq!(running(&cluster, 0, 1), jobs.min(slots as usize));
    cluster
}

#[test]
fn one_waiting_job_gets_a_slot_quickly() {
    let mut cluster = SlotTestCluster::new(&[&[1], &[1]]);
    cluster.submit(0, &sleep(), 2);
    cluster.run(Duration::from_millis(30));
    assert_eq!((running(&cluster, 0, 0), running(&cluster, 0, 1)), (1, 1));
    cluster.finish(1, 0, 0, ok());
    cluster.deliver_all();
    assert_eq!(cluster.masters[0].jobs[1].state, FakeJobState::Ended(id("m1-w0"), true));
}

#[test]
fn borrowing_starts_sooner_for_jobs_known_to_be_slow() {
    for is_slow in [false, true] {
        let mut cluster = SlotTestCluster::new(&[&[1], &[1]]);
        cluster.masters[0].is_slow = is_slow;
        cluster.submit(0, &sleep(), 2);
        cluster.run(Duration::from_millis(10));
        assert_eq!(running(&cluster, 0, 1), usize::from(is_slow));
    }
}

#[test]
fn a_queue_that_empties_by_itself_causes_no_message() {
    let mut cluster = SlotTestCluster::new(&[&[1], &[1]]);
    cluster.submit(0, &sleep(), 30);
    for _ in 0..30 {
        cluster.run(Duration::from_millis(2));
        cluster.finish(0, 0, 0, ok());
    }
    cluster.run(60 * SECOND);
    assert_eq!((cluster.sent, cluster.deadline()), (0, None));
}

#[test]
fn only_the_free_slots_of_a_busy_worker_are_lent() {
    let mut cluster = SlotTestCluster::new(&[&[], &[16]]);
    cluster.submit(1, &sleep(), 4);
    cluster.submit(0, &sleep(), 100);
    cluster.run(SHORT_WAIT);
    assert_eq!((running(&cluster, 1, 1), running(&cluster, 0, 1)), (4, 12));
}

#[test]
fn consecutive_jobs_take_two_messages_each() {
    let mut cluster = cluster_with_guests(1, 100);
    let before = cluster.sent;
    for _ in 0..50 {
        cluster.finish(1, 0, 0, ok());
        cluster.run(Duration::from_millis(10));
    }
    assert_eq!(cluster.sent - before, 100);
}

#[test]
fn masters_stop_sending_after_the_last_job() {
    let mut cluster = cluster_with_guests(2, 1);
    cluster.finish(1, 0, 0, ok());
    cluster.run(60 * SECOND);
    assert_eq!((cluster.ends.len(), cluster.deadline()), (0, None));
    assert_eq!(cluster.masters[1].workers[0].reserved, 0);
}

#[test]
fn a_lender_offers_a_slot_when_it_becomes_free_without_being_asked_again() {
    let mut cluster = SlotTestCluster::new(&[&[], &[1]]);
    cluster.submit(1, &sleep(), 1);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SHORT_WAIT);
    let before = cluster.sent;
    cluster.run(50 * SECOND);
    assert_eq!(cluster.sent, before);
    cluster.finish(1, 0, 0, ok());
    cluster.deliver_all();
    assert_eq!(running(&cluster, 0, 1), 1);
}

#[test]
fn the_lender_gets_the_next_slot_that_becomes_free() {
    let mut cluster = cluster_with_guests(2, 10);
    cluster.submit(1, &sleep(), 1);
    cluster.run(SECOND);
    cluster.finish(1, 0, 0, ok());
    cluster.run(SHORT_WAIT);
    assert_eq!((running(&cluster, 1, 1), running(&cluster, 0, 1)), (1, 1));
}

#[test]
fn after_the_grace_the_youngest_guest_is_stopped_and_loses_no_attempt() {
    let mut cluster = cluster_with_guests(2, 1);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SECOND);
    cluster.submit(1, &sleep(), 1);
    cluster.run(policy().grace - SHORT_WAIT);
    assert_eq!(running(&cluster, 0, 1), 2);
    cluster.run(2 * SHORT_WAIT);
    let jobs = &cluster.masters[0].jobs;
    assert_eq!((&jobs[0].state, &jobs[1].state), (&FakeJobState::Running(id("m1-w0")), &FakeJobState::Waiting));
    assert!(jobs[1].counted == 0 && jobs[1].reason.contains("stopped for a job of the owner"), "{:?}", jobs[1]);
    assert_eq!(running(&cluster, 1, 1), 1);
}

#[test]
fn no_guest_is_stopped_if_another_master_has_a_slot_or_the_worker_could_not_run_the_job() {
    let mut cluster = SlotTestCluster::new(&[&[], &[1], &[1]]);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SHORT_WAIT);
    cluster.submit(1, &sleep(), 1);
    cluster.submit(1, &ready_queue("render", 0), 1);
    cluster.run(30 * SECOND);
    assert_eq!((running(&cluster, 0, 1), running(&cluster, 1, 2), waiting(&cluster, 1)), (1, 1, 1));
}

#[test]
fn borrowers_share_equally_whoever_came_first() {
    let mut cluster = SlotTestCluster::new(&[&[], &[], &[6]]);
    cluster.submit(0, &sleep(), 50);
    cluster.run(SHORT_WAIT);
    cluster.submit(1, &sleep(), 50);
    cluster.run(SHORT_WAIT);
    for _ in 0..20 {
        cluster.finish(2, 0, 0, ok());
        cluster.run(SHORT_WAIT);
    }
    assert_eq!((running(&cluster, 0, 2), running(&cluster, 1, 2)), (3, 3));
}

#[test]
fn a_slot_that_is_left_over_among_large_shares_costs_no_message() {
    let mut cluster = SlotTestCluster::new(&[&[], &[], &[17]]);
    let finish_thirty = |cluster: &mut SlotTestCluster| {
        for _ in 0..30 {
            cluster.finish(2, 0, 0, ok());
            cluster.deliver_all();
        }
    };
    cluster.submit(0, &sleep(), 100);
    cluster.submit(1, &sleep(), 100);
    cluster.run(SHORT_WAIT);
    finish_thirty(&mut cluster);
    let before = cluster.sent;
    finish_thirty(&mut cluster);
    assert_eq!(cluster.sent - before, 2 * 30, "one ENDED and one RUN for each job");
    assert_eq!(running(&cluster, 0, 2).abs_diff(running(&cluster, 1, 2)), 1);
}

#[test]
fn after_a_needless_offer_few_masters_are_asked_at_first_and_all_within_a_second() {
    let mut farms: Vec<&[u32]> = vec![&[1]; 20];
    farms[0] = &[];
    let mut cluster = SlotTestCluster::new(&farms);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SHORT_WAIT);
    (1..20).for_each(|master| cluster.submit(master, &ReadyQueueInfo { is_local: true, ..sleep() }, 1));
    cluster.submit(0, &sleep(), 1);
    cluster.run(SHORT_WAIT);
    assert_eq!(cluster.ends.len() / 2, 8);
    cluster.run(SECOND / 2);
    assert_eq!(cluster.ends.len() / 2, 19);
}

#[test]
fn ties_go_to_the_master_that_has_lent_more() {
    for helper in [0, 1] {
        let mut cluster = SlotTestCluster::new(&[&[1], &[1], &[1]]);
        cluster.submit(1 - helper, &sleep(), 1);
        cluster.submit(2, &sleep(), 2);
        cluster.run(5 * SECOND);
        cluster.finish(helper, 0, 0, ok());
        cluster.submit(helper, &sleep(), 2);
        cluster.submit(1 - helper, &sleep(), 1);
        cluster.run(SECOND);
        cluster.finish(2, 0, 0, ok());
        cluster.deliver_all();
        assert_eq!(running(&cluster, helper, 2), 1);
    }
}

#[test]
fn a_worker_that_lacks_the_program_gets_no_more_of_that_batch() {
    let mut cluster = SlotTestCluster::new(&[&[], &[1]]);
    cluster.submit(0, &ready_queue("shell", 1), 3);
    cluster.run(SHORT_WAIT);
    cluster.finish(1, 0, 0, exit(127));
    cluster.run(200 * SECOND);
    assert_eq!((waiting(&cluster, 0), cluster.masters[0].jobs[0].counted), (3, 0));
    assert!(cluster.sent < 30, "{} messages", cluster.sent);
    assert_eq!(cluster.masters[0].jobs[0].reason, "exit code 127");
    cluster.submit(0, &ready_queue("shell", 2), 1);
    cluster.run(SHORT_WAIT);
    assert_eq!(cluster.masters[0].jobs[3].state, FakeJobState::Running(id("m1-w0")));
}

#[test]
fn a_worker_is_asked_for_again_as_soon_as_it_is_no_longer_avoided() {
    let mut cluster = SlotTestCluster::new(&[&[], &[1, 1]]);
    cluster.submit(0, &ready_queue("shell", 0), 5);
    cluster.run(SHORT_WAIT);
    cluster.finish(1, 0, 0, exit(127));
    cluster.finish(1, 1, 0, exit(127));
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 0, 1), 0);
    cluster.masters[0].avoided.remove(0);
    cluster.run(SECOND);
    let workers = &cluster.masters[1].workers;
    assert_eq!((workers[0].running.len(), workers[1].running.len()), (1, 0));
}

#[test]
fn other_guest_failures_count_as_job_failures() {
    for (service, outcome) in [("shell", exit(1)), ("sleep", exit(127))] {
        let mut cluster = SlotTestCluster::new(&[&[], &[1]]);
        cluster.submit(0, &ready_queue(service, 0), 2);
        cluster.run(SHORT_WAIT);
        cluster.finish(1, 0, 0, outcome);
        cluster.run(SHORT_WAIT);
        assert_eq!(cluster.masters[0].jobs[0].state, FakeJobState::Ended(id("m1-w0"), false));
        assert_eq!(running(&cluster, 0, 1), 1);
    }
}

#[test]
fn local_jobs_stay_and_do_not_hold_up_the_others() {
    let mut cluster = SlotTestCluster::new(&[&[], &[4]]);
    cluster.submit(0, &ReadyQueueInfo { is_local: true, ..sleep() }, 2);
    cluster.run(SECOND);
    assert_eq!(cluster.sent, 0);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SECOND);
    assert_eq!((running(&cluster, 0, 1), &cluster.masters[0].jobs[2].state), (1, &FakeJobState::Running(id("m1-w0"))));
}

#[test]
fn jobs_that_stay_in_the_lab_use_its_other_masters() {
    let mut cluster = SlotTestCluster::new(&[&[], &[4]]);
    cluster.submit(0, &ReadyQueueInfo { is_lab_only: true, ..sleep() }, 2);
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 0, 1), 2);
}

#[test]
fn jobs_that_stay_in_the_lab_only_find_out_whether_a_neighbour_is_idle() {
    let grant = NeighbourGrant { name: "lab".into(), slots: None, methods: Vec::new(), sandboxed: false, circle: None };
    let mut cluster = SlotTestCluster::new(&[&[], &[1]]);
    cluster.connect_neighbours(&[grant.clone(), grant]);
    let kept = ReadyQueueInfo { is_lab_only: true, ..sleep() };
    cluster.submit(1, &sleep(), 1);
    cluster.submit(0, &kept, 2);
    cluster.run(5 * SECOND);
    assert!(!cluster.masters[0].slots.has_idle_neighbour(&kept));

    cluster.finish(1, 0, 0, ok());
    cluster.run(SECOND);
    assert!(cluster.masters[0].slots.has_idle_neighbour(&kept));
    assert_eq!((waiting(&cluster, 0), cluster.masters[1].workers[0].reserved), (2, 0));

    let before = cluster.sent;
    cluster.run(SECOND);
    assert!(cluster.sent - before < 10, "the neighbour is not asked again");
}

#[test]
fn the_lenders_settings_are_enforced() {
    for (policy, expected) in [
        (SlotPolicy { keep: 1, ..policy() }, 4),
        (SlotPolicy { keep: 3, ..policy() }, 0),
        (SlotPolicy { cap: Some(1), ..policy() }, 2),
        (SlotPolicy { lend: Lend::Nobody, ..policy() }, 0),
        (SlotPolicy { lend: Lend::Group, ..policy() }, 0),
        (SlotPolicy { rule: LendingRule::Threshold, ..policy() }, 0),
    ] {
        let mut cluster = SlotTestCluster::new(&[&[], &[2, 2, 2]]);
        cluster.configure(1, policy.clone());
        cluster.submit(0, &sleep(), 10);
        cluster.run(SECOND);
        assert_eq!(running(&cluster, 0, 1), expected, "{policy:?}");
        assert_eq!(cluster.masters[0].slots.offers_only_slots(&id("m1")), policy.rule == LendingRule::Slots);
        cluster.configure(1, self::policy());
        cluster.run(SHORT_WAIT);
        assert_eq!(running(&cluster, 0, 1), 6, "after {policy:?}");
    }
}

#[test]
fn a_cooldown_begins_when_the_last_slot_is_back() {
    let mut cluster = cluster_with_guests(1, 2);
    cluster.configure(1, SlotPolicy { cooldown: 5 * SECOND, ..policy() });
    for _ in 0..2 {
        cluster.finish(1, 0, 0, ok());
        cluster.run(SHORT_WAIT);
    }
    cluster.submit(0, &sleep(), 1);
    cluster.run(4 * SECOND);
    assert_eq!(running(&cluster, 0, 1), 0);
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 0, 1), 1);
}

#[test]
fn the_defaults_of_keep_and_cooldown_apply_only_if_somebody_has_set_them() {
    let default = LoanConfig::default();
    assert_eq!((policy().rule, policy().keep, policy().cooldown), (LendingRule::Slots, 0, Duration::ZERO));
    let set = SlotConfig { sets_threshold: true, sets_keep: true, sets_cooldown: true, ..SlotConfig::default() };
    let policy = set.policy(&default);
    assert_eq!((policy.rule, policy.keep, policy.cooldown), (LendingRule::Threshold, 1, default.cooldown));
    assert_eq!(SlotConfig { rule: Some(LendingRule::Slots), ..set }.policy(&default).rule, LendingRule::Slots);
}

#[test]
fn a_broken_link_loses_neither_a_job_nor_a_result() {
    let mut cluster = cluster_with_guests(2, 2);
    cluster.finish(1, 0, 0, ok());
    cluster.break_links();
    cluster.run(3 * TIMEOUT);
    let jobs = &cluster.masters[0].jobs;
    assert_eq!(
        (&jobs[0].state, &jobs[1].state),
        (&FakeJobState::Ended(id("m1-w0"), true), &FakeJobState::Running(id("m1-w0")))
    );
    assert!(jobs.iter().all(|job| job.attempt.attempt == 1));
}

#[test]
fn after_a_long_partition_both_sides_give_up_and_the_attempt_does_not_count() {
    let mut cluster = cluster_with_guests(1, 1);
    cluster.is_partitioned = true;
    cluster.break_links();
    cluster.run(2 * TIMEOUT);
    assert_eq!((running(&cluster, 0, 1), waiting(&cluster, 0), cluster.masters[0].jobs[0].counted), (0, 1, 0));
    cluster.is_partitioned = false;
    cluster.run(2 * SECOND);
    assert_eq!(running(&cluster, 0, 1), 1);
}

#[test]
fn a_restarted_borrower_finds_its_jobs_and_a_restarted_lender_gives_them_back() {
    let mut cluster = cluster_with_guests(1, 1);
    cluster.crash(0);
    cluster.run(3 * TIMEOUT);
    assert_eq!((running(&cluster, 0, 1), cluster.masters[0].jobs[0].attempt.attempt), (1, 1));
    cluster.crash(1);
    cluster.run(SECOND);
    let job = &cluster.masters[0].jobs[0];
    assert_eq!((running(&cluster, 0, 1), job.attempt.attempt, job.counted), (1, 2, 0));
}

#[test]
fn a_lost_worker_costs_an_attempt() {
    let mut cluster = cluster_with_guests(1, 1);
    cluster.lose_worker(1, 0);
    cluster.run(SHORT_WAIT);
    assert_eq!(cluster.masters[0].jobs[0].counted, 1);
}

#[test]
fn a_frozen_borrower_cannot_keep_offered_slots() {
    let mut cluster = cluster_with_guests(1, 5);
    cluster.masters[0].is_frozen = true;
    cluster.finish(1, 0, 0, ok());
    cluster.submit(1, &sleep(), 1);
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 1, 1), 1);
    cluster.masters[0].is_frozen = false;
    cluster.run(SHORT_WAIT);
    assert!(!cluster.is_oversubscribed && cluster.masters[0].jobs.iter().all(|job| job.counted == 0));
}

#[test]
fn no_command_runs_for_an_unauthenticated_master() {
    let mut cluster = SlotTestCluster::new(&[&[], &[2]]);
    cluster.masters[0].slots = SlotLoans::new(SlotHello { open: true, ..hello(0) }, policy(), &[]);
    cluster.submit(0, &ready_queue("shell", 0), 1);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SECOND);
    assert_eq!((&cluster.masters[0].jobs[0].state, running(&cluster, 0, 1)), (&FakeJobState::Waiting, 1));
    let why = cluster.masters[0].slots.why_no_slot(&ready_queue("shell", 0));
    assert_eq!(
        why,
        [(Cause::Other, "m1 runs no commands for an unprotected master that anybody can reach".to_owned())]
    );
    assert!(!cluster.masters[0].slots.why_no_slot(&sleep()).iter().any(|(_, clause)| clause.contains("commands")));
}

#[test]
fn each_job_reports_the_refusal_that_applies_to_it() {
    use super::refusals::{find_applicable, for_all_jobs, method_not_allowed, needs_unmet};
    let needing =
        |name| ReadyQueueInfo { needs: mutirao_wire::Needs::default().with_named([name]).unwrap(), ..sleep() };
    let ready_queues = [ready_queue("primes", 0), needing("gpu"), needing("licence"), sleep()];
    let clauses = [
        method_not_allowed(&ready_queues[0].method),
        needs_unmet(&ready_queues[1].needs),
        needs_unmet(&ready_queues[2].needs),
        "limits".into(),
    ];
    let mut refusals = clauses.clone().map(|clause| for_all_jobs(Cause::Other, clause));
    for (refusal, queue) in refusals.iter_mut().zip(&ready_queues[..3]) {
        refusal.method = Some(queue.method.clone());
        refusal.needs = queue.needs.clone();
    }
    for (queue, clause) in ready_queues.iter().zip(&clauses) {
        assert_eq!(find_applicable(&refusals, queue).unwrap().1, clause);
    }
}

#[test]
fn a_grant_allows_commands_only_by_name_or_sandboxed() {
    let grant = |methods: &[&str]| NeighbourGrant {
        sandboxed: false,
        circle: None,
        name: "lab".into(),
        slots: None,
        methods: methods.iter().map(|it| (*it).into()).collect(),
    };
    let method = |service| -> QualifiedMethod { ready_queue(service, 0).method };
    assert!(grant(&[]).may_lend_for(&method("sleep")) && grant(&["sl*"]).may_lend_for(&method("sleep")));
    assert!(!grant(&["text.*"]).may_lend_for(&method("sleep")) && !grant(&["text.*"]).may_borrow_for(&method("sleep")));
    assert!(!grant(&[]).may_lend_for(&method("shell")) && !grant(&["*"]).may_lend_for(&method("shell")));
    assert!(grant(&["shell.*"]).may_lend_for(&method("shell")) && grant(&[]).may_borrow_for(&method("shell")));
    let sandboxed = |methods| NeighbourGrant { sandboxed: true, ..grant(methods) };
    assert!(sandboxed(&[]).may_lend_for(&method("shell")) && !sandboxed(&["text.*"]).may_lend_for(&method("shell")));
}

#[test]
fn a_single_job_does_not_wake_every_master() {
    let mut farms: Vec<&[u32]> = vec![&[1]; 40];
    farms[0] = &[];
    let mut cluster = SlotTestCluster::new(&farms);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SECOND);
    assert_eq!(waiting(&cluster, 0), 0);
    assert!(cluster.ends.len() <= 4, "{} ends of links", cluster.ends.len());
    assert!(cluster.masters.iter().all(|master| master.slots.deadline().is_none_or(|due| due > cluster.now)));
}

#[test]
fn a_released_worker_is_free_of_guests_after_the_grace() {
    let mut cluster = cluster_with_guests(2, 5);
    assert!(cluster.masters[1].slots.release(&id("m1-w0"), cluster.now).is_some());
    cluster.finish(1, 0, 0, ok());
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 0, 1), 1);
    cluster.run(policy().grace);
    assert!(cluster.masters[0].jobs[1].reason.contains("an administrator released"));
    cluster.run(590 * SECOND);
    assert_eq!(running(&cluster, 0, 1), 0, "the stopped job does not begin anew");
    cluster.run(20 * SECOND);
    assert_eq!(running(&cluster, 0, 1), 2);
}

#[test]
fn idle_keepalives_are_rare_only_between_circle_members() {
    let is_quiet = |circles: [Option<&str>; 2]| {
        let mut cluster = SlotTestCluster::new(&[&[1], &[1]]);
        cluster.connect_neighbours(&circles.map(|circle| NeighbourGrant {
            name: "lab".into(),
            slots: None,
            methods: Vec::new(),
            sandboxed: true,
            circle: circle.map(str::to_owned),
        }));
        let ends = cluster.ends.clone();
        cluster.run(600 * SECOND);
        assert_eq!((cluster.ends.len(), &cluster.ends), (4, &ends), "the first two links are still open");
        cluster.sent < 60
    };
    let floor = Some("floor");
    assert_eq!([[floor, floor], [floor, None], [None, floor], [None, None]].map(is_quiet), [true, false, false, false]);
}

#[test]
fn a_master_with_another_protocol_number_borrows_nothing_until_it_is_upgraded() {
    let mut cluster = SlotTestCluster::new(&[&[], &[2]]);
    let older = SlotHello { protocol: mutirao_wire::Protocol(1), ..hello(0) };
    cluster.masters[0].slots = SlotLoans::new(older, policy(), &[]);
    cluster.submit(0, &sleep(), 1);
    cluster.run(20 * SECOND);
    assert_eq!(waiting(&cluster, 0), 1);
    assert!(cluster.sent < 10, "a refused master does not retry at once: {} messages", cluster.sent);

    cluster.masters[0].slots = SlotLoans::new(hello(0), policy(), &[]);
    cluster.submit(0, &sleep(), 1);
    cluster.run(SECOND);
    assert_eq!(running(&cluster, 0, 1), 2);
}
