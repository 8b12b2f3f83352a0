//! Scripted tests of preemption in a lab with several masters.

use serde_json::json;

use super::SECOND;
use super::scripted::ScriptedLab;

impl ScriptedLab {
    /// Starts a master for each item, with a worker that has so many slots and GPUs, if it has any slots.
    fn new(sizes: &[(u32, u64)]) -> ScriptedLab {
        let workers = (0..).zip(sizes).map(|(home, (slots, gpus))| (home, *slots, *gpus));
        ScriptedLab::with_workers(sizes.len(), workers.filter(|(_, slots, _)| *slots > 0))
    }

    /// Submits preemptible jobs of the user `a` to the first master, and lets them run for a while.
    fn fill(&mut self, count: usize, needs: &[&str]) {
        (0..count).for_each(|_| self.submit(0, "a", json!({"PREEMPTIBLE": true, "NEEDS": needs})));
        self.advance(SECOND * 7);
    }

    /// Asserts which jobs run after five seconds, and that no more than `stopped` were ever stopped, even later.
    #[track_caller]
    fn assert_settles(&mut self, running: &str, stopped: usize) {
        for seconds in [5, 12] {
            self.advance(SECOND * seconds);
            let mut names = Vec::from_iter(self.running.iter().map(|(.., name)| name.as_str()));
            names.sort_unstable();
            assert_eq!((names.join(" ").as_str(), self.stopped), (running, stopped), "after {seconds} s");
        }
    }
}

#[test]
fn a_colleague_at_any_master_gets_one_slot_of_a_full_lab() {
    for sizes in [[(2, 0), (0, 0)], [(0, 0), (2, 0)], [(1, 0), (1, 0)]] {
        for master in [0, 1] {
            let mut lab = ScriptedLab::new(&sizes);
            lab.fill(3, &[]);
            lab.submit(master, "b", json!({}));
            lab.assert_settles("a b", 1);
        }
    }
}

#[test]
fn only_one_of_several_masters_preempts_a_job_for_a_colleague() {
    let mut lab = ScriptedLab::new(&[(2, 0), (2, 0), (0, 0)]);
    (0..2).for_each(|_| lab.submit(1, "a", json!({"PREEMPTIBLE": true})));
    lab.advance(SECOND);
    lab.fill(2, &[]);
    lab.submit(2, "b", json!({}));
    lab.assert_settles("a a a b", 1);
}

#[test]
fn nothing_is_preempted_while_another_master_has_an_idle_slot() {
    for master in [0, 2] {
        let mut lab = ScriptedLab::new(&[(2, 0), (1, 0), (0, 0)]);
        lab.fill(2, &[]);
        lab.submit(master, "b", json!({}));
        lab.assert_settles("a a b", 0);
    }
}

#[test]
fn nothing_is_preempted_for_a_job_that_fits_nowhere() {
    let mut lab = ScriptedLab::new(&[(0, 0), (2, 2)]);
    lab.fill(2, &["gpu"]);
    for master in [0, 1] {
        for needs in [json!({"NEEDS": ["typo"]}), json!({"MEMORY": 1_u64 << 40}), json!({"GPU_MEMORY": 1_u64 << 40})] {
            lab.submit(master, "b", needs);
        }
    }
    lab.assert_settles("a a", 0);
}

#[test]
fn a_guest_gives_way_to_a_job_with_other_needs_that_its_lender_can_meet() {
    for master in [0, 1] {
        let mut lab = ScriptedLab::new(&[(0, 0), (2, 0)]);
        lab.fill(2, &[]);
        lab.submit(master, "b", json!({"MEMORY": 10}));
        lab.assert_settles("a b", 1);
    }
}

#[test]
fn a_colleagues_slots_do_not_count_as_gpus() {
    for gpus_at in [0, 1] {
        let mut lab = ScriptedLab::new(&if gpus_at == 0 { [(2, 2), (4, 0)] } else { [(0, 0), (6, 2)] });
        lab.fill(3, &["gpu"]);
        (0..3).for_each(|_| lab.submit(1, "b-cpu", json!({})));
        lab.advance(SECOND);
        lab.submit(1, "b", json!({"NEEDS": ["gpu"]}));
        lab.assert_settles("a b b-cpu b-cpu b-cpu", 1);
    }
}

#[test]
fn a_job_does_not_time_out_while_another_masters_job_is_stopping() {
    for sizes in [[(0, 0), (1, 1)], [(1, 1), (0, 0)]] {
        let mut lab = ScriptedLab::new(&sizes);
        lab.fill(1, &["gpu"]);
        lab.stops_at_once = false;
        lab.submit(1, "b", json!({"NEEDS": ["gpu"], "TIMEOUT_MS": 1000, "ATTEMPTS": 1}));
        lab.advance(SECOND * 70);
        lab.end_stopped(lab.running[0].0, lab.running[0].1);
        lab.assert_settles("b", 1);
    }
}
