use super::*;

#[test]
fn the_ideal_pool_gives_each_job_the_first_free_slot() {
    let job = |comes, takes| Job { master: 0, comes: Duration::from_secs(comes), takes: Duration::from_secs(takes) };
    let ends = workload::in_one_pool(&[job(0, 4), job(0, 1), job(0, 2), job(9, 1)], 2);
    assert_eq!((ends.count, ends.sum.as_secs(), ends.last.as_secs()), (4, 4 + 1 + 3 + 10, 10));
}
