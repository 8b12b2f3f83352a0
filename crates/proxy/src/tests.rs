//! Tests load balancing, health tracking, routing and sticky cookies, without sockets.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use mutirao_auth::Secret;
use mutirao_http_framing::{Head, field_space};

use super::balance::{Algorithm, BackendCandidate, Balancer};
use super::connection_pressure::ConnectionPressure;
use super::health::{BackendHealth, HealthInput, HealthStatus};
use super::table::NoBackend;
use super::{HealthChecks, ProxyConfig, ProxyState, RouteConfig};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn weighted_candidates(weights: &[f64]) -> Vec<BackendCandidate> {
    let candidate =
        |(index, &weight)| BackendCandidate { index, id: index as u64, weight, ..BackendCandidate::default() };
    weights.iter().enumerate().map(candidate).collect()
}

/// The backends chosen for 12,000 consecutive client addresses. With `stay_active`, requests never finish.
fn choices(algorithm: Algorithm, candidates: &[BackendCandidate], stay_active: bool) -> Vec<usize> {
    let mut balancer = Balancer::new(10, 7);
    let mut candidates = candidates.to_vec();
    let choose = |client| {
        balancer.candidates.clone_from(&candidates);
        let index = balancer.choose(algorithm, Ipv4Addr::from_bits(client).into()).unwrap();
        if stay_active {
            candidates[index].active += 1;
        }
        index
    };
    (0..12_000).map(choose).collect()
}

/// Each count must be within `sigmas` standard deviations of what independent draws in these proportions would give.
#[track_caller]
fn assert_shares(choices: &[usize], parts: &[f64], sigmas: f64) {
    for (index, part) in parts.iter().enumerate() {
        let share = part / parts.iter().sum::<f64>();
        let count = choices.iter().filter(|it| **it == index).count();
        let mean = share * choices.len() as f64;
        assert!((count as f64 - mean).abs() <= sigmas * (mean * (1.0 - share)).sqrt(), "{index}: {count} for {mean}");
    }
}

#[test]
fn idle_backends_get_traffic_by_weight() {
    for algorithm in Algorithm::value_variants() {
        for weights in [[1.0; 4], [4.0, 2.0, 1.0, 0.1]] {
            assert_shares(&choices(*algorithm, &weighted_candidates(&weights), false), &weights, 4.0);
        }
    }
}

#[test]
fn round_robin_is_exact_and_smooth() {
    for algorithm in [Algorithm::RoundRobin, Algorithm::LeastConnections] {
        assert!(choices(algorithm, &weighted_candidates(&[1.0; 3]), false).chunks(3).all(|it| it == [0, 1, 2]));
    }
    let turns = choices(Algorithm::Weighted, &weighted_candidates(&[5.0, 1.0, 1.0]), false);
    assert!(turns.as_chunks().0.iter().all(|it| *it == [0, 0, 1, 0, 2, 0, 0]));
}

#[test]
fn running_requests_are_spread_far_more_evenly_than_by_chance() {
    for algorithm in [Algorithm::LeastConnections, Algorithm::P2c] {
        let mut candidates = weighted_candidates(&[1.0, 1.0, 1.0, 2.0]);
        assert_shares(&choices(algorithm, &candidates, true), &[1.0, 1.0, 1.0, 2.0], 0.1);
        candidates[1].active = 1;
        assert!(!choices(algorithm, &candidates, false).contains(&1));
    }
}

#[test]
fn removing_one_of_n_backends_moves_only_its_clients_and_spreads_them() {
    for n in [2, 5, 10] {
        let mut parts = vec![1.0; n];
        let all = weighted_candidates(&vec![1.0; n]);
        let [before, after] = [&all[..], &all[1..]].map(|it| choices(Algorithm::IpHash, it, false));
        assert_shares(&before, &parts, 4.0);
        let (from, to): (Vec<_>, Vec<_>) = before.into_iter().zip(after).filter(|(from, to)| from != to).unzip();
        assert!(from.iter().all(|it| *it == 0));
        parts[0] = 0.0;
        assert_shares(&to, &parts, 4.0);
    }
}

#[test]
fn least_score_prefers_the_best_without_herding() {
    let mut all = weighted_candidates(&[1.0; 3]);
    [all[0].latency, all[1].latency, all[2].latency] = [1e3, 3e3, 1e6].map(Some);
    assert_shares(&choices(Algorithm::LeastScore, &all, false), &[100.0, 25.0, 1.0], 4.0);
    [all[0].score, all[1].score, all[2].score] = [70.0, 30.0, 10.0].map(Some);
    assert_shares(&choices(Algorithm::LeastScore, &all, false), &[1.0, 4.0, 16.0], 4.0);
    all[2].active = 7;
    assert_shares(&choices(Algorithm::LeastScore, &all, false), &[1.0, 4.0, 2.0], 4.0);
}

