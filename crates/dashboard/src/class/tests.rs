use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

const T: u64 = 1_800_000_000;

fn send(class: &mut ClassMonitor, machine: u8, json: Value, now: u64) -> Result<(), String> {
    class.receive([127, 0, 0, machine].into(), Ok(json), now).map_err(String::from)
}

fn kinds(class: &mut ClassMonitor) -> Vec<&str> {
    class.new_events().map(|event| event.kind.as_str()).collect()
}

/// Builds a report with three workers and the given (direction, peer) loans.
fn farm(id: &str, loans: &[(&str, &str)]) -> Value {
    let loans: Vec<_> = loans.iter().map(|(way, peer)| json!({"direction": way, "peer_uuid": peer})).collect();
    json!({"server_uuid": id, "workers_alive": 3, "borrowed_workers": loans})
}

fn worker_locations(state: &ClusterState) -> Vec<String> {
    let name = |key| &state.masters[key].name;
    state.workers.values().map(|it| format!("{}:{}>{}:{}", it.name, name(&it.home), name(&it.at), it.status)).collect()
}

#[test]
fn every_variant_gives_the_same_figures() {
    let tasks = json!({"tasks_pending": 12, "tasks_running": 2, "tasks_failed": 1});
    let limits = json!({"max_task": 10, "release_task": 4});
    let nested = json!({"server_uuid": "A", "task": "performance_report", "performance": {
        "farm_state": {"workers": {"total_registered": 4, "workers_alive": 3}, "tasks": tasks},
        "config_thresholds": limits, "neighbors": [{"server_uuid": "B"}]}});
    let flat = json!({"server_uuid": "A", "mensage_id": "1", "performance": {}, "config_thresholds": limits,
        "farm_state": {"workers": {"workers_home": 2.0, "workers_recieved": "1"}, "tasks": tasks}});
    let envelope = json!({"type": "performance_report", "destination": {"node_id": "c", "node_label": "C"},
        "source": {"node_id": "a", "node_label": "A"},
        "payload": {"tasks_pending": 12, "tasks_running": 2, "tasks_failed": 1, "workers_active_here": 3,
            "thresholds": {"saturation_threshold": 10, "release_threshold": 4}, "system": {"cpu_percent": null}}});
    for report in [serde_json::from_str(&nested.to_string().to_uppercase()).unwrap(), nested, flat, envelope] {
        let mut class = ClassMonitor::default();
        send(&mut class, 1, report, T).unwrap();
        let state = class.tick(T);
        let master = &state.masters["1"];
        assert_eq!((&*master.name, &*master.reason, master.unlisted, state.workers.len()), ("A", "", 3, 0));
        assert_eq!((master.capacity, master.release, master.cpu), (Some(10), Some(4), None));
        assert_eq!(master.services["all"], JobsOverview { waiting: 12, running: 2, failed: 1 });
        assert_eq!(kinds(&mut class), ["PEER_LEARNT", "SATURATED"]);
    }
}

#[test]
fn a_loan_is_shown_once_and_ends_when_only_a_silent_farm_claims_it() {
    let mut class = ClassMonitor::default();
    send(&mut class, 1, farm("a", &[("out", "b"), ("out", "b")]), T).unwrap();
    assert_eq!(class.tick(T).masters["?b"].status, "UNKNOWN");
    send(&mut class, 2, farm("b", &[("in", "a")]), T).unwrap();
    let state = class.tick(T);
    assert_eq!(worker_locations(&state), [":a>b:", ":a>b:LENT"]);
    assert_eq!(state.masters.values().map(|master| master.unlisted).collect::<Vec<_>>(), [3, 2]);
    send(&mut class, 1, farm("a", &[]), T + STALE_AFTER).unwrap();
    assert!(class.tick(T + STALE_AFTER).workers.is_empty());
    assert_eq!(class.new_events().last().unwrap().text, "a got 2 workers back from b");
}

