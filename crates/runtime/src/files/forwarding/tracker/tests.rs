//! Twelve simulated workers fetch one file of 3,000 MB. At the usual 100 MB/s, one transfer takes 30 s.

use mutirao_files::Object;

use super::*;

const SIZE: u64 = 3_000_000_000;
const STEP: Duration = Duration::from_millis(100);

/// The bytes that a usual link moves in one step.
const FAST: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq)]
struct Machine {
    down: u64,
    up: u64,
    is_reachable: bool,
    /// The simulation step at which the machine stops sending and reporting.
    dies: u32,
}

const HEALTHY: Machine = Machine { down: FAST, up: FAST, is_reachable: true, dies: u32::MAX };

fn request(worker: usize, objects: &[(u8, u64)]) -> Request {
    let address = SocketAddr::from(([10, 0, 0, 1], worker as u16));
    let holder = Holder { address, fingerprint: String::new(), key: format!("{worker:064}"), clock: 0 };
    let objects = objects.iter().map(|(seed, size)| (Object { hash: [*seed; 32], size: *size }, 0)).collect();
    Request { holder: Some(holder), objects, ..Request::default() }
}

fn source_of(route: &Route) -> Option<usize> {
    route.source.as_ref().map(|source| source.address.port().into())
}

/// The seconds until all healthy workers have the file, or all workers if none is healthy.
fn seconds(machines: &[Machine; 12]) -> u32 {
    let mut tracker = Tracker::default();
    let mut routes = Vec::from_iter(
        (0..12).map(|nth| tracker.answer(&request(nth, &[(1, SIZE)]), Load::Sending, Time::ZERO).unwrap()),
    );
    let mut received = [0; 12];
    let mut connecting = [0; 12];
    for step in 1..9000 {
        let active = Vec::from_iter((0..12).filter(|nth| received[*nth] < SIZE && step < machines[*nth].dies));
        if active.iter().all(|nth| machines[*nth] != HEALTHY && machines.contains(&HEALTHY)) {
            return step / 10;
        }
        for &nth in &active {
            let source = source_of(&routes[nth]);
            let (sender, has) = source.map_or((HEALTHY, SIZE), |source| (machines[source], received[source]));
            let rivals = Vec::from_iter(active.iter().filter(|it| **it != nth && source_of(&routes[**it]) == source));
            let fair_share = sender.up / (1 + rivals.len() as u64);
            let share = sender.up - rivals.iter().map(|it| machines[**it].down.min(fair_share)).sum::<u64>();
            connecting[nth] = if sender.is_reachable { 0 } else { connecting[nth] + 1 };
            if sender.is_reachable && step < sender.dies {
                received[nth] += has.saturating_sub(received[nth]).min(machines[nth].down).min(share);
            }
            let state = match connecting[nth] % 15 {
                14 => FetchState::SourceFailed,
                _ if received[nth] == SIZE => FetchState::Complete,
                _ if (step + 2 * nth as u32).is_multiple_of(5) => FetchState::Receiving,
                _ => continue,
            };
            let report = Request { fetch: Some(routes[nth].fetch), bytes: received[nth], state, ..request(nth, &[]) };
            routes[nth] = tracker.answer(&report, Load::Sending, Time::ZERO + STEP * step).unwrap();
        }
    }
    panic!("some workers never get the file");
}

#[test]
fn one_bad_worker_or_two_anywhere_in_the_chain_cost_the_others_seconds() {
    assert!(seconds(&[HEALTHY; 12]) <= 31);
    let faults = [
        ("slow", Machine { down: FAST / 10, up: FAST / 10, ..HEALTHY }),
        ("slow to send", Machine { up: FAST / 10, ..HEALTHY }),
        ("behind a firewall", Machine { is_reachable: false, ..HEALTHY }),
        ("dying", Machine { dies: 100, ..HEALTHY }),
    ];
    for (name, faulty) in faults {
        for place in [0, 1, 4, 5, 10] {
            let mut machines = [HEALTHY; 12];
            machines[place] = faulty;
            assert!(seconds(&machines) <= 38, "{name} at {place}: {} s", seconds(&machines));
            machines[place + 1] = faulty;
            assert!(seconds(&machines) <= 45, "two {name} at {place}: {} s", seconds(&machines));
        }
    }
}

#[test]
fn with_firewalls_everywhere_the_master_sends_each_copy() {
    assert!(seconds(&[Machine { is_reachable: false, ..HEALTHY }; 12]) <= 12 * 30 + 5);
}

#[test]
fn only_shared_objects_come_from_a_worker_and_only_its_owner_reports_on_a_fetch() {
    let mut tracker = Tracker::default();
    let mut ask = |request| tracker.answer(&request, Load::Idle, Time::ZERO);
    let first = ask(request(0, &[(1, SIZE), (2, SIZE)])).unwrap();
    let second = ask(request(1, &[(3, SIZE), (2, SIZE)])).unwrap();
    assert_eq!((source_of(&first), source_of(&second), second.skipped), (None, Some(0), vec![0]));
    assert_eq!(source_of(&ask(request(1, &[(3, SIZE)])).unwrap()), None);
    assert!(ask(Request { fetch: Some(second.fetch), ..request(2, &[]) }).is_err());
}