#[test]
fn checks_honour_rise_and_fall_and_only_a_recovery_starts_slowly() {
    let mut health = BackendHealth::new(HealthChecks::default(), false);
    let now = Instant::now();
    let pass = HealthInput::CheckPassed;
    let fail = HealthInput::CheckFailed("refused");
    let up = HealthStatus::Up(1.0);
    let down = HealthStatus::Down;
    let start = [(fail, down, 1), (pass, up, 10), (fail, up, 1), (pass, up, 10), (fail, up, 1), (fail, down, 1)];
    let back = [(pass, down, 1), (fail, down, 1), (pass, down, 1), (pass, HealthStatus::Up(0.1), 10)];
    for (input, status, wait) in start.into_iter().chain(back) {
        health.handle(input, now);
        assert_eq!((health.health_status(now), health.next_check(now).as_secs()), (status, wait));
    }
    assert_eq!(
        [2500, 5000].map(|ms| health.health_status(now + Duration::from_millis(ms))),
        [HealthStatus::Up(0.5), up]
    );
}

#[test]
fn ejections_double_until_a_request_succeeds() {
    let mut health = BackendHealth::new(HealthChecks::default(), false);
    let mut now = Instant::now();
    health.handle(HealthInput::CheckPassed, now);
    for lengths in [&[0, 0][..], &[0, 0, 1, 2, 4, 8, 16, 30, 30], &[0, 0, 1]] {
        for seconds in lengths {
            let began = now;
            health.handle(HealthInput::RequestFailed("reset"), now);
            while health.health_status(now) == HealthStatus::Ejected {
                health.handle(HealthInput::RequestFailed("reset"), now);
                health.handle(HealthInput::CheckPassed, now);
                now += Duration::from_secs(1);
            }
            assert_eq!((now - began).as_secs(), *seconds);
        }
        health.handle(HealthInput::RequestSucceeded, now);
    }
    assert_eq!(health.ejections, 8);
}

#[test]
fn only_checks_move_a_session_unless_there_are_none() {
    let now = Instant::now();
    let ejected = |checks| {
        let mut health = BackendHealth::new(checks, false);
        health.handle(HealthInput::CheckPassed, now);
        (0..3).for_each(|_| health.handle(HealthInput::RequestFailed("503"), now));
        health
    };
    assert_eq!(
        ejected(HealthChecks { path: None, ..HealthChecks::default() }).status_for_session(now),
        HealthStatus::Ejected
    );

    let mut health = ejected(HealthChecks::default());
    for (at, for_others) in [(now, HealthStatus::Ejected), (now + Duration::from_secs(1), HealthStatus::Up(0.1))] {
        assert_eq!((health.health_status(at), health.status_for_session(at)), (for_others, HealthStatus::Up(1.0)));
    }
    for (input, status) in
        [(HealthInput::CheckFailed("refused"), HealthStatus::Down), (HealthInput::CheckPassed, HealthStatus::Up(0.1))]
    {
        (0..2).for_each(|_| health.handle(input, now));
        assert_eq!(health.status_for_session(now), status);
    }
}

#[test]
fn idle_connections_are_closed_at_a_limited_rate_and_only_while_somebody_may_wait() {
    let mut room = ConnectionPressure::default();
    let began = Instant::now();
    let mut second = 0;
    let mut closed_in_a_second = |room: &mut ConnectionPressure, unused, has_others| {
        second += 1;
        let now = |ms: u64| began + Duration::from_millis(second * 1000 + ms);
        (0..1000).filter(|ms| room.must_close_idle(unused, has_others, now(*ms))).count()
    };
    room.enter(began);
    assert_eq!(closed_in_a_second(&mut room, 1, false), 40);
    assert_eq!(closed_in_a_second(&mut room, 2, false), 2);
    room.leave(began);
    assert_eq!(closed_in_a_second(&mut room, 1, false), 0);
    assert_eq!(closed_in_a_second(&mut room, 1, true), 2);
}

/// A route named by its host and path. It has no active checks, so nothing connects to its backends.
fn route(name: &str) -> RouteConfig {
    let (host, path) = name.split_at(name.find('/').unwrap_or(name.len()));
    RouteConfig {
        name: name.to_owned(),
        host: host.to_owned(),
        path: path.to_owned(),
        backends: ["127.0.0.1:1", "127.0.0.1:2"].map(|it| it.parse().unwrap()).into(),
        checks: HealthChecks { path: None, ..HealthChecks::default() },
        ..RouteConfig::default()
    }
}

fn shared(routes: &[RouteConfig]) -> Arc<ProxyState> {
    ProxyState::new(ProxyConfig { routes: routes.into(), ..ProxyConfig::default() }).unwrap()
}

