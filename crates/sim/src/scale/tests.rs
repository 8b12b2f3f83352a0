use super::*;

#[test]
fn the_ideal_pool_gives_each_job_the_first_free_slot() {
    let job = |submitted_at, duration| WorkloadJob {
        master: 0,
        submitted_at: Duration::from_secs(submitted_at),
        duration: Duration::from_secs(duration),
    };
    let ends = workload::ideal_completion_times(&[job(0, 4), job(0, 1), job(0, 2), job(9, 1)], 2);
    assert_eq!((ends.count, ends.sum.as_secs(), ends.last.as_secs()), (4, 4 + 1 + 3 + 10, 10));
}
