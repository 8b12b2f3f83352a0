use super::*;

#[test]
fn twelve_masters_are_nearly_as_quick_as_one_pool() {
    let size = Size { masters: 12, workers: 1, slots: 8 };
    for workload in Workload::ALL {
        let figures = measure(size, workload, 0).unwrap();
        assert!((1.0..=1.15).contains(&figures.last_ratio), "{workload:?}: {figures:?}");
        assert!((1.0..=1.15).contains(&figures.mean_ratio), "{workload:?}: {figures:?}");
        assert!(workload != Workload::OneMaster || figures.messages_per_job <= 2.0, "{figures:?}");
    }
}

#[test]
fn the_ideal_pool_gives_each_job_the_first_free_slot() {
    let job = |comes, takes| Job { master: 0, comes: Duration::from_secs(comes), takes: Duration::from_secs(takes) };
    let ends = workload::in_one_pool(&[job(0, 4), job(0, 1), job(0, 2), job(9, 1)], 2);
    assert_eq!((ends.count, ends.sum.as_secs(), ends.last.as_secs()), (4, 4 + 1 + 3 + 10, 10));
}