#[test]
fn the_most_specific_route_wins_and_no_path_escapes_it() {
    let table = shared(&["", "/api", "/api/v2", "*.test", "a.test/b"].map(route)).table();
    let name = |host, path| table.route(host, path).map(|it| it.name.as_str());
    for path in ["/api", "/api/", "/api/v22", "//api", "/%61pi/x", "/api/.../..x/.git"] {
        assert_eq!(name("x", path), Some("/api"), "{path}");
    }
    for path in ["/api/../x", "/x/../api", "/./api", "/api/%2e%2E", "/api/..%2fx", "/api/a\\..\\x", "/api/..;/x"] {
        assert_eq!(name("x", path), None, "{path}");
    }
    assert_eq!([name("test", "/apiary"), name("", "*"), name("x", "/api/v2/a")], ["", "", "/api/v2"].map(Some));
    assert_eq!(name("A.Test.", "/b"), Some("a.test/b"));
    assert_eq!([name("a.test", "/api"), name("c.b.test", "/../b")], [Some("*.test"); 2]);
}

#[test]
fn ejected_backends_are_the_last_resort_and_drained_ones_are_never_chosen() {
    let shared = shared(&[RouteConfig { max_connections: Some(1), ..route("") }]);
    let table = shared.table();
    let now = Instant::now();
    let pick = |pinned, tried: &[u64]| table.routes[0].pick(CLIENT, pinned, tried, now).map(|it| it.id);
    let [one, other] = &table.backends[..] else { panic!("the route has two backends") };
    let held = one.lease(1);
    assert_eq!([pick(None, &[]), pick(Some(one.id), &[])], [Ok(other.id), Err(NoBackend::Busy)]);
    (0..3).for_each(|_| other.record_failure("reset", now));
    assert_eq!([pick(None, &[]), pick(None, &[one.id])], [Err(NoBackend::Busy), Ok(other.id)]);
    drop(held);
    assert_eq!(pick(Some(other.id), &[]), Ok(one.id));
    shared.drain(&one.url).unwrap();
    assert_eq!(pick(Some(one.id), &[]), Ok(other.id));
    shared.drain(&other.url).unwrap();
    assert_eq!(pick(None, &[]), Err(NoBackend::None("all backends are draining")));
}

#[test]
fn a_reload_keeps_counters_and_the_changes_of_the_operator() {
    let shared = shared(&[route("")]);
    let now = Instant::now();
    let drained = shared.drain("127.0.0.1:1").unwrap();
    (1..=100).for_each(|ms| drained.record_response(200, Duration::from_millis(ms), now));
    shared.remove("127.0.0.1:2").unwrap();
    shared.add(None, "127.0.0.1:3", Some(4)).unwrap();
    shared.add(None, "127.0.0.1:3", None).unwrap();
    shared.reload(ProxyConfig { routes: vec![route("")], ..ProxyConfig::default() }).unwrap();
    let table = shared.table();
    let reports: Vec<_> = table.backends.iter().map(|it| it.report(now)).collect();
    let seen: Vec<_> = reports.iter().map(|it| (&*it.state, it.weight, it.latency_ms.map(|it| it.p99))).collect();
    assert_eq!(seen, [("draining", 1, Some(99.0)), ("healthy", 4, None)]);
    shared.add(None, "127.0.0.1:2", None).unwrap();
    assert_eq!(shared.table().backends.len(), 3);
}

#[test]
fn a_port_alone_is_a_backend_on_this_machine() {
    assert_eq!("5000=2".parse(), "http://127.0.0.1:5000=2".parse::<super::BackendTarget>());
    assert!("http://5000".parse::<super::BackendTarget>().is_err());
}

#[test]
fn a_cookie_is_valid_for_one_key_and_one_route() {
    let sticky = |name, key| shared(&[RouteConfig { sticky: Secret::new([key; 32]).ok(), ..route(name) }]).table();
    let table = sticky("/a", b'k');
    let value = table.routes[0].cookie(&table.backends[1], true).unwrap();
    let cookie = value.strip_suffix("; Path=/a; HttpOnly; Secure").unwrap().as_bytes();
    let request = [b"GET / HTTP/1.0\r\nCookie: a=\xff; SERVERID=; SERVERID=a_b_c; ", cookie, b"\r\n\r\n"].concat();
    let mut space = field_space();
    let head = Head::parse(&request, &mut space).unwrap().unwrap();
    let pins =
        [("/a", b'k'), ("/b", b'k'), ("/a", b'x')].map(|(name, key)| sticky(name, key).routes[0].pinned_backend(&head));
    assert_eq!(pins, [Some(table.backends[1].id), None, None]);
}
