//! Lines that people type into netcat get an answer from masters and workers, and no program can cause an endless
//! exchange of errors.

use serde_json::{Value, json};

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::{LineClient, NodeProcess, wait_until};

/// Runs `test` with the port of a master, and with that of its worker.
fn at_master_and_worker(test: impl Fn(u16)) {
    let master = NodeProcess::start(&[]);
    let port = free_port();
    let words = ["worker", "--ephemeral", "--master", &master.address(), "--port", &port.to_string()];
    let _worker = TestProcess::spawn(&mut command(words));
    wait_until("the worker's port", || LineClient::connect(port).is_ok());
    test(master.port);
    test(port);
}

/// Sends `lines` on a new connection, and returns all answers.
fn answers(port: u16, lines: &str) -> Vec<Value> {
    let mut client = LineClient::connect(port).unwrap();
    client.send_line(lines);
    client.finish();
    client.until_closed().iter().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn the_four_tasks_and_their_keys_work_in_any_letter_case() {
    let spellings = |word: &str| [word.to_owned(), word.to_uppercase(), word.to_lowercase()];
    let master = NodeProcess::start(&[]);
    for task in ["Heartbeat", "Load", "Redirect", "Elect"].into_iter().flat_map(spellings) {
        for key in spellings("Task") {
            for id in spellings("Id") {
                let answer = master.ask(&json!({&key: task, &id: "7"}).to_string());
                assert!(answer["ERROR"].is_null() && answer["ID"] == "7", "{key} {task} {id}: {answer}");
            }
        }
    }
}

#[test]
fn a_guess_gets_a_short_error_with_a_line_to_copy() {
    at_master_and_worker(|port| {
        for (guess, meant) in [
            ("help", "HEARTBEAT"),
            ("load", "LOAD"),
            (r#"{"type":"heartbeat"}"#, "HEARTBEAT"),
            (r#"{"type":"elect","request_id":"1","payload":{}}"#, "ELECT"),
            (r#"{"cmd":"load"}"#, "LOAD"),
            (r#"{"TASK":"ELECTION"}"#, "ELECT"),
            (r#"{"TASK":"REDIRECT","TARGET":"127.0.0.1:9102"}"#, "REDIRECT"),
            (r#"{"WORKER":"ALIVE"}"#, "WORKER_UUID"),
        ] {
            let errors = answers(port, &format!("{guess}\n{guess}"));
            assert_eq!(errors.len(), 2, "{guess}");
            let example = errors[0]["EXAMPLE"].to_string();
            assert!(errors[0].to_string().len() < 250 && example.contains(meant), "{guess}: {errors:?}");
            assert!(answers(port, &example)[0]["EXAMPLE"].is_null(), "{example}");
        }
    });
}

#[test]
fn a_first_line_is_answered_unless_it_is_an_answer_an_error_or_a_notice() {
    at_master_and_worker(|port| {
        for (line, count) in [
            (r#"{"TASK":"ELECT","CANDIDATE":"me"}"#, 1),
            (r#"{"TASK":"RETURN"}"#, 1),
            (r#"{"STATUS":"OK"}"#, 1),
            (r#"{"type":"command_redirect","request_id":"1","payload":{}}"#, 1),
            (r#"{"Task":"Heartbeat","Response":"Alive"}"#, 0),
            (r#"{"erro":"tarefa desconhecida"}"#, 0),
            (r#"{"type":"error"}"#, 0),
            ("Error: unknown task", 0),
            (r#"{"type":"something_new","request_id":"1","payload":{}}"#, 0),
        ] {
            assert_eq!(answers(port, line).len(), count, "{line}");
        }
    });
}

#[test]
fn a_peer_that_rejects_every_answer_causes_no_error_loop() {
    let openings = ["help", r#"{"version":"sd_2026_2_v1"}"#, r#"{"version":"1.0","group":"g","source":"s"}"#];
    let complaints = ["what?", r#"{"TASK":"INVALID"}"#, r#"{"type":"nack"}"#, r#"{"TASK":"LOAD","STATUS":"ERROR"}"#];
    at_master_and_worker(|port| {
        for opening in openings {
            for complaint in complaints.into_iter().chain([opening]) {
                let quarrel = format!("{complaint}\n").repeat(50);
                let output = answers(port, &format!("{opening}\n{quarrel}{{\"TASK\":\"HEARTBEAT\"}}\nhelp"));
                assert_eq!((output.len(), &output[20]["RESPONSE"]), (22, &json!("ALIVE")), "{opening} {complaint}");
            }
        }
        let requests = "{\"TASK\":\"SUBMIT\",\"SERVICE\":5}\n".repeat(50);
        assert_eq!(answers(port, &requests).len(), 50, "a client waits for the error to each request");
    });
}