#[test]
fn a_lent_worker_is_counted_once_and_has_not_left_whoever_reports_first() {
    let report = |id: &str, home: u64, loans: Value| {
        // As in a native master's report, `workers_alive` includes a worker that has only lent its slots.
        json!({"server_uuid": id, "node_label": id.to_uppercase(), "workers_alive": 2, "workers_home": home, "borrowed_workers": loans})
    };
    let owner = report("a", 1, json!([{"direction": "out", "peer_uuid": "b", "worker_label": "ana"}]));
    let borrower = report("b", 2, json!([{"direction": "in", "peer_uuid": "a"}]));
    for order in [[&owner, &borrower], [&borrower, &owner]] {
        let mut class = ClassMonitor::default();
        send(&mut class, 1, report("a", 2, json!([])), T).unwrap();
        send(&mut class, 1, report("b", 2, json!([])), T).unwrap();
        for next in order {
            send(&mut class, 1, next.clone(), T).unwrap();
            let state = class.tick(T);
            assert_eq!((state.masters["1"].unlisted, state.masters["2"].unlisted, state.workers.len()), (1, 2, 1));
        }
        assert_eq!(worker_locations(&class.tick(T)), ["ana:A>B:"]);
        assert!(!kinds(&mut class).iter().any(|kind| ["WORKER_LEFT", "WORKER_JOINED"].contains(kind)));
        send(&mut class, 1, report("b", 1, json!([])), T).unwrap();
        assert_eq!(kinds(&mut class), ["WORKER_LEFT", "LOAN_ENDED"]);
    }
}

#[test]
fn a_named_worker_moves_when_its_loan_is_committed() {
    let node = |id: &str| json!({"node_id": id, "node_label": id.to_uppercase()});
    let mut class = ClassMonitor::default();
    for (sender, stage, expected) in [
        ("a", "offered", ""),
        ("a", "committed", "W:A>B:LENT"),
        ("b", "waiting_worker", "W:A>B:LENT"),
        ("b", "active", "W:A>B:"),
    ] {
        let loan =
            json!({"worker": node("w"), "home_master": node("a"), "target_master": node("b"), "loan_state": stage});
        let report = json!({"source": node(sender), "payload": {"tasks_pending": 0, "loans": [loan]}});
        send(&mut class, 1, report, T).unwrap();
        assert_eq!(worker_locations(&class.tick(T)).concat(), expected);
    }
}

#[test]
fn a_silent_farm_gets_stale_times_out_and_is_forgotten() {
    let mut class = ClassMonitor::default();
    send(&mut class, 1, farm("a", &[]), T).unwrap();
    for (silence, status, stale) in [(14, "ALIVE", None), (15, "ALIVE", Some(T)), (35, "TIMEOUT", Some(T))] {
        let master = &class.tick(T + silence).masters["1"];
        assert_eq!((&*master.status, master.stale), (status, stale));
    }
    send(&mut class, 1, farm("a", &[]), T + 40).unwrap();
    assert_eq!(class.tick(T + 40).masters["1"].reason, "the report has no number for tasks_pending, tasks_running");
    assert!(class.tick(T + 40 + FORGET_AFTER).masters.is_empty());
    assert_eq!(kinds(&mut class), ["PEER_LEARNT", "PEER_TIMEOUT", "PEER_ALIVE", "PEER_TIMEOUT", "PEER_FORGOTTEN"]);
    assert_eq!(class.tick(T + 5000), ClusterState { now: T + 5000, ..ClusterState::default() });
}

#[test]
fn farms_with_one_name_stay_apart_and_a_loan_finds_the_right_one() {
    let mut class = ClassMonitor::default();
    send(&mut class, 1, farm("a", &[]), T).unwrap();
    send(&mut class, 2, farm("a", &[("out", "b")]), T).unwrap();
    send(&mut class, 1, json!({"server_uuid": "a", "hostname": "lab", "tasks_pending": 0}), T).unwrap();
    send(&mut class, 3, farm("b", &[("in", "a")]), T).unwrap();
    assert_eq!(worker_locations(&class.tick(T)), [":a (127.0.0.2)>b:"]);
    assert_eq!(class.tick(T).masters["3"].name, "a (lab)");
}

