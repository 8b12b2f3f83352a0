//! Twelve simulated workers fetch one file of 3,000 MB. At the usual 100 MB/s, one transfer takes 30 s.

use mutirao_files::Object;

use super::*;

const SIZE: u64 = 3_000_000_000;
const STEP: Duration = Duration::from_millis(100);

/// The bytes that a normal link transfers per simulation step.
const FAST: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq)]
struct SimHost {
    down: u64,
    up: u64,
    is_reachable: bool,
    /// The simulation step at which the machine stops sending and reporting.
    dies_at: u32,
}

const HEALTHY: SimHost = SimHost { down: FAST, up: FAST, is_reachable: true, dies_at: u32::MAX };

fn request(worker: usize, objects: &[(u8, u64)]) -> LinkRequest {
    let address = SocketAddr::from(([10, 0, 0, 1], worker as u16));
    let forwarder = ForwarderInfo { address, fingerprint: String::new(), key: format!("{worker:064}"), clock: 0 };
    let objects = objects.iter().map(|(seed, size)| (Object { hash: [*seed; 32], size: *size }, 0)).collect();
    LinkRequest { forwarder: Some(forwarder), objects, ..LinkRequest::default() }
}

fn source_of(route: &FetchRoute) -> Option<usize> {
    route.source.as_ref().map(|source| source.address.port().into())
}

/// The seconds until all healthy workers have the file, or all workers if none is healthy.
fn completion_seconds(machines: &[SimHost; 12]) -> u32 {
    let mut tracker = ForwardTracker::default();
    let mut routes = Vec::from_iter(
        (0..12).map(|nth| tracker.answer(&request(nth, &[(1, SIZE)]), UplinkLoad::Sending, Time::ZERO).unwrap()),
    );
    let mut received = [0; 12];
    let mut connecting = [0; 12];
    for step in 1..9000 {
        let active = Vec::from_iter((0..12).filter(|nth| received[*nth] < SIZE && step < machines[*nth].dies_at));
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
            if sender.is_reachable && step < sender.dies_at {
                received[nth] += has.saturating_sub(received[nth]).min(machines[nth].down).min(share);
            }
            let state = match connecting[nth] % 15 {
                14 => ForwardedFetchState::SourceFailed,
                _ if received[nth] == SIZE => ForwardedFetchState::Complete,
                _ if (step + 2 * nth as u32).is_multiple_of(5) => ForwardedFetchState::Receiving,
                _ => continue,
            };
            let report =
                LinkRequest { fetch: Some(routes[nth].fetch), bytes: received[nth], state, ..request(nth, &[]) };
            routes[nth] = tracker.answer(&report, UplinkLoad::Sending, Time::ZERO + STEP * step).unwrap();
        }
    }
    panic!("some workers never get the file");
}

#[test]
fn one_bad_worker_or_two_anywhere_in_the_chain_cost_the_others_seconds() {
    assert!(completion_seconds(&[HEALTHY; 12]) <= 31);
    let faults = [
        ("slow", SimHost { down: FAST / 10, up: FAST / 10, ..HEALTHY }),
        ("slow to send", SimHost { up: FAST / 10, ..HEALTHY }),
        ("behind a firewall", SimHost { is_reachable: false, ..HEALTHY }),
        ("dying", SimHost { dies_at: 100, ..HEALTHY }),
    ];
    for (name, faulty) in faults {
        for position in [0, 1, 4, 5, 10] {
            let mut machines = [HEALTHY; 12];
            machines[position] = faulty;
            assert!(completion_seconds(&machines) <= 38, "{name} at {position}: {} s", completion_seconds(&machines));
            machines[position + 1] = faulty;
            assert!(
                completion_seconds(&machines) <= 45,
                "two {name} at {position}: {} s",
                completion_seconds(&machines)
            );
        }
    }
}

#[test]
fn with_firewalls_everywhere_the_master_sends_each_copy() {
    assert!(completion_seconds(&[SimHost { is_reachable: false, ..HEALTHY }; 12]) <= 12 * 30 + 5);
}

#[test]
fn only_shared_objects_come_from_a_worker_and_only_its_owner_reports_on_a_fetch() {
    let mut tracker = ForwardTracker::default();
    let mut ask = |request| tracker.answer(&request, UplinkLoad::Idle, Time::ZERO);
    let first = ask(request(0, &[(1, SIZE), (2, SIZE)])).unwrap();
    let second = ask(request(1, &[(3, SIZE), (2, SIZE)])).unwrap();
    assert_eq!((source_of(&first), source_of(&second), second.skipped), (None, Some(0), vec![0]));
    assert_eq!(source_of(&ask(request(1, &[(3, SIZE)])).unwrap()), None);
    assert!(ask(LinkRequest { fetch: Some(second.fetch), ..request(2, &[]) }).is_err());
}
