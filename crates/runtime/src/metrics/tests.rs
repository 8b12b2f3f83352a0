//! Tests the metrics with a core and a session, without sockets.

use mutirao_core::{Core, Input, Startup};
use mutirao_state_machine::{Config, Identity, LinkId};
use mutirao_wire::{Decoded, Durability, MAX_LINE_BYTES, Prepared, ServerId};

use super::*;

struct MetricsFixture {
    node: Core,
    session: Session,
    metrics: Metrics,
}

impl MetricsFixture {
    fn new() -> MetricsFixture {
        let mut config = Config::default();
        config.queue.durability = Durability::Memory;
        config.queue.keep_results = 0;
        let identity = Identity { server_id: ServerId::new("self").unwrap(), name: r#"a"b\c"#.to_owned() };
        let startup = Startup::new(config, identity, 1, 1).unwrap();
        let node = Core::start(startup, std::time::Duration::ZERO, Time::ZERO).unwrap();
        MetricsFixture { node, session: Session::accepted(), metrics: Metrics::default() }
    }

    fn send(&mut self, lines: &str) {
        let lines = format!("{lines}\n");
        let prepared = Prepared::new(&self.node.view().identity().server_id);
        let mut input = lines.as_bytes();
        while let Some(Decoded::Message(message)) =
            self.session.poll(&prepared, &mut input, Time::ZERO, &mut Vec::new())
        {
            self.node.handle(Input::Message { link: LinkId(2), message }, Time::ZERO);
            self.node.handle(Input::Settle, Time::ZERO);
        }
        self.metrics.session_errors(&mut self.session);
    }

    #[track_caller]
    fn assert_samples(&self, samples: &[&str]) -> String {
        let text = self.metrics.render(self.node.view(), 0, Time::from_micros(1_500_000));
        for sample in samples {
            assert!(text.contains(&format!("\nmutirao_{sample}\n")), "no {sample} in\n{text}");
        }
        text
    }
}

#[test]
fn a_bucket_includes_its_bound_and_all_buckets_below() {
    let mut master = MetricsFixture::new();
    for micros in [1000, 1001, 60_000_000] {
        master.metrics.loop_delay(Duration::from_micros(micros));
    }
    master.assert_samples(&[
        r#"event_loop_delay_seconds_bucket{le="0.00025"} 0"#,
        r#"event_loop_delay_seconds_bucket{le="0.001"} 1"#,
        r#"event_loop_delay_seconds_bucket{le="0.0025"} 2"#,
        r#"event_loop_delay_seconds_bucket{le="+Inf"} 3"#,
        "event_loop_delay_seconds_sum 60.002001",
    ]);
}

#[test]
fn errors_of_the_session_count_once_and_unknown_codes_count_together() {
    let mut master = MetricsFixture::new();
    master.send("nonsense\n{\"TASK\":\"DANCE\"}\nnonsense");
    master.send(&"x".repeat(MAX_LINE_BYTES + 2));
    for code in ["BAD_JSON", "ODD", "STRANGE"] {
        master.metrics.error(&ErrorCode::parse(code));
    }
    let text = master.assert_samples(&[
        r#"errors_total{code="BAD_JSON"} 3"#,
        r#"errors_total{code="UNKNOWN_TASK"} 1"#,
        r#"errors_total{code="LINE_TOO_LONG"} 1"#,
        r#"errors_total{code="OTHER"} 2"#,
        "lines_received_total 4",
    ]);
    assert!(text.contains("# TYPE mutirao_errors_total counter\n"), "{text}");
    assert!(text.contains(r#"name="a\"b\\c""#), "{text}");
}

#[test]
fn routes_with_one_path_are_reported_together() {
    let mut master = MetricsFixture::new();
    for (route, status) in [(7, 200), (2, 200), (2, 400)] {
        master.metrics.http(route, "/jobs", status, Duration::ZERO);
    }
    let text = master.assert_samples(&[
        r#"http_requests_total{route="/jobs",code="200"} 2"#,
        r#"http_requests_total{route="/jobs",code="400"} 1"#,
        r#"http_request_duration_seconds_count{route="/jobs"} 3"#,
    ]);
    assert!(!text.contains(r#"route="""#), "{text}");
}

#[test]
fn services_above_the_limit_count_together_and_counts_outlive_their_jobs() {
    let mut master = MetricsFixture::new();
    master.send(r#"{"TASK":"SUBMIT","SERVICE":"first","KEY":"k"}"#);
    master.send(r#"{"TASK":"CANCEL","KEY":"k"}"#);
    master.node.handle(Input::Tick, Time::from_micros(250_000));
    for nth in 0..150 {
        master.send(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"s{nth}"}}"#));
    }
    master.send(r#"{"TASK":"SUBMIT","SERVICE":"s0","METHOD":"second"}"#);
    master.assert_samples(&[
        r#"jobs{service="first",state="CANCELLED"} 0"#,
        r#"jobs{service="first",state="QUEUED"} 0"#,
        r#"jobs_ended_total{service="first",state="CANCELLED"} 1"#,
        r#"jobs{service="s0",state="QUEUED"} 2"#,
        r#"jobs{service="(other)",state="QUEUED"} 51"#,
        "oldest_job_age_seconds 1.25",
    ]);
}