#[test]
fn throughput_is_the_growth_of_counters_that_may_restart() {
    let mut class = ClassMonitor::default();
    for (time, count) in [(4, 9000), (14, 9100), (24, 7)] {
        send(&mut class, 1, json!({"server_uuid": "a", "tasks_completed": count}), T + time).unwrap();
    }
    assert_eq!(class.tick(T + 24).throughput.into_values().collect::<Vec<_>>(), [0, 50, 50, 4, 3]);
}

#[test]
fn mistakes_are_explained_without_flooding_the_events() {
    let mut class = ClassMonitor::default();
    for (json, cause) in [
        (json!("{}"), "JSON object"),
        (json!({"TASK": "HEARTBEAT"}), "`HEARTBEAT`"),
        (json!({"neighbors": [{"server_uuid": "b"}]}), "`server_uuid`"),
        (json!({"server_uuid": "a", "tasks_pending": -1}), "no statistics"),
    ] {
        (0..2).for_each(|_| assert!(send(&mut class, 7, json.clone(), T).is_err()));
        let news: Vec<_> = class.new_events().collect();
        assert!(matches!(news[..], [it] if it.text.contains(cause) && it.text.contains("127.0.0.7")), "{news:?}");
    }
    (0..20).for_each(|task| drop(send(&mut class, 7, json!({"task": task}), T)));
    assert_eq!(class.tick(T).events.len(), MAX_MISTAKES);
}

#[test]
fn farms_and_events_are_bounded() {
    let mut class = ClassMonitor::default();
    for number in 0..500 {
        let peers = ["w", "x", "y", "z"].map(|peer| format!("{peer}{number}"));
        let report = farm(&number.to_string(), &peers.each_ref().map(|peer| ("in", &**peer)));
        assert_eq!(send(&mut class, (number / 100) as u8, report, T).is_ok(), number < 400 && number % 100 < 64);
    }
    send(&mut class, 9, farm("late", &[]), T + STALE_AFTER).unwrap();
    let state = class.tick(T + STALE_AFTER);
    assert_eq!((class.farms.len(), state.masters.len(), state.events.len()), (MAX_FARMS, 2 * MAX_FARMS, MAX_EVENTS));
}

/// Generates JSON with report keys in arbitrary places.
fn any_json() -> impl Strategy<Value = Value> {
    let key = "server_uuid|source|node_(id|label)|hostname|tasks_(pending|completed|failed)|oldest_task_age_s|\
               workers_(home|received)|loans|direction|peer_uuid|(home|target)_master|worker|max_task|cpu_percent";
    let leaf = prop_oneof![
        any::<f64>().prop_map(Value::from),
        any::<u32>().prop_map(Value::from),
        "a|b|in|out|NaN|1e999|.{0,80}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 60, 6, move |inner| {
        let fields = prop::collection::vec((key, inner.clone()), 0..8).prop_map(Value::from_iter);
        prop_oneof![3 => fields, 1 => prop::collection::vec(inner, 0..3).prop_map(Value::from)]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(4), ..ProptestConfig::with_cases(128) })]

    #[test]
    #[ignore = "slow: .ci/run long-units"]
    fn no_json_panics_or_leaves_a_worker_without_masters(
        steps in prop::collection::vec((any_json(), "a|b", "in|out", "a|b|c", 0..2u8, 0..40u64), 1..10),
    ) {
        let mut class = ClassMonitor::default();
        let mut now = T;
        for (json, id, direction, peer, machine, pause) in steps {
            now += pause;
            let mut report = farm(&id, &[(&direction, &peer)]);
            report["borrowed_workers"].as_array_mut().unwrap().push(json.clone());
            report["performance"] = json.clone();
            let _ = [json, report].map(|json| send(&mut class, machine, json, now));
            let state = class.tick(now);
            for WorkerOverview { home, at, .. } in state.workers.values() {
                prop_assert!(home != at && state.masters.contains_key(home) && state.masters.contains_key(at));
            }
            prop_assert!(class.new_events().all(|event| !event.text.contains(char::is_control)));
        }
    }
}
